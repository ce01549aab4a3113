//! What a leader does while a restore has closed a database.

use super::memory::Records;
use bytes::Bytes;
use prost::Message;
use rangekv_backup::closed_scopes::{self, ClosedScopes, ScopeGuardedRedis};
use rangekv_backup::load::BulkLoadModel;
use rangekv_backup::replay::KeyMapping;
use rangekv_backup::spans::span;
use rangekv_backup::writes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn};
use rangekv_model_redis::blocking::await_command;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::internal::gc;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};
use rangekv_proto::ClusterVersion;
use rangekv_proto::backup::load::Kind;
use rangekv_proto::backup::{Cutover, Import, Load, Loaded, Restore, Scope, SetRestore};
use std::sync::Arc;

#[derive(Default)]
struct Store {
    records: Records,
    metadata: closed_scopes::MetadataEntries,
    closed: Arc<ClosedScopes>,
    now_ms: u64,
    /// The database that restores close.
    restored: u8,
}

fn database(db: u8) -> Scope {
    closed_scopes::scope_of_databases([db].into_iter().collect())
}

fn record_key(db: u8, name: &[u8]) -> Bytes {
    keys::record_key(Database::new(db), name)
}

impl Store {
    /// Hands the restore from one owner to another; 0 = none.
    fn hand_over(&mut self, expected: u64, owner: u64) -> Result<(), String> {
        let restore = (owner != 0).then(|| Restore {
            owner,
            scope: Some(database(self.restored)),
            ..Restore::default()
        });
        let set = SetRestore {
            name: format!("database {}", self.restored),
            expected,
            restore,
            ended: closed_scopes::ended(&self.metadata),
        };
        closed_scopes::set_restore(&mut self.metadata, &set)?;
        self.closed.follow(&self.metadata);
        Ok(())
    }

    fn evaluate(&mut self, model: &dyn Evaluator, command: Bytes) -> Bytes {
        let context = EvalContext {
            now_ms: self.now_ms,
            uncertainty_ms: 0,
            latest_ms: 1,
            seed: 0,
            start: b"",
            end: b"",
            cluster: ClusterVersion::CURRENT,
            cache: None,
        };
        let mut txn = Txn::new(&self.records);
        let reply = model.evaluate(&context, &command, &mut txn);
        for (key, value) in txn.into_writes() {
            self.records.remove(&key);
            self.records.extend(value.map(|value| (key, value)));
        }
        reply
    }

    fn redis(&mut self, db: u8, words: &[&'static str]) -> String {
        let args: Vec<Bytes> = words.iter().map(|word| Bytes::from(*word)).collect();
        let reply = self.evaluate(
            &ScopeGuardedRedis(self.closed.clone(), None),
            encode_command(RespVersion::Resp2, Database::new(db), &args),
        );
        String::from_utf8_lossy(&reply).into_owned()
    }

    /// Whether the load is taken.
    fn load(&mut self, owner: u64, kind: Kind) -> bool {
        let load = Load {
            owner,
            span: Some(span(vec![0], vec![0xff])),
            kind: Some(kind),
        };
        let reply = self.evaluate(
            &BulkLoadModel(self.closed.clone()),
            load.encode_to_vec().into(),
        );
        Loaded::decode(reply).unwrap().refusal.is_empty()
    }
}

#[test]
fn no_command_reaches_a_closed_database() {
    let mut store = Store {
        restored: 1,
        ..Store::default()
    };
    store.redis(0, &["SET", "key", "value"]);
    store.hand_over(0, 7).unwrap();
    let before = store.records.clone();
    for (db, command) in [
        (1, &["GET", "key"][..]),
        (1, &["SET", "key", "other"]),
        (0, &["MOVE", "key", "1"]),
        (0, &["COPY", "key", "key", "DB", "1"]),
        (
            0,
            &[
                "EVAL",
                "redis.call('SELECT', 1) return redis.call('GET', 'key')",
                "0",
            ],
        ),
    ] {
        let reply = store.redis(db, command);
        assert!(reply.contains("LOADING"), "{command:?}: {reply}");
    }
    assert_eq!(store.records, before);
    assert_eq!(store.redis(0, &["APPEND", "key", "s"]), ":6\r\n");
    store.hand_over(7, 0).unwrap();
    assert_eq!(store.redis(0, &["MOVE", "key", "1"]), ":1\r\n");
}

#[test]
fn only_the_present_owner_loads_and_only_inside_its_scope() {
    let mut store = Store {
        restored: 1,
        ..Store::default()
    };
    store.redis(0, &["SET", "key", "value"]);
    let (before, value) = (
        store.records.clone(),
        store.records[&record_key(0, b"key")].clone(),
    );
    let put = |db| {
        let mut encoded = Vec::new();
        writes::put(&mut encoded, &record_key(db, b"key"), Some(&value));
        Kind::Put(encoded.into())
    };
    assert!(!store.load(7, put(1)) && !store.load(7, Kind::Clear(database(9))));
    store.hand_over(0, 7).unwrap();
    assert!(store.load(7, put(1)));
    assert!(!store.load(7, put(2)) && !store.load(7, Kind::Clear(database(0))));
    store.hand_over(7, 8).unwrap();
    assert!(store.hand_over(7, 0).is_err() && !store.load(7, put(1)));
    assert!(store.load(8, Kind::Clear(database(1))));
    assert_eq!(store.records, before);
}

#[test]
fn gc_passes_a_closed_database_by() {
    let mut store = Store {
        restored: 1,
        ..Store::default()
    };
    for db in 0..3 {
        store.redis(db, &["SET", "key", "value", "PX", "10"]);
    }
    store.hand_over(0, 7).unwrap();
    store.now_ms = 100;
    store.evaluate(
        &ScopeGuardedRedis(store.closed.clone(), None),
        gc::command(DatabaseLayout::DEFAULT, &Bytes::new(), 100),
    );
    assert_eq!(
        Vec::from_iter(store.records.into_keys()),
        [record_key(1, b"key")]
    );
}

#[test]
fn a_wait_is_judged_by_the_database_of_its_keys() {
    let mut store = Store::default();
    store.hand_over(0, 7).unwrap();
    for db in [0, 3] {
        let wait = await_command(&"name".into(), 0, [record_key(db, b"queue")].into_iter());
        let reply = store.evaluate(&ScopeGuardedRedis(store.closed.clone(), None), wait);
        assert_eq!(reply.starts_with(b"-LOADING"), db == 0, "{reply:?}");
    }
}

#[test]
fn an_import_excludes_what_overlaps_it_and_cannot_erase_a_cutover() {
    let import = |name: &str, scope, expected| SetRestore {
        name: name.into(),
        expected,
        ended: 0,
        restore: Some(Restore {
            owner: 9,
            scope: Some(scope),
            what: "old".into(),
            import: Some(Import::default()),
            ..Restore::default()
        }),
    };
    let (mut store, all) = (Store::default(), KeyMapping::Redis.scope());
    store.hand_over(0, 1).unwrap();
    let refusal = closed_scopes::set_restore(&mut store.metadata, &import("all", all.clone(), 0));
    assert_eq!(
        refusal.unwrap_err(),
        "a restore of the database 0 is under way"
    );
    closed_scopes::set_restore(&mut store.metadata, &import("one", database(1), 0)).unwrap();
    store.restored = 1;
    assert_eq!(
        store.hand_over(0, 2).unwrap_err(),
        "an import from old is under way"
    );

    let mut records = closed_scopes::MetadataEntries::new();
    let request = Cutover {
        name: "all".into(),
        id: 5,
        ..Cutover::default()
    };
    closed_scopes::cut_over(&mut records, &request);
    assert!(records.is_empty());
    closed_scopes::set_restore(&mut records, &import("all", all.clone(), 0)).unwrap();
    closed_scopes::cut_over(&mut records, &request);
    closed_scopes::set_restore(&mut records, &import("all", all, 9)).unwrap();
    assert_eq!(
        closed_scopes::restores(&records)["all"].cutover,
        Some(request)
    );
    store.closed.follow(&records);
    assert!(store.closed.has_all_databases() && !store.closed.has_cluster());
}

#[test]
fn reads_of_large_records_end_early_and_go_on() {
    let (mut store, value) = (Store::default(), Bytes::from(vec![7; 150 << 10]));
    let keys =
        [0, 1].map(|db| ["{a}1", "{a}2", "{a}3"].map(|name| record_key(db, name.as_bytes())));
    store
        .records
        .extend(keys.concat().into_iter().map(|key| (key, value.clone())));
    let mut listed = Vec::new();
    keys[1]
        .iter()
        .for_each(|key| writes::put(&mut listed, key, None));
    for kind in [Kind::Read(database(1)), Kind::Get(listed.into())] {
        let (mut rest, mut pages) = (span(&b"\x20"[..], &b"\x21"[..]), Vec::new());
        while rest.start < rest.end {
            let load = Load {
                owner: 0,
                span: Some(rest.clone()),
                kind: Some(kind.clone()),
            };
            let reply = store.evaluate(
                &BulkLoadModel(store.closed.clone()),
                load.encode_to_vec().into(),
            );
            let (loaded, mut page) = (Loaded::decode(reply).unwrap(), Vec::new());
            writes::decode(loaded.records, |(key, found)| {
                page.extend((found.as_ref() == Some(&value)).then_some(key))
            })
            .unwrap();
            pages.push(page);
            rest.start = loaded.end;
        }
        assert_eq!(pages, [&keys[1][..2], &keys[1][2..]]);
    }
}

/// Otherwise the next run finds the scope unchecked and not empty, and opens half a restore.
#[test]
fn a_new_owner_that_has_read_an_earlier_record_changes_only_the_owner() {
    let mut records = closed_scopes::MetadataEntries::new();
    for (expected, owner, revision, is_checked) in
        [(0, 7, 1, false), (7, 7, 2, true), (7, 8, 2, false)]
    {
        let restore = Some(Restore {
            owner,
            revision,
            is_checked,
            ..Restore::default()
        });
        let name = closed_scopes::CLUSTER.into();
        closed_scopes::set_restore(
            &mut records,
            &SetRestore {
                name,
                expected,
                restore,
                ended: 0,
            },
        )
        .unwrap();
    }
    let stored = &closed_scopes::restores(&records)[closed_scopes::CLUSTER];
    assert_eq!((stored.owner, stored.is_checked), (8, true));
}

/// Otherwise the scope is closed again, and a late load undoes what a client has written.
#[test]
fn a_late_copy_of_the_first_write_does_not_begin_an_ended_restore_again() {
    let set = |expected, owner: Option<u64>, ended| SetRestore {
        name: closed_scopes::CLUSTER.into(),
        expected,
        restore: owner.map(|owner| Restore {
            owner,
            ..Restore::default()
        }),
        ended,
    };
    let (mut records, begin, end) = (
        closed_scopes::MetadataEntries::new(),
        set(0, Some(7), 0),
        set(7, None, 0),
    );
    for (set, owner, ended) in [
        (&begin, Some(7), 0),
        (&begin, Some(7), 0),
        (&end, None, 1),
        (&begin, None, 1),
        (&end, None, 1),
        (&set(0, Some(8), 1), Some(8), 1),
    ] {
        closed_scopes::set_restore(&mut records, set).unwrap();
        let stored = closed_scopes::restores(&records).remove(closed_scopes::CLUSTER);
        let found = (stored.map(|it| it.owner), closed_scopes::ended(&records));
        assert_eq!(found, (owner, ended), "after {set:?}");
    }
}
