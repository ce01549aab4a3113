//! The cursors of aggregations. A cursor holds the rows that are left, in the memory of its node.
//!
//! A cursor's id names that node, so any other node can pass a [`CursorRequest`] on to it.

use crate::SearchNode;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::search::SearchInvocation;
use rangekv_model_search::args::Result;
use rangekv_model_search::plan::CursorOptions;
use rangekv_model_search::{ResultRow, replies};
use rangekv_proto::reservation::Reservation;
use rangekv_proto::{StoreId, UserNameHash};
use std::collections::{BTreeMap, VecDeque};

pub(crate) const CURSORS_MAX: usize = 10_000;

/// An id has so many bits of a counter, and above them 16 bits of the store's id. JavaScript's numbers have 53 bits.
const COUNTER_BITS: u32 = 37;

/// An `FT.CURSOR`, as it travels between nodes.
#[derive(Clone, prost::Message)]
pub struct CursorRequest {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    /// `DEL`; otherwise `READ`.
    #[prost(bool, tag = "2")]
    pub(crate) deletes: bool,
    /// 0 = as many rows as before.
    #[prost(uint64, tag = "3")]
    pub(crate) count: u64,
    #[prost(uint32, tag = "4")]
    db: u32,
    /// Of the user's rights; none = it may do everything.
    #[prost(bytes = "bytes", repeated, tag = "5")]
    rules: Vec<Bytes>,
    #[prost(bool, tag = "6")]
    is_resp3: bool,
}

impl CursorRequest {
    /// The request that reads the next page of cursor 0 for the client of `command`.
    pub(crate) fn of(command: &SearchInvocation) -> CursorRequest {
        CursorRequest {
            db: command.db.number.into(),
            rules: command.rights.iter().flat_map(AclRights::rules).collect(),
            is_resp3: command.protocol == RespVersion::Resp3,
            ..CursorRequest::default()
        }
    }

    /// Whether the cursor may be one of this store.
    pub fn is_for(&self, store: StoreId) -> bool {
        self.id >> COUNTER_BITS == u64::from(store.0 as u16)
    }
}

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
    rules: Vec<Bytes>,
    user: UserNameHash,
    paging: CursorOptions,
    total: usize,
    rows: VecDeque<ResultRow>,
    used_ms: u64,
    memory: Reservation,
}

impl Cursors {
    /// The ids follow from `seed`.
    pub fn new(seed: u32) -> Cursors {
        Cursors(Mutex::new(OpenCursors {
            last_id: u64::from(seed) << 4,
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

    /// The first page of `rows`. A user's cursors get at most a third of the memory that the node has left for them.
    pub(crate) fn open(
        &self,
        (node, command): (&impl SearchNode, &SearchInvocation),
        (index, paging): (&[u8], CursorOptions),
        (total, rows, memory): (usize, Vec<ResultRow>, Reservation),
    ) -> Result<Bytes> {
        let (mut open, user) = (self.0.lock(), node.user());
        let own = Vec::from_iter(open.all.values().filter(|it| it.user == user));
        if own.len() >= CURSORS_MAX {
            return Err(format!(
                "ERR Too many cursors: you have {CURSORS_MAX} at this node"
            ));
        }
        let bytes = memory.bytes() + own.iter().map(|it| it.memory.bytes()).sum::<usize>();
        if rows.len() > paging.count && !node.reservation().add(2 * bytes) {
            return Err(format!(
                "OOM your cursors would take {bytes} bytes at this node, which is more than your share: read or delete some"
            ));
        }
        open.last_id = (open.last_id + 1) % (1 << COUNTER_BITS);
        let id = u64::from(node.store().0 as u16) << COUNTER_BITS | open.last_id;
        drop(open);
        let request = CursorRequest {
            id,
            ..CursorRequest::of(command)
        };
        let cursor = Cursor {
            index: (command.db.number, Bytes::copy_from_slice(index)),
            rules: request.rules.clone(),
            user,
            paging,
            total,
            rows: rows.into(),
            used_ms: node.now_ms(),
            memory,
        };
        Ok(self.page(&request, cursor))
    }

    /// The client's reply.
    pub(crate) fn answer(&self, request: &CursorRequest, now_ms: u64) -> Bytes {
        let (mut open, id) = (self.0.lock(), request.id);
        let is_usable = |it: &Cursor| {
            (u32::from(it.index.0), &it.rules) == (request.db, &request.rules) && it.is_live(now_ms)
        };
        let is_there = open.all.get(&id).is_some_and(is_usable);
        let Some(mut cursor) = is_there.then(|| open.all.remove(&id)).flatten() else {
            return reply::error(&format!("Cursor not found, id: {id}"));
        };
        drop(open);
        if request.deletes {
            return reply::ok();
        }
        if request.count > 0 {
            cursor.paging.count = request.count as usize;
        }
        cursor.used_ms = now_ms;
        self.page(request, cursor)
    }

    /// Keeps the cursor if rows are left.
    fn page(&self, request: &CursorRequest, mut cursor: Cursor) -> Bytes {
        let protocol = if request.is_resp3 {
            RespVersion::Resp3
        } else {
            RespVersion::Resp2
        };
        let count = cursor.paging.count.min(cursor.rows.len());
        let rows = Vec::from_iter(cursor.rows.drain(..count));
        let mut reply = ReplyWriter::new(protocol);
        let rows = replies::rows(protocol, cursor.total, &rows);
        reply.array(2).raw(&rows);
        if cursor.rows.is_empty() {
            reply.int(0);
        } else {
            reply.int(request.id as i64);
            self.0.lock().all.insert(request.id, cursor);
        }
        reply.finish()
    }
}

impl Cursor {
    fn is_live(&self, now_ms: u64) -> bool {
        now_ms <= self.used_ms + self.paging.idle_ms
    }
}
