//! Decides what becomes of each entry of a snapshot, and of each command of the stream.
//!
//! Invariant (nothing-skipped): what RangeKV can't hold or do stops the import, and the error names the key. Skipping takes a flag, and is
//! counted.

use super::changed_keys::ChangedKeys;
use super::replica::{EvaluationResult, ScratchReplica};
use super::topology::{SourceShard, moved};
use super::{RedisImportCounts, RedisImporter, resp};
use crate::destination::ImportDestination;
use crate::{Error, Result, TransferObserver};
use bytes::Bytes;
use rangekv_model_redis::import::{self, ReplicatedCommandKind};
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};
use rangekv_model_redis::rdb::file::{DatabaseKey, RdbEntry};
use serde_json::json;
use std::collections::BTreeSet;

/// So many things that are skipped are listed. The others are counted.
const LISTED_MAX: usize = 1_000;

const CANNOT_HOLD: &str = "which RangeKV can't hold";

/// The treatment of data or commands that RangeKV doesn't support.
#[derive(Clone, Copy, PartialEq, Eq)]
enum UnsupportedPolicy {
    Stop,
    /// It is counted, if it can be left out without harm to other keys.
    Skip,
    /// Everything is counted: nothing is imported anyway.
    List,
}

/// Copies, skips or refuses each entry of a snapshot and each command of the replication stream.
pub struct EntryCopier<'a> {
    pub replica: ScratchReplica<'a>,
    pub tally: RedisImportCounts,
    /// `None` = changed keys are not compared, or not yet.
    pub changed: Option<ChangedKeys<'a>>,
    /// Of a snapshot. They are all that a comparison may miss: no summary is made of other things that are skipped.
    pub skipped_libraries: u64,
    /// The source's databases that have a place.
    layout: DatabaseLayout,
    /// The one database that is wanted.
    only: Option<u8>,
    /// The stream may bring keys of other databases there.
    follows: bool,
    policy: UnsupportedPolicy,
    observer: &'a dyn TransferObserver,
    /// The key whose further chunks are dropped.
    failed: Option<DatabaseKey>,
    /// Unwanted databases of which something is missing here. Their commands are not run.
    lost: BTreeSet<u64>,
    /// What the observer has heard of.
    listed: BTreeSet<String>,
}

/// Fails unless the shard has the key.
fn check_slot(shard: Option<&SourceShard>, name: &DatabaseKey) -> Result<()> {
    match shard.filter(|it| !it.has(keys::slot(&name.key))) {
        Some(it) => Err(moved(&format!("{} has {name} outside its slots", it.host))),
        None => Ok(()),
    }
}

impl<'a> EntryCopier<'a> {
    /// Without a `destination`, it only lists what is unsupported. `last_database` is that of the cluster.
    pub fn new(
        run: &RedisImporter<'a>,
        destination: Option<&'a ImportDestination<'a>>,
        last_database: u8,
        follows: bool,
        observer: &'a dyn TransferObserver,
    ) -> Self {
        let (options, engine) = (run.options, run.scratch.engine);
        let policy = match destination {
            None => UnsupportedPolicy::List,
            Some(_) if options.skips => UnsupportedPolicy::Skip,
            Some(_) => UnsupportedPolicy::Stop,
        };
        EntryCopier {
            replica: ScratchReplica::new(destination, options.mapping(), engine, follows),
            tally: RedisImportCounts::default(),
            changed: None,
            skipped_libraries: 0,
            layout: options.layout(last_database),
            only: options.database.map(|(from, _)| from),
            follows,
            policy,
            observer,
            failed: None,
            lost: BTreeSet::new(),
            listed: BTreeSet::new(),
        }
    }

    fn is_wanted(&self, db: u64) -> bool {
        self.only.is_none_or(|only| db == u64::from(only))
    }

    /// Takes something that can be left out.
    pub fn unsupported(&mut self, why: String) -> Result<()> {
        if self.policy == UnsupportedPolicy::Stop {
            return Err(Error::Refused(format!(
                "{why}. --check lists all such things, and --skip-unsupported leaves them out"
            )));
        }
        self.tally.skipped += 1;
        if self.listed.len() < LISTED_MAX && self.listed.insert(why.clone()) {
            let skips = self.policy == UnsupportedPolicy::Skip;
            let text = format!("{}{why}", if skips { "skipped: " } else { "" });
            self.observer.event(&text, json!({ "unsupported": why }));
        }
        Ok(())
    }

    /// Takes something that can't be left out.
    pub fn fatal(&mut self, why: String) -> Result<()> {
        match self.policy {
            UnsupportedPolicy::List => self.unsupported(why),
            _ => Err(Error::Refused(why)),
        }
    }

    /// Takes an entry of a snapshot. `shard` is that of a Redis Cluster.
    pub fn take(&mut self, entry: RdbEntry, shard: Option<&SourceShard>) -> Result<()> {
        match entry {
            RdbEntry::Chunk(chunk) => {
                let (name, is_wanted) = (chunk.name.clone(), self.is_wanted(chunk.name.db));
                let db = self.layout.database(name.db);
                self.tally.excluded += u64::from(chunk.is_first && !is_wanted);
                match db {
                    None if is_wanted && chunk.is_first => self.no_database(&name)?,
                    Some(db)
                        if (is_wanted || self.follows)
                            && (chunk.is_first || self.failed.as_ref() != Some(&name)) =>
                    {
                        check_slot(shard, &name)?;
                        self.tally.keys += u64::from(chunk.is_first && is_wanted);
                        if let Err(error) = self.replica.put(db, chunk) {
                            if is_wanted {
                                let why = error.trim_start_matches("ERR ");
                                self.fatal(format!("{name} can't be stored: {why}"))?;
                            } else {
                                self.lost.insert(name.db);
                            }
                            self.failed = Some(name);
                        }
                    }
                    _ => {}
                }
            }
            RdbEntry::Library(_) if self.only.is_some() => self.tally.excluded += 1,
            RdbEntry::Library(code) => {
                let first = code.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let first = String::from_utf8_lossy(first).into_owned();
                // Each shard has the same libraries.
                match self.function(&["load".into(), "replace".into(), code]) {
                    Ok(()) => self.tally.libraries += u64::from(shard.is_none_or(|it| it.has(0))),
                    Err(error) => {
                        self.skipped_libraries += 1;
                        self.unsupported(format!(
                            "the library \"{first:.100}\" can't be loaded: {error}"
                        ))?
                    }
                }
            }
            RdbEntry::Unsupported { key, what } => match key {
                Some(name) if !self.is_wanted(name.db) => {
                    self.tally.excluded += 1;
                    self.lost.insert(name.db);
                }
                Some(name) => self.unsupported(format!("{name} is {what}, {CANNOT_HOLD}"))?,
                None => self.unsupported(format!("the source has {what}, {CANNOT_HOLD}"))?,
            },
            RdbEntry::StreamDatabase(_) => {}
        }
        self.replica.send_if_full()
    }

    /// Takes an entry of a source that is only compared: it is not stored, unless it can't be.
    pub fn check(&mut self, entry: RdbEntry) -> Result<()> {
        match &entry {
            RdbEntry::Chunk(chunk) if self.layout.database(chunk.name.db).is_some() => Ok(()),
            RdbEntry::Library(_) => Ok(()),
            _ => self.take(entry, None),
        }
    }

    fn function(&mut self, args: &[Bytes]) -> EvaluationResult {
        self.replica
            .evaluate(0, |context, txn| import::run_function(context, args, txn))
    }

    /// Runs a command of the stream of `shard`. `db` is the database that the stream has selected, and `now_ms` the source's time.
    pub fn run(
        &mut self,
        args: &[Bytes],
        (shard, is_cluster): (&SourceShard, bool),
        db: &mut u64,
        now_ms: u64,
    ) -> Result<()> {
        let selected = *db;
        let ours = self.layout.database(selected);
        let ours = ours.filter(|_| !self.lost.contains(&selected));
        let name = |key: Option<&Bytes>| DatabaseKey {
            db: selected,
            key: key.cloned().unwrap_or_default(),
        };
        let command = || String::from_utf8_lossy(&args[0]).to_uppercase();
        match (import::meaning(args), ours) {
            (ReplicatedCommandKind::Nothing, _) => return Ok(()),
            (ReplicatedCommandKind::Select(other), _) => {
                *db = other;
                return Ok(());
            }
            (ReplicatedCommandKind::FlushAll, _) => self.layout.databases().try_for_each(|db| self.flush(shard, db))?,
            (ReplicatedCommandKind::FlushDatabase, Some(db)) => self.flush(shard, db)?,
            (ReplicatedCommandKind::FlushDatabase, None) => {}
            (ReplicatedCommandKind::Functions, _) if self.only.is_some() => {}
            (ReplicatedCommandKind::Functions, _) => match self.function(&args[1..]) {
                // Another shard has sent the same command.
                Err(error)
                    if is_cluster
                        && (error.ends_with("already exists") || error.ends_with("not found")) => {}
                Err(error) => {
                    self.unsupported(format!("a FUNCTION of the source fails here: {error}"))?
                }
                Ok(()) => {}
            },
            (ReplicatedCommandKind::Swap(both), _) if !both.iter().any(|db| self.is_wanted(*db)) => self.lost.extend(both),
            (ReplicatedCommandKind::Swap(_), _) => self.fatal("the source has run SWAPDB, which RangeKV does not have".into())?,
            (ReplicatedCommandKind::Script, _) => {
                self.fatal("the source replicates scripts, and not their writes. Set lua-replicate-commands to yes there".into())?
            }
            (ReplicatedCommandKind::Keys(keys), Some(db)) => {
                for key in keys.iter().filter(|_| is_cluster) {
                    check_slot(Some(shard), &name(Some(key)))?;
                }
                self.run_on_keys(args, db, &keys, now_ms)?;
            }
            (ReplicatedCommandKind::Keys(keys), None) if self.only.is_none() => self.no_database(&name(keys.first()))?,
            (ReplicatedCommandKind::Keys(keys), None) => match import::other_database(args) {
                Some(other) if self.is_wanted(other) => {
                    let from = name(keys.first());
                    self.unsupported(format!("the source has run {} on {from}, which is not followed", command()))?;
                }
                other => self.lost.extend(other),
            },
            (ReplicatedCommandKind::Unsupported, _) if self.is_wanted(selected) => {
                self.unsupported(format!(
                    "the source has run {} on {}, a command that RangeKV does not have",
                    command(),
                    name(args.get(1))
                ))?;
            }
            (ReplicatedCommandKind::Unsupported, _) => self.lost.extend([selected]),
        }
        self.tally.commands += 1;
        Ok(())
    }

    fn flush(&mut self, shard: &SourceShard, db: Database) -> Result<()> {
        let mut slots = shard.slots.iter();
        slots.try_for_each(|slots| self.replica.flush_slots(slots, db))
    }

    fn run_on_keys(
        &mut self,
        args: &[Bytes],
        db: Database,
        keys: &[Bytes],
        now_ms: u64,
    ) -> Result<()> {
        let other = import::other_database(args);
        // All named keys count: the source may have written one that stays as it is here. A deletion has the same result everywhere.
        let mark = (!resp::is(args, "del") && !resp::is(args, "unlink")).then(Bytes::new);
        let second = other.and_then(|it| self.layout.database(it));
        for db in second.into_iter().chain([db]) {
            let counts = self.is_wanted(db.number.into());
            if let Some(changed) = self.changed.as_mut().filter(|_| counts) {
                for key in keys {
                    changed.mark(&keys::record_key(db, key), mark.clone());
                }
            }
        }
        if let Some(lost) = second.filter(|it| self.lost.contains(&u64::from(it.number))) {
            // What is left there would stand in the way.
            keys.iter()
                .for_each(|key| self.replica.remove(keys::record_key(lost, key)));
        }
        let evaluated = match other.filter(|_| second.is_none()) {
            Some(beyond) => Err(self.limit(beyond)),
            None => self
                .replica
                .evaluate(now_ms, |context, txn| import::run(context, db, args, txn)),
        };
        let Err(error) = evaluated else {
            return Ok(());
        };
        let name = DatabaseKey {
            db: db.number.into(),
            key: keys.first().cloned().unwrap_or_default(),
        };
        if !self.is_wanted(name.db) && !other.is_some_and(|db| self.is_wanted(db)) {
            self.lost.extend([name.db].into_iter().chain(other));
            return Ok(());
        }
        let command = String::from_utf8_lossy(&args[0]).to_uppercase();
        let why = format!("the source has run {command} on {name}, which fails here: {error}");
        if self.policy != UnsupportedPolicy::Skip || !import::is_about_skipped(&error) {
            return self.fatal(why);
        }
        // Its keys now have a value that is left out, or none.
        keys.iter()
            .for_each(|key| self.replica.remove(keys::record_key(db, key)));
        self.unsupported(why)
    }

    /// Takes a key whose database is out of range.
    fn no_database(&mut self, name: &DatabaseKey) -> Result<()> {
        self.unsupported(format!("{name} has no place: {}", self.limit(name.db)))
    }

    /// Why `db` is out of range.
    fn limit(&self, db: u64) -> String {
        if db > u64::from(u8::MAX) {
            return "RangeKV has no database above 255".into();
        }
        let (last, needed) = (self.layout.last(), db + 1);
        format!(
            "this cluster's limit is database {last}; raise it with CONFIG SET databases {needed}"
        )
    }
}
