//! Commands on keys of any type: `DEL`, `UNLINK`, `EXISTS`, `TOUCH`, `TYPE`, `RENAME`, `RENAMENX`, `COPY`, `MOVE`.

use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use crate::events::EventClasses;
use crate::layout::keys::{self, Database, DatabaseLayout};
use crate::layout::value::ValueRecord;
use crate::types::data_type::StoredValue;
use crate::{number, reply};
use bytes::Bytes;

/// `DEL key …`, `UNLINK key …`: returns how many keys existed. Both leave the elements of
/// collections to be removed in the background.
pub(crate) fn del(call: &mut CommandCall) -> CommandResult {
    let mut deleted = 0;
    for index in 1..call.args.len() {
        let key = call.key(index);
        if call.read(&key).is_some() {
            call.delete(key);
            call.notify(EventClasses::GENERIC, "del", index);
            deleted += 1;
        }
    }
    Ok(reply::int(deleted))
}

/// `EXISTS key …`, `TOUCH key …`: returns how many keys exist. A key named twice counts twice. `TOUCH` is an access to the keys.
pub(crate) fn exists(call: &mut CommandCall, is_access: bool) -> CommandResult {
    let mut found = 0;
    for index in 1..call.args.len() {
        let key = call.key(index);
        let value = if is_access {
            call.read(&key)
        } else {
            call.inspect(&key)
        };
        found += i64::from(value.is_some());
    }
    Ok(reply::int(found))
}

/// `TYPE key`: `none` if there is no such key.
pub(crate) fn type_of(call: &mut CommandCall) -> CommandResult {
    let value = call.inspect(&call.key(1));
    Ok(reply::simple(value.map_or("none", |it| it.kind.name())))
}

/// `RENAME key newkey`: moves the value with its expiry, and replaces any value of `newkey`.
/// `RENAMENX key newkey`: returns 0 if `newkey` exists, even if it is `key` itself.
pub(crate) fn rename(call: &mut CommandCall, if_absent: bool) -> CommandResult {
    let (key, destination) = (call.key(1), call.key(2));
    let value = call.read(&key).ok_or(CommandError::NoSuchKey)?;
    if if_absent && call.read(&destination).is_some() {
        return Ok(reply::int(0));
    }
    if destination != key {
        let before = call.kind_before_overwrite(&destination);
        crate::eviction::renaming(call, &destination, |call| {
            write_copy(call, &key, &destination, &value)
        })?;
        call.delete(key);
        call.notify(EventClasses::GENERIC, "rename_from", 1);
        call.notify(EventClasses::GENERIC, "rename_to", 2);
        call.notify_overwritten(&destination, before);
    }
    Ok(if if_absent {
        reply::int(1)
    } else {
        reply::ok()
    })
}

/// Writes a whole value under another key, including all elements of a collection. A value of a
/// type that only a later version knows is refused, because its elements could not be copied.
fn write_copy(
    call: &mut CommandCall,
    from: &Bytes,
    to: &Bytes,
    value: &ValueRecord<Bytes>,
) -> CommandResult<()> {
    let stored = StoredValue::open(from, value)?;
    call.replace(to, |call| stored.copy(call, to))
}

/// `COPY source destination [DB database] [REPLACE]`: 1 if it was copied.
pub(crate) fn copy(call: &mut CommandCall) -> CommandResult {
    let mut replace = false;
    let mut db = call.db;
    let mut rest = call.args[3..].iter();
    while let Some(option) = rest.next() {
        if option.eq_ignore_ascii_case(b"replace") {
            replace = true;
        } else if option.eq_ignore_ascii_case(b"db") {
            db = parse_database(db.layout, rest.next().ok_or(CommandError::Syntax)?)?;
        } else {
            return Err(CommandError::Syntax);
        }
    }
    let (key, destination) = (call.key(1), keys::record_key(db, &call.args[2]));
    if key == destination {
        return Err(CommandError::SameObject);
    }
    let Some(value) = call.read(&key) else {
        return Ok(reply::int(0));
    };
    if !replace && call.read(&destination).is_some() {
        return Ok(reply::int(0));
    }
    let before = call.kind_before_overwrite(&destination);
    write_copy(call, &key, &destination, &value)?;
    call.notify_key(EventClasses::GENERIC, "copy_to", &destination);
    call.notify_overwritten(&destination, before);
    Ok(reply::int(1))
}

/// `MOVE key database`: 1 if it was moved, 0 if there is no such key, or one with its name in the other database.
pub(crate) fn move_key(call: &mut CommandCall) -> CommandResult {
    let db = parse_database(call.db.layout, &call.args[2])?;
    let (key, destination) = (call.key(1), keys::record_key(db, &call.args[1]));
    if key == destination {
        return Err(CommandError::SameObject);
    }
    let Some(value) = call.read(&key) else {
        return Ok(reply::int(0));
    };
    if call.read(&destination).is_some() {
        return Ok(reply::int(0));
    }
    write_copy(call, &key, &destination, &value)?;
    call.delete(key);
    call.notify(EventClasses::GENERIC, "move_from", 1);
    call.notify_key(EventClasses::GENERIC, "move_to", &destination);
    Ok(reply::int(1))
}

/// The database that a `MOVE` names, if it exists.
pub(crate) fn move_destination(layout: DatabaseLayout, args: &[Bytes]) -> Option<Database> {
    parse_database(layout, args.get(2)?).ok()
}

/// The database of `layout` with this number.
pub(crate) fn parse_database(layout: DatabaseLayout, text: &[u8]) -> CommandResult<Database> {
    let number = number::integer_within(text, i32::MIN.into(), i32::MAX.into())?;
    let db = layout.database(number);
    db.ok_or(CommandError::DatabaseOutOfRange)
}

/// The database that the last `DB` option of a `COPY` names, if it names one that exists.
pub(crate) fn copy_destination(layout: DatabaseLayout, args: &[Bytes]) -> Option<Database> {
    let options = args.get(3..)?;
    let is_db = |option: &Bytes| option.eq_ignore_ascii_case(b"db");
    let at = options.iter().rposition(is_db)?;
    parse_database(layout, options.get(at + 1)?).ok()
}
