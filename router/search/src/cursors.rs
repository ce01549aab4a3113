//! The cursors of aggregations. A cursor holds the rows that are left, in the memory of its node.

use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_search::args::Result;
use rangekv_model_search::plan::CursorOptions;
use rangekv_model_search::replies;
use rangekv_model_search::ResultRow;
use rangekv_proto::reservation::Reservation;
use std::collections::{BTreeMap, VecDeque};

pub(crate) const CURSORS_MAX: usize = 10_000;

/// The cursors of a node.
pub(crate) struct Cursors(Mutex<OpenCursors>);

struct OpenCursors {
    last_id: u64,
    all: BTreeMap<u64, Cursor>,
}

struct Cursor {
    /// Its index's database and name.
    index: (u8, Bytes),
    /// Only a user with the same rights may read it.
    rights: Option<AclRights>,
    paging: CursorOptions,
    total: usize,
    rows: VecDeque<ResultRow>,
    used_ms: u64,
    _memory: Reservation,
}

impl Cursors {
    /// The ids follow from `seed`.
    pub fn new(seed: u32) -> Cursors {
        // JavaScript's numbers have 53 bits.
        Cursors(Mutex::new(OpenCursors {
            last_id: u64::from(seed) << 20,
            all: BTreeMap::new(),
        }))
    }

    /// Frees the cursors that have been idle for too long.
    pub fn expire(&self, now_ms: u64) {
        self.0.lock().all.retain(|_, cursor| cursor.is_live(now_ms));
    }

    /// How many there are: of all indexes, and of this one.
    pub fn counts(&self, db: u8, index: &Bytes) -> (usize, usize) {
        let (open, index) = (self.0.lock(), (db, index.clone()));
        let own = open.all.values().filter(|it| it.index == index);
        (open.all.len(), own.count())
    }

    /// The first page of `rows`.
    pub(crate) fn open(
        &self,
        command: &SearchInvocation,
        (index, paging): (&[u8], CursorOptions),
        (total, rows, memory): (usize, Vec<ResultRow>, Reservation),
        now_ms: u64,
    ) -> Result<Bytes> {
        let mut open = self.0.lock();
        let own = open.all.values().filter(|it| it.belongs_to(command));
        if open.all.len() >= CURSORS_MAX && own.count() >= CURSORS_MAX {
            return Err(format!(
                "ERR Too many cursors: this node has {CURSORS_MAX} with your rights in this database"
            ));
        }
        open.last_id += 1;
        let id = open.last_id;
        drop(open);
        let cursor = Cursor {
            index: (command.db.number, Bytes::copy_from_slice(index)),
            rights: command.rights.clone(),
            paging,
            total,
            rows: rows.into(),
            used_ms: now_ms,
            _memory: memory,
        };
        Ok(self.page(command, id, cursor))
    }

    pub(crate) fn read(
        &self,
        command: &SearchInvocation,
        id: u64,
        count: Option<usize>,
        now_ms: u64,
    ) -> Result<Bytes> {
        let mut cursor = self.take(command, id, now_ms)?;
        cursor.paging.count = count.filter(|it| *it > 0).unwrap_or(cursor.paging.count);
        cursor.used_ms = now_ms;
        Ok(self.page(command, id, cursor))
    }

    pub(crate) fn delete(&self, command: &SearchInvocation, id: u64, now_ms: u64) -> Result<Bytes> {
        self.take(command, id, now_ms).map(|_| reply::ok())
    }

    fn take(&self, command: &SearchInvocation, id: u64, now_ms: u64) -> Result<Cursor> {
        let all = &mut self.0.lock().all;
        let is_usable = |it: &Cursor| it.belongs_to(command) && it.is_live(now_ms);
        let is_there = all.get(&id).is_some_and(is_usable);
        is_there.then(|| all.remove(&id)).flatten().ok_or_else(|| {
            format!(
                "Cursor not found, id: {id}. A cursor is known only to the node that has made it"
            )
        })
    }

    /// Keeps the cursor if rows are left.
    fn page(&self, command: &SearchInvocation, id: u64, mut cursor: Cursor) -> Bytes {
        let count = cursor.paging.count.min(cursor.rows.len());
        let rows = Vec::from_iter(cursor.rows.drain(..count));
        let mut reply = ReplyWriter::new(command.protocol);
        let rows = replies::rows(command.protocol, cursor.total, &rows);
        reply.array(2).raw(&rows);
        if cursor.rows.is_empty() {
            reply.int(0);
        } else {
            reply.int(id as i64);
            self.0.lock().all.insert(id, cursor);
        }
        reply.finish()
    }
}

impl Cursor {
    /// Whether it was made in the command's database, with the same rights.
    fn belongs_to(&self, command: &SearchInvocation) -> bool {
        self.index.0 == command.db.number && self.rights == command.rights
    }

    fn is_live(&self, now_ms: u64) -> bool {
        now_ms <= self.used_ms + self.paging.idle_ms
    }
}
