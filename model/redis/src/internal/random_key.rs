//! `\0RANDOM start`: some key of the range, for `RANDOMKEY`. The start is ignored.
//!
//! The reply is a user key, or nil if the range has none. It is a number if only expired keys were found so far. Those are removed
//! (expired-means-removed), and the router must ask again.
//!
//! Keys can't be counted off, so the choice is only nearly uniform. A slot is chosen by its number of keys. A large slot is taken for a trie,
//! and random branches lead to a place in it. The answer is any of the next [`WINDOW_KEYS`] keys.

use super::paging::{ScannedPage, bounds, visit};
use crate::call::{CommandCall, CommandResult};
use crate::command_codec::RespVersion;
use crate::layout::keys;
use crate::{continue_if, reply};
use bytes::Bytes;
use rangekv_model::eval::{SEED_STEP, View};
use std::ops::ControlFlow;

const WINDOW_KEYS: usize = 1_024;

/// The records of one scan for the first key that has not expired.
const PAGE_RECORDS: usize = 2_000;

/// The way down the trie has at most so many seeks.
const SEEKS_MAX: usize = 256;

type Span = (Bytes, Bytes);

pub(super) fn evaluate(call: &mut CommandCall) -> CommandResult {
    let (whole, mut seed) = (bounds(call, false, b""), call.context.seed);
    let mut below = |count: u64| {
        seed = seed.wrapping_add(SEED_STEP);
        keys::mix(seed).checked_rem(count).unwrap_or(0)
    };
    let from = call.db.slot_start(choose_slot(call, &whole, &mut below));
    let from = from.clamp(whole.0.clone(), whole.1.clone().max(whole.0.clone()));
    for (mut start, end) in [(from.clone(), whole.1.clone()), (whole.0.clone(), from)] {
        while !start.is_empty() {
            let mut first = None;
            let page = scan(call, (start, end.clone()), PAGE_RECORDS, &mut |name| {
                first = Some(keys::record_key(call.db, name));
                ControlFlow::Break(())
            });
            if let Some(first) = first {
                // This answer says nothing about other keys, so it need not remove the expired ones.
                return Ok(reply::bulk(&choose_in_slot(
                    call, first, &whole.1, &mut below,
                )));
            }
            let is_full =
                page.expired.len() >= PAGE_RECORDS / 2 || call.txn.size().0 >= PAGE_RECORDS;
            start = page.remove_expired(call);
            if is_full {
                return Ok(reply::int(0));
            }
        }
    }
    Ok(reply::nil(RespVersion::Resp2))
}

/// Without statistics, all slots of the range are equally likely.
fn choose_slot(call: &CommandCall, (start, end): &Span, below: &mut dyn FnMut(u64) -> u64) -> u16 {
    let (first, last) = (call.db.slot_at(start), call.db.slot_at(end));
    let mut chosen = first + below(u64::from(last.saturating_sub(first)) + 1) as u16;
    if let Some(statistics) = call.txn.statistics().filter(|_| start < end) {
        let mut total = 0;
        statistics.estimates(start, end, &mut |_, it| total += it.keys.max(0));
        let mut left = below(total as u64) as i64;
        statistics.estimates(start, end, &mut |prefix, it| {
            if (0..it.keys).contains(&left) {
                chosen = call.db.slot_at(prefix);
            }
            left -= it.keys.max(0);
        });
    }
    chosen
}

/// A user key of the slot whose first living key has the record key `first`.
fn choose_in_slot(
    call: &CommandCall,
    first: Bytes,
    range_end: &Bytes,
    below: &mut dyn FnMut(u64) -> u64,
) -> Vec<u8> {
    let (slot, _, name) = keys::decode(&first).expect("it is a record key");
    let end = call.db.slot_span(slot).end.min(range_end.clone());
    let (mut chosen, mut count) = (name.into_owned(), 0);
    let from = descend(call.txn, (first.clone(), end.clone()), below);
    // The window goes on at the beginning of the slot. This is reservoir sampling.
    for span in [(from.clone(), end), (first, from)] {
        if count < WINDOW_KEYS {
            _ = scan(call, span, 2 * WINDOW_KEYS, &mut |name| {
                count += 1;
                if below(count as u64) == 0 {
                    name.clone_into(&mut chosen);
                }
                continue_if(count < WINDOW_KEYS)
            });
        }
    }
    chosen
}

/// A random place in a span whose start is a record's key.
fn descend(
    view: &dyn View,
    (mut start, mut end): Span,
    below: &mut dyn FnMut(u64) -> u64,
) -> Bytes {
    let mut seeks = 0;
    while seeks < SEEKS_MAX && !has_few_records(view, &start, &end) {
        let last = view.last_key(&start, &end).unwrap_or(start.clone());
        if last.starts_with(keys::user_key_prefix(&start).unwrap_or(&start)) {
            break;
        }
        // The first key of each branch. Branches differ in the first byte in which any two keys do.
        let at = start.iter().zip(&last).take_while(|(a, b)| a == b).count();
        let next = |key: &Bytes| {
            let byte = key.get(at).map_or(Some(0), |it| it.checked_add(1))?;
            view.first_key(&[&key[..at], &[byte]].concat(), &end)
        };
        let branches = Vec::from_iter(std::iter::successors(Some(start), next));
        let chosen = below(branches.len() as u64) as usize;
        seeks += branches.len();
        start = branches[chosen].clone();
        end = branches.get(chosen + 1).cloned().unwrap_or(end);
    }
    start
}

fn has_few_records(view: &dyn View, start: &[u8], end: &[u8]) -> bool {
    let mut count = 0;
    view.scan(start, end, &mut |_, _| {
        count += 1;
        continue_if(count < 16)
    });
    count < 16
}

fn scan(
    call: &CommandCall,
    span: Span,
    records_max: usize,
    each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> ScannedPage {
    let limits = (records_max, call.expired_until_ms());
    visit(call.txn, span, limits, &mut |_, name, _| each(&name))
}
