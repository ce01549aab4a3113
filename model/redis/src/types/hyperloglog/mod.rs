//! HyperLogLogs: `PFADD PFCOUNT PFMERGE`, over the encoding in [`registers`].
//!
//! They are strings with exactly the bytes that Redis would store, so `GET` and `SET` can copy them
//! from one to the other. As in Redis, `PFCOUNT` of one key stores its result until the next
//! change. The first `PFCOUNT` after a change is therefore a write.

pub(crate) mod registers;

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::value::{self, RAW};
use crate::reply;
use bytes::Bytes;
use registers::HllSketch;

/// The sketch at a key, with its expiry.
fn open(call: &mut CommandCall, key: &Bytes) -> CommandResult<Option<(HllSketch, Option<u64>)>> {
    let Some(text) = call.read_string(key)? else {
        return Ok(None);
    };
    let sketch = HllSketch::parse(text.all(&*call.txn)).ok_or(CommandError::Of(
        "WRONGTYPE Key is not a valid HyperLogLog string value.",
    ))?;
    Ok(Some((sketch, text.expires_at_ms())))
}

fn save(call: &mut CommandCall, key: Bytes, sketch: &HllSketch, expires_at_ms: Option<u64>) {
    call.put(key, value::string(RAW, expires_at_ms, &[sketch.bytes()]));
}

const CORRUPTED: CommandError = CommandError::Of("INVALIDOBJ Corrupted HLL object detected");

/// `PFADD key element …`: 1 if the estimate may have changed.
pub(crate) fn pfadd(call: &mut CommandCall) -> CommandResult {
    let key = call.key(1);
    let found = open(call, &key)?;
    let mut changed = found.is_none();
    let (mut sketch, expires_at_ms) = found.unwrap_or_else(|| (HllSketch::new(), None));
    for element in &call.args[2..] {
        let (index, count) = registers::place_of(element);
        changed |= sketch.raise(index, count).ok_or(CORRUPTED)?;
    }
    if changed {
        sketch.forget_count();
        save(call, key, &sketch, expires_at_ms);
        call.notify(EventClasses::STRING, "pfadd", 1);
    }
    Ok(reply::int(i64::from(changed)))
}

/// `PFCOUNT key …`: the estimated size of the union.
pub(crate) fn pfcount(call: &mut CommandCall) -> CommandResult {
    if call.args.len() == 2 {
        let key = call.key(1);
        let Some((mut sketch, expires_at_ms)) = open(call, &key)? else {
            return Ok(reply::int(0));
        };
        if let Some(count) = sketch.remembered_count() {
            return Ok(reply::int(count as i64));
        }
        let registers = sketch.registers().ok_or(CORRUPTED)?;
        let count = registers::estimate(&registers);
        sketch.remember_count(count);
        save(call, key, &sketch, expires_at_ms);
        return Ok(reply::int(count as i64));
    }
    let (max, _) = union(call)?;
    Ok(reply::int(registers::estimate(&max) as i64))
}

/// The greatest value of each register over all keys, and whether any sketch is dense.
fn union(call: &mut CommandCall) -> CommandResult<(Vec<u8>, bool)> {
    let mut max = vec![0; registers::COUNT];
    let mut dense = false;
    for index in 1..call.args.len() {
        let key = call.key(index);
        let Some((sketch, _)) = open(call, &key)? else {
            continue;
        };
        dense |= sketch.is_dense();
        let registers = sketch.registers().ok_or(CORRUPTED)?;
        for (max, register) in max.iter_mut().zip(registers) {
            *max = register.max(*max);
        }
    }
    Ok((max, dense))
}

/// `PFMERGE destination source …`: stores the union, which includes the destination's own elements.
pub(crate) fn pfmerge(call: &mut CommandCall) -> CommandResult {
    let (max, dense) = union(call)?;
    let key = call.key(1);
    let found = open(call, &key)?;
    let (mut sketch, expires_at_ms) = found.unwrap_or_else(|| (HllSketch::new(), None));
    if dense {
        sketch.make_dense().ok_or(CORRUPTED)?;
    }
    for (index, register) in max.into_iter().enumerate().filter(|it| it.1 > 0) {
        sketch.raise(index, register).ok_or(CORRUPTED)?;
    }
    sketch.forget_count();
    save(call, key, &sketch, expires_at_ms);
    call.notify(EventClasses::STRING, "pfadd", 1);
    Ok(reply::ok())
}
