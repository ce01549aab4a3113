//! Keyspace events: what a subscriber to `__keyspace@0__:key` or `__keyevent@0__:event` hears, as in Redis 8.8.
//!
//! A handler emits its own events, from what it has parsed and done, with `CommandCall::notify`. They become notes of the
//! evaluation if its [subscription mask](Txn::with_subscriptions) has their class. The leader passes them on when the command has
//! taken effect. Three events come from the access to a key instead, so no handler emits them:
//!
//! | event | comes from |
//! |---|---|
//! | `new` | `CommandCall::put`, if the key did not exist |
//! | `expired` | whoever removes or overwrites the expired key: a command, or garbage collection. So there is one event for it |
//! | `keymiss` | `CommandCall::read`, if the command's row says that it reads this key |
//!
//! Invariant: a handler emits an event after the write that it reports, and after its last check. So a command that answers
//! an error has no event, except for keys that it has found expired or missing.
//!
//! ```text
//! class, 1 byte | length of the name, 1 byte | name | length of the key, varint | record key      an event
//! ```
//!
//! Without subscribers, the only cost is to look at the mask.

use crate::call::CommandCall;
use crate::layout::keys;
use crate::layout::value::{ValueKind, ValueRecord};
use bytes::{Buf, Bytes};
use rangekv_model::eval::{Txn, View};
use rangekv_proto::varint;

/// The bit of the [subscription mask](Txn::with_subscriptions) that asks which commands scripts call, for `MONITOR`. It is no
/// event: the commands travel with the script's reply (`script/messages.rs`).
pub const CALLS: u32 = 1 << 30;

/// A set of classes of events, and whether they are published by key and by event: `notify-keyspace-events`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EventClasses(u32);

impl EventClasses {
    /// `K`: published to `__keyspace@<db>__:<key>`.
    pub const BY_KEY: EventClasses = EventClasses(1);
    /// `E`: published to `__keyevent@<db>__:<event>`.
    pub const BY_EVENT: EventClasses = EventClasses(1 << 1);
    /// `g`: events of keys of any type, such as `del`.
    pub const GENERIC: EventClasses = EventClasses(1 << 2);
    /// `$`: strings.
    pub const STRING: EventClasses = EventClasses(1 << 3);
    /// `l`: lists.
    pub const LIST: EventClasses = EventClasses(1 << 4);
    /// `s`: sets.
    pub const SET: EventClasses = EventClasses(1 << 5);
    /// `h`: hashes.
    pub const HASH: EventClasses = EventClasses(1 << 6);
    /// `z`: sorted sets.
    pub const SORTED_SET: EventClasses = EventClasses(1 << 7);
    /// `x`: keys that have expired.
    pub const EXPIRED: EventClasses = EventClasses(1 << 8);
    /// `e`: keys that were evicted.
    pub const EVICTED: EventClasses = EventClasses(1 << 9);
    /// `t`: streams.
    pub const STREAM: EventClasses = EventClasses(1 << 10);
    /// `m`: reads of keys that do not exist.
    pub const MISS: EventClasses = EventClasses(1 << 11);
    /// `d`: JSON documents, which are a module in Redis.
    pub const MODULE: EventClasses = EventClasses(1 << 13);
    /// `n`: new keys.
    pub const NEW: EventClasses = EventClasses(1 << 14);
    /// `o`: keys whose whole value is replaced.
    pub const OVERWRITTEN: EventClasses = EventClasses(1 << 15);
    /// `c`: keys whose value is replaced by one of another type.
    pub const TYPE_CHANGED: EventClasses = EventClasses(1 << 16);
    /// `A`: all but `m`, `n`, `o` and `c`.
    const ALL: EventClasses = EventClasses(0b10_0111_1111_1100);

    /// Letters in the order in which `CONFIG GET` answers them.
    const LETTERS: [(u8, u32); 16] = [
        (b'g', EventClasses::GENERIC.0),
        (b'$', EventClasses::STRING.0),
        (b'l', EventClasses::LIST.0),
        (b's', EventClasses::SET.0),
        (b'h', EventClasses::HASH.0),
        (b'z', EventClasses::SORTED_SET.0),
        (b'x', EventClasses::EXPIRED.0),
        (b'e', EventClasses::EVICTED.0),
        (b't', EventClasses::STREAM.0),
        (b'd', EventClasses::MODULE.0),
        (b'n', EventClasses::NEW.0),
        (b'o', EventClasses::OVERWRITTEN.0),
        (b'c', EventClasses::TYPE_CHANGED.0),
        (b'K', EventClasses::BY_KEY.0),
        (b'E', EventClasses::BY_EVENT.0),
        (b'm', EventClasses::MISS.0),
    ];

    /// Reads the value of `notify-keyspace-events`; `None` if it has another letter.
    pub fn parse(text: &[u8]) -> Option<EventClasses> {
        let mut all = EventClasses::default();
        for letter in text {
            let known = Self::LETTERS.iter().find(|(known, _)| known == letter);
            all.0 |= match known {
                Some((_, class)) => *class,
                None if *letter == b'A' => EventClasses::ALL.0,
                None => return None,
            };
        }
        Some(all)
    }

    /// The value as `CONFIG GET` answers it. As in Redis, `n`, `o` and `c` do not show beside `A`.
    pub fn text(self) -> String {
        let has_all = self.has(EventClasses::ALL);
        let hidden = Self::ALL.0 | Self::NEW.0 | Self::OVERWRITTEN.0 | Self::TYPE_CHANGED.0;
        let shown = EventClasses::LETTERS.iter().filter(|(_, class)| {
            let is_hidden = has_all && hidden & class != 0;
            self.0 & class != 0 && !is_hidden
        });
        let letters = shown.map(|(letter, _)| char::from(*letter));
        has_all.then_some('A').into_iter().chain(letters).collect()
    }

    /// Whether all of `other` are in this set.
    pub fn has(self, other: EventClasses) -> bool {
        self.0 & other.0 == other.0
    }

    /// What an evaluation has to note, as [subscriptions](Txn::with_subscriptions). 0 if nothing is published.
    pub fn subscriptions(self) -> u32 {
        let published = EventClasses::BY_KEY.0 | EventClasses::BY_EVENT.0;
        if self.0 & published == 0 {
            return 0;
        }
        self.0 & !published
    }

    /// The classes as a number.
    pub fn bits(self) -> u32 {
        self.0
    }
}

/// A keyspace event about one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyspaceEvent {
    /// The event's class.
    pub class: EventClasses,
    /// Its name, such as `set`.
    pub name: Bytes,
    /// The database.
    pub db: u8,
    /// The user key.
    pub key: Bytes,
}

impl CommandCall<'_, '_> {
    /// Emits an event for the key at `index` of the arguments.
    pub fn notify(&mut self, class: EventClasses, event: &str, index: usize) {
        if self.is_subscribed(class) {
            let key = self.key(index);
            note(self.txn, class, event, &key);
        }
    }

    /// Emits an event for a record key.
    pub fn notify_key(&mut self, class: EventClasses, event: &str, key: &[u8]) {
        note(self.txn, class, event, key);
    }

    /// Deletes a key, and emits `del` if it existed. It reads the key only for subscribers.
    pub fn delete_and_notify(&mut self, key: Bytes) {
        let classes = EventClasses(EventClasses::GENERIC.0 | EventClasses::EXPIRED.0);
        if self.is_subscribed(classes) && self.contains(&key) && self.overwrites(&key) {
            self.notify_key(EventClasses::GENERIC, "del", &key);
        }
        self.delete(key);
    }

    /// Runs `write`, which gives a key a value that has come from elsewhere. As in Redis, the key counts as `new` even if it
    /// had a value.
    pub fn replace<E>(
        &mut self,
        key: &Bytes,
        write: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let now_ms = self.context.now_ms;
        let is_live = |record| !ValueRecord::parse(record).is_expired(now_ms);
        let existed = self.is_subscribed(EventClasses::NEW)
            && self.contains(key)
            && self.txn.get(key).is_some_and(is_live);
        write(self)?;
        if existed {
            self.notify_key(EventClasses::NEW, "new", key);
        }
        Ok(())
    }

    /// The type of a key whose whole value is about to be replaced, for [`notify_overwritten`](Self::notify_overwritten).
    /// `None` if the key does not exist, or nobody wants these events.
    pub fn kind_before_overwrite(&mut self, key: &[u8]) -> Option<ValueKind> {
        let classes = EventClasses(EventClasses::OVERWRITTEN.0 | EventClasses::TYPE_CHANGED.0);
        if !self.is_subscribed(classes) || !self.contains(key) {
            return None;
        }
        let value = ValueRecord::parse(self.txn.get(key)?);
        (!value.is_expired(self.context.now_ms)).then_some(value.kind)
    }

    /// Emits `overwritten` for a key that had a value of the type `before`, and `type_changed` if its type is another one now.
    pub fn notify_overwritten(&mut self, key: &[u8], before: Option<ValueKind>) {
        let Some(before) = before else {
            return;
        };
        self.notify_key(EventClasses::OVERWRITTEN, "overwritten", key);
        let now = self.txn.get(key).map(|it| ValueRecord::parse(it).kind);
        if now.is_some_and(|now| now.name() != before.name()) {
            self.notify_key(EventClasses::TYPE_CHANGED, "type_changed", key);
        }
    }

    /// Emits the events of a key whose metadata record is about to be set.
    #[inline]
    pub(crate) fn before_put(&mut self, key: &[u8]) {
        crate::eviction::touch(self.context, key, true);
        if self.is_subscribed(EventClasses(EventClasses::NEW.0 | EventClasses::EXPIRED.0))
            && !self.overwrites(key)
        {
            self.notify_key(EventClasses::NEW, "new", key);
        }
    }

    /// Whether somebody wants events of one of these classes.
    pub(crate) fn is_subscribed(&self, classes: EventClasses) -> bool {
        self.txn.subscriptions() & classes.0 != 0
    }

    /// Whether a key exists that is about to be written. A blind write may meet an expired key: then this emits `expired`.
    fn overwrites(&mut self, key: &[u8]) -> bool {
        let Some(value) = self.txn.get(key).map(ValueRecord::parse) else {
            return false;
        };
        let is_expired = value.is_expired(self.context.now_ms);
        if is_expired {
            self.notify_key(EventClasses::EXPIRED, "expired", key);
        }
        !is_expired
    }
}

/// Notes an event if somebody wants events of its class. `key` is the record key.
pub(super) fn note(txn: &mut Txn<'_>, class: EventClasses, name: &str, key: &[u8]) {
    if txn.subscriptions() & class.0 == 0 {
        return;
    }
    let mut note = Vec::with_capacity(8 + name.len() + key.len());
    note.extend([class.0.trailing_zeros() as u8, name.len() as u8]);
    note.extend_from_slice(name.as_bytes());
    varint::put(&mut note, key.len() as u64);
    note.extend_from_slice(key);
    txn.note(&note);
}

/// Takes the next event from the notes of an evaluation. `None` at their end, or if they are malformed.
pub fn take(notes: &mut Bytes) -> Option<KeyspaceEvent> {
    let class = notes.try_get_u8().ok().filter(|class| *class < 32)?;
    let length = usize::from(notes.try_get_u8().ok()?);
    let name = (length <= notes.len()).then(|| notes.split_to(length))?;
    let length = usize::try_from(varint::take(notes).ok()?).ok()?;
    let key = (length <= notes.len()).then(|| notes.split_to(length))?;
    let (_, db, key) = keys::decode(&key)?;
    Some(KeyspaceEvent {
        class: EventClasses(1 << class),
        name,
        db: db.number,
        key: Bytes::copy_from_slice(&key),
    })
}

#[cfg(test)]
mod tests {
    use super::super::harness::Keyspace;
    use super::*;
    use crate::internal::InternalCommand;
    use crate::internal::gc;
    use crate::layout::keys::Database;

    #[test]
    fn the_setting_is_read_and_shown_as_in_redis() {
        for (typed, shown) in [
            ("", ""),
            ("KEA", "AKE"),
            ("An", "A"),
            ("Amn", "Am"),
            ("g$lshzxetd", "A"),
            ("Kg$", "g$K"),
            ("nK", "nK"),
            ("KEcogn", "gnocKE"),
            ("Aoc", "A"),
            ("mEK", "KEm"),
            ("ttt", "t"),
        ] {
            let classes = EventClasses::parse(typed.as_bytes()).expect(typed);
            assert_eq!(classes.text(), shown, "{typed}");
        }
        assert_eq!(EventClasses::parse(b"Ky"), None);
        assert_eq!(
            EventClasses::parse(b"g").map(EventClasses::subscriptions),
            Some(0)
        );
        assert_eq!(
            EventClasses::parse(b"gE").map(EventClasses::subscriptions),
            Some(4)
        );
    }

    /// Runs a command; returns its events.
    fn run(keyspace: &mut Keyspace, line: &str) -> String {
        keyspace.run(line);
        told(keyspace)
    }

    fn told(keyspace: &mut Keyspace) -> String {
        let mut notes = Bytes::from(std::mem::take(&mut keyspace.notes));
        let all = std::iter::from_fn(|| take(&mut notes));
        let all = all.map(|event| {
            let key = String::from_utf8_lossy(&event.key).into_owned();
            format!("{} {key}", String::from_utf8_lossy(&event.name))
        });
        all.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn a_key_expires_once_whoever_finds_it() {
        let mut keyspace = Keyspace::new();
        assert_eq!(run(&mut keyspace, "SET k v PX 10"), "");
        keyspace.subscriptions = EventClasses::parse(b"KAn").map_or(0, EventClasses::subscriptions);
        keyspace.now_ms += 10;
        assert_eq!(run(&mut keyspace, "GET k"), "expired k");
        assert_eq!(run(&mut keyspace, "GET k"), "");
        assert_eq!(
            run(&mut keyspace, "SET k v PX 10"),
            "new k, set k, expire k"
        );
        keyspace.now_ms += 10;
        assert_eq!(run(&mut keyspace, "SET k w"), "expired k, new k, set k");
        assert_eq!(run(&mut keyspace, "PEXPIRE k 10"), "expire k");
        assert_eq!(run(&mut keyspace, "SADD s a b"), "new s, sadd s");
        keyspace.now_ms += 10;
        let page = [InternalCommand::Gc.name(), b"", b"100"].map(Bytes::from_static);
        let collected = gc::GcPageResult::parse(&keyspace.run_args(&page)).expect("a page");
        assert_eq!(
            (collected.removed, told(&mut keyspace)),
            (1, "expired k".into())
        );
    }

    #[test]
    fn fields_expire_before_the_command_that_finds_them() {
        for (fields, line, expected) in [
            ("1 a", "HGET h a", "hexpired h"),
            ("1 a", "HDEL h a", "hexpired h"),
            ("1 a", "HDEL h b", "hexpired h, hdel h, del h"),
            ("1 a", "PERSIST h", "hexpired h"),
            ("2 a b", "HDEL h a", "hexpired h, del h"),
            ("2 a b", "DEL h", "hexpired h, del h"),
            ("2 a b", "HSET h a 1", "hexpired h, del h, new h, hset h"),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("HSET h a 1 b 2");
            keyspace.run(&format!("HPEXPIRE h 10 FIELDS {fields}"));
            keyspace.subscriptions =
                EventClasses::parse(b"KAn").map_or(0, EventClasses::subscriptions);
            keyspace.now_ms += 10;
            assert_eq!(run(&mut keyspace, line), expected, "{fields}: {line}");
        }
    }

    #[test]
    fn only_keys_that_a_command_reads_are_missed() {
        for (line, expected) in [
            ("GET a", "keymiss a"),
            ("MGET b set a b", "keymiss b, keymiss a, keymiss b"),
            ("GETSET a 1", "keymiss a, set a"),
            ("GETDEL a", "keymiss a"),
            ("GETEX a PERSIST", "keymiss a"),
            ("PFCOUNT a", "keymiss a"),
            ("ZUNIONSTORE to 2 a set", "keymiss a, zunionstore to"),
            ("COPY set to", "copy_to to"),
            ("LPOP a", ""),
            ("OBJECT ENCODING a", ""),
        ] {
            let mut keyspace = Keyspace::new();
            keyspace.run("SADD set x");
            keyspace.subscriptions =
                EventClasses::parse(b"KAm").map_or(0, EventClasses::subscriptions);
            assert_eq!(run(&mut keyspace, line), expected, "{line}");
        }
    }

    #[test]
    fn commands_in_a_script_and_only_what_is_wanted() {
        let mut keyspace = Keyspace::new();
        keyspace.subscriptions = EventClasses::parse(b"Eg").map_or(0, EventClasses::subscriptions);
        let script = "redis.call('set',KEYS[1],1) redis.call('del',KEYS[1]) redis.pcall('incr')";
        let args = ["EVAL", script, "1", "k"].map(Bytes::from);
        keyspace.run_args(&args);
        assert_eq!(told(&mut keyspace), "del k");
    }

    #[test]
    fn a_key_that_changes_its_database_has_an_event_in_both() {
        let mut keyspace = Keyspace::new();
        keyspace.run("SET k v");
        keyspace.subscriptions = EventClasses::parse(b"KAn").map_or(0, EventClasses::subscriptions);
        assert_eq!(run(&mut keyspace, "MOVE none 1"), "");
        keyspace.run("MOVE k 1");
        let mut notes = Bytes::from(std::mem::take(&mut keyspace.notes));
        let all = std::iter::from_fn(|| take(&mut notes));
        let all = all.map(|event| (event.db, event.name));
        let expected = [(1, "new"), (0, "move_from"), (1, "move_to")];
        assert!(all.eq(expected.map(|(db, name)| (db, Bytes::from(name)))));
    }

    #[test]
    fn notes_cut_short_are_no_events() {
        let records = std::collections::BTreeMap::new();
        let mut txn = Txn::new(&records).with_subscriptions(u32::MAX);
        note(
            &mut txn,
            EventClasses::LIST,
            "lpush",
            &keys::record_key(Database::new(3), b"a\0b"),
        );
        let notes = Bytes::from(txn.take_notes());
        let event = KeyspaceEvent {
            class: EventClasses::LIST,
            name: "lpush".into(),
            db: 3,
            key: Bytes::from_static(b"a\0b"),
        };
        assert_eq!(take(&mut notes.clone()), Some(event));
        for end in 0..notes.len() {
            assert_eq!(take(&mut notes.slice(..end)), None);
        }
    }
}
