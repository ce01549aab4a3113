//! What a coordinator and a range send each other, and the record of definitions. All of it is Protocol Buffers.

use crate::value::{ResultRow, ResultValue};
use bytes::Bytes;
use prost::{Enumeration, Message};
use rangekv_model_redis::acl::AclRights;
use rangekv_model_redis::layout::keys::{self, Database, DatabaseLayout};

/// The task that a request gives to a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum RangeTask {
    /// Answer the entry with the name or alias in `args`; without one, all entries.
    Read = 0,
    /// Carry out the command in `args`, which changes the catalog.
    Change = 1,
    /// Begin to build the shard, remove [`Request::expired`], and answer at once.
    Prepare = 2,
    /// Count for `FT.INFO`.
    Describe = 3,
    /// Count the terms of the command in `args`.
    Count = 4,
    /// Answer the hits of the command in `args`.
    Search = 5,
    /// Answer the tags of the field that `args` names.
    Tags = 7,
    /// As `Search`, for the rows up to the first limit of an aggregation.
    First = 9,
    /// Add a skip mark (`skip_initial_scan.rs`) to one page of keys.
    Mark = 12,
}

/// A coordinator's request to one range.
#[derive(Clone, Message)]
pub struct Request {
    #[prost(enumeration = "RangeTask", tag = "1")]
    pub(crate) task: i32,
    #[prost(uint32, tag = "2")]
    pub(crate) db: u32,
    /// The client's command.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub args: Vec<Bytes>,
    /// As in [`Entry`].
    #[prost(bytes = "bytes", repeated, tag = "4")]
    pub definition: Vec<Bytes>,
    /// The record keys `[start, end)` that are asked for. The range holds `start`.
    #[prost(bytes = "bytes", tag = "5")]
    pub start: Bytes,
    /// The first record key behind them.
    #[prost(bytes = "bytes", tag = "6")]
    pub end: Bytes,
    /// The rules of a user whose rights are limited, which are never none. Only [`RangeTask::Change`] needs them.
    #[prost(bytes = "bytes", repeated, tag = "7")]
    pub rules: Vec<Bytes>,
    /// Of all ranges, if scores are needed.
    #[prost(message, optional, tag = "8")]
    pub statistics: Option<Statistics>,
    /// Keys of other ranges that the same store seems to lead. The response may cover them too.
    #[prost(message, repeated, tag = "9")]
    pub others: Vec<RangeSpan>,
    /// Always set. Without it, release 0.2.0 means the interleaved layout.
    #[prost(bool, tag = "10")]
    pub(crate) is_separate: bool,
    /// A change is made only if its index is still this one.
    #[prost(message, optional, tag = "14")]
    pub expected: Option<Entry>,
    /// For [`RangeTask::Mark`], and for the change that then creates the index.
    #[prost(message, optional, tag = "24")]
    pub marking: Option<SkipMarkReservation>,
    /// Asks for [`Response::expired`]. Later expiry times have not passed for this request, ms since the Unix epoch. Release 0.2.0
    /// neither sets nor reads it.
    #[prost(uint64, optional, tag = "32")]
    pub expired_until_ms: Option<u64>,
    /// For [`RangeTask::Prepare`]: some keys of [`Response::expired`]. Release 0.2.0 ignores them.
    #[prost(bytes = "bytes", repeated, tag = "33")]
    pub expired: Vec<Bytes>,
}

impl Request {
    /// A request for all records of `db`.
    pub fn new(task: RangeTask, db: Database, args: &[Bytes]) -> Request {
        let span = db.span();
        Request {
            task: task.into(),
            db: db.number.into(),
            is_separate: true,
            args: args.to_vec(),
            start: span.start,
            end: span.end,
            ..Request::default()
        }
    }

    /// A request for the range that holds the catalog of `db`.
    pub fn to_catalog(task: RangeTask, db: Database, args: &[Bytes]) -> Request {
        Request {
            start: keys::indexes(db),
            end: Bytes::new(),
            ..Request::new(task, db, args)
        }
    }

    /// The request that removes what has expired of these record keys, which are ascending and at least one.
    pub fn removal_of(&self, expired: &[Bytes]) -> Request {
        Request {
            task: RangeTask::Prepare.into(),
            db: self.db,
            is_separate: true,
            definition: self.definition.clone(),
            start: expired[0].clone(),
            end: self.end.clone(),
            expired: expired.to_vec(),
            ..Request::default()
        }
    }

    /// `None` if there is nothing to check.
    pub(crate) fn rights(&self) -> Result<Option<AclRights>, &'static str> {
        let mut rights = AclRights::default();
        self.rules.iter().try_for_each(|rule| rights.apply(rule))?;
        Ok((!self.rules.is_empty()).then_some(rights))
    }

    /// `None` if there is no such database.
    pub(crate) fn database(&self) -> Option<Database> {
        let db = DatabaseLayout::WIDEST.database(self.db);
        db.filter(|db| self.is_separate || db.number == 0)
    }
}

/// The record keys `[start, end)` of a range.
#[derive(Clone, Message)]
pub struct RangeSpan {
    /// The range's id.
    #[prost(uint64, tag = "1")]
    pub range: u64,
    /// Inclusive.
    #[prost(bytes = "bytes", tag = "2")]
    pub start: Bytes,
    /// Exclusive.
    #[prost(bytes = "bytes", tag = "3")]
    pub end: Bytes,
}

/// A range's answer to a [`Request`].
#[derive(Clone, Message)]
pub struct Response {
    /// The client's reply, if that is an error.
    #[prost(bytes = "bytes", tag = "1")]
    pub error: Bytes,
    /// The response covers the keys before this one.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// The indexes that were read, made or altered.
    #[prost(message, repeated, tag = "3")]
    pub entries: Vec<Entry>,
    /// Of the ranges that it covers. Hits come with them if their scores need any.
    #[prost(message, optional, tag = "4")]
    pub statistics: Option<Statistics>,
    /// How many documents match.
    #[prost(uint64, tag = "5")]
    pub total: u64,
    /// The first of them, in the order of the plan.
    #[prost(message, repeated, tag = "6")]
    pub hits: Vec<Hit>,
    /// The positions in [`Request::others`] of the spans that it covers, ascending.
    #[prost(uint32, repeated, tag = "7")]
    pub covered: Vec<u32>,
    /// The answer to [`RangeTask::Tags`], without repetitions.
    #[prost(bytes = "bytes", repeated, tag = "14")]
    pub tags: Vec<Bytes>,
    /// The change is not made yet. The coordinator must mark the keys, and ask again.
    #[prost(message, optional, tag = "24")]
    pub marking: Option<SkipMarkReservation>,
    /// The time by which [`expired`](Self::expired) was judged, ms since the Unix epoch.
    #[prost(uint64, tag = "32")]
    pub expired_until_ms: u64,
    /// There is no answer yet, because it would leave out these record keys or fields of them. They are ascending. The coordinator must
    /// have them removed, and ask again.
    #[prost(bytes = "bytes", repeated, tag = "33")]
    pub expired: Vec<Bytes>,
}

/// A skip mark (`skip_initial_scan.rs`) that the catalog has reserved.
#[derive(Clone, Message)]
pub struct SkipMarkReservation {
    #[prost(fixed64, tag = "1")]
    pub(crate) mark: u64,
    /// The lower marks that are still in use, ascending.
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) in_use: Vec<u64>,
}

/// The record of a database's indexes.
#[derive(Clone, Message)]
pub(crate) struct Catalog {
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<Entry>,
    /// The skip marks of indexes that are being created, oldest first.
    #[prost(fixed64, repeated, tag = "2")]
    pub reserved: Vec<u64>,
}

/// One index in the catalog of a database.
#[derive(Clone, Message)]
pub struct Entry {
    /// As `FT.CREATE` has given it.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub(crate) aliases: Vec<Bytes>,
    /// The arguments of `FT.CREATE` behind the name, and then the fields of each `FT.ALTER`.
    #[prost(bytes = "bytes", repeated, tag = "3")]
    pub definition: Vec<Bytes>,
    /// Random: tells the index from an earlier one with the same name.
    #[prost(fixed64, tag = "4")]
    pub(crate) id: u64,
}

/// The counts of an index in some ranges, for scores and for `FT.INFO`.
#[derive(Clone, Message)]
pub struct Statistics {
    /// The documents that a query can find.
    #[prost(uint64, tag = "1")]
    pub documents: u64,
    /// The sum of their lengths.
    #[prost(double, tag = "2")]
    pub length: f64,
    /// For each term of the query: the documents that have it.
    #[prost(uint64, repeated, tag = "3")]
    pub with_term: Vec<u64>,
    /// Keys with a value that its field can't take; one of them, and why.
    #[prost(uint64, tag = "4")]
    pub(crate) failures: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) failed_key: Bytes,
    #[prost(string, tag = "6")]
    pub(crate) failure: String,
    #[prost(uint64, tag = "7")]
    pub(crate) memory_bytes: u64,
    /// Ranges that have no memory for their shards.
    #[prost(uint64, tag = "8")]
    pub(crate) scanned_ranges: u64,
    #[prost(uint64, tag = "9")]
    pub(crate) documents_in_graphs: u64,
}

/// A document that matches a query.
#[derive(Clone, Message)]
pub struct Hit {
    /// The record key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// What decides whether it is among the first.
    #[prost(message, required, tag = "2")]
    pub(crate) rank: Cell,
    /// The value of `SORTBY`.
    #[prost(message, required, tag = "3")]
    pub(crate) sort: Cell,
    #[prost(double, tag = "4")]
    pub(crate) score: f64,
    #[prost(message, repeated, tag = "5")]
    pub(crate) cells: Vec<Cell>,
}

/// A [`ResultValue`] that is no list, and perhaps its name.
#[derive(Clone, Message)]
pub(crate) struct Cell {
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    #[prost(double, optional, tag = "2")]
    number: Option<f64>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    pub text: Option<Bytes>,
}

impl Cell {
    pub fn new(name: Bytes, value: ResultValue) -> Cell {
        let (number, text) = match value {
            ResultValue::Number(number) => (Some(number), None),
            other => (None, other.text()),
        };
        Cell { name, number, text }
    }

    pub fn value(&self) -> ResultValue {
        let text = || self.text.clone().map_or_default(ResultValue::Text);
        self.number.map_or_else(text, ResultValue::Number)
    }
}

impl Hit {
    /// A row that may be kept: it does not hold the whole response in memory, as [`row`](Self::row) does.
    pub(crate) fn copied_row(&self) -> ResultRow {
        let copy = |bytes: &mut Bytes| {
            crate::guard::allocate(bytes.len());
            *bytes = Bytes::copy_from_slice(&bytes[..]);
        };
        let mut row = self.row();
        for (name, value) in &mut row.0 {
            copy(name);
            if let ResultValue::Text(text) = value {
                copy(text);
            }
        }
        row
    }

    pub(crate) fn row(&self) -> ResultRow {
        let cells = self.cells.iter();
        ResultRow(cells.map(|it| (it.name.clone(), it.value())).collect())
    }
}

impl Statistics {
    /// Adds the counts of further ranges.
    pub fn add(&mut self, other: Statistics) {
        self.documents += other.documents;
        self.length += other.length;
        self.with_term
            .resize(self.with_term.len().max(other.with_term.len()), 0);
        for (sum, count) in self.with_term.iter_mut().zip(other.with_term) {
            *sum += count;
        }
        if other.failures > 0 {
            self.failures += other.failures;
            (self.failed_key, self.failure) = (other.failed_key, other.failure);
        }
        self.memory_bytes += other.memory_bytes;
        self.scanned_ranges += other.scanned_ranges;
        self.documents_in_graphs += other.documents_in_graphs;
    }
}
