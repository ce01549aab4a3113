//! Reads the stream of a table into a spool, from now on: a line of JSON for each record.
//!
//! Invariant: a shard is read only when its parent has been read to its end. So the records of an item keep their order.

use super::client::{ApiAnswer, Client};
use super::{elements, text};
use crate::spool::Spool;
use crate::{Error, Result, TransferContext, join};
use parking_lot::Mutex;
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// DynamoDB allows five reads of a shard in a second, and ten descriptions of a stream.
const READ_EVERY: Duration = Duration::from_millis(250);

/// An answer with so many bytes may have been cut short. DynamoDB's have up to 1 MB.
const FULL_BYTES: usize = 100 << 10;
const RECORDS_MAX: usize = 1_000;

/// So many shards are read at the same time, each for so many answers in a round.
const READERS: usize = 16;
const ANSWERS_MAX: usize = 8;

/// A shard that has ended has children, which may be listed so much later. After a merge, one parent is never named.
const CHILD_LAG_MAX: Duration = Duration::from_secs(10);

/// The time up to which the stream is read.
#[derive(Clone, Copy)]
pub struct StreamProgress {
    /// All records that the stream showed then are in the spool.
    pub as_of: Instant,
    /// When a record last arrived, other than one of an item that has expired.
    pub written: Instant,
}

#[derive(Default)]
struct ShardCursor {
    parent: Option<String>,
    /// `None` = none has been asked for, or it has expired.
    iterator: Option<String>,
    /// The sequence number of the last record.
    last: Option<String>,
    is_done: bool,
    /// When it was read to its end. `None` also if it was closed before the reading began.
    ended: Option<Instant>,
}

/// Reads the stream of a source table into a spool.
pub struct DynamoStreamReader<'a> {
    stream: DynamoStreamsClient<'a>,
    shards: BTreeMap<String, ShardCursor>,
}

#[derive(Clone, Copy)]
struct DynamoStreamsClient<'a> {
    client: &'a Client,
    arn: &'a str,
    process: &'a TransferContext<'a>,
}

impl<'a> DynamoStreamReader<'a> {
    /// When it returns, each later write of the table is going to be read.
    pub fn begin(
        client: &'a Client,
        arn: &'a str,
        process: &'a TransferContext<'a>,
    ) -> Result<Self> {
        let mut reader = DynamoStreamReader {
            stream: DynamoStreamsClient {
                client,
                arn,
                process,
            },
            shards: BTreeMap::new(),
        };
        for (id, is_closed) in reader.list()? {
            let latest = json!({ "ShardIteratorType": "LATEST" });
            let iterator = (!is_closed).then(|| reader.stream.iterator(&id, latest));
            let shard = reader.shards.get_mut(&id).expect("it was listed");
            (shard.iterator, shard.is_done) = (iterator.transpose()?, is_closed);
        }
        Ok(reader)
    }

    /// Adds the shards that are new. Returns the ids of all, and whether they are closed.
    fn list(&mut self) -> Result<BTreeMap<String, bool>> {
        let (client, process) = (self.stream.client, self.stream.process);
        let (mut request, mut listed) = (json!({ "StreamArn": self.stream.arn }), BTreeMap::new());
        loop {
            let answer = client.call(process, "DescribeStream", &request)?;
            let description = &answer["StreamDescription"];
            if text(&description["StreamStatus"]).starts_with("DISABL") {
                return Err(Error::Refused(
                    "the table's stream was turned off, or the table was deleted".into(),
                ));
            }
            for shard in elements(&description["Shards"]) {
                let id = text(&shard["ShardId"]);
                let parent = shard["ParentShardId"].as_str();
                let new = || ShardCursor {
                    parent: parent.map(str::to_owned),
                    ..ShardCursor::default()
                };
                self.shards.entry(id.to_owned()).or_insert_with(new);
                let is_closed = shard["SequenceNumberRange"]["EndingSequenceNumber"].is_string();
                listed.insert(id.to_owned(), is_closed);
            }
            match description["LastEvaluatedShardId"].as_str() {
                Some(last) => request["ExclusiveStartShardId"] = last.into(),
                None => return Ok(listed),
            }
        }
    }

    fn awaits_child(&self) -> bool {
        let shards = &self.shards;
        let has_child = |id| shards.values().any(|it| it.parent.as_ref() == Some(id));
        let is_recent = |it: &ShardCursor| it.ended.is_some_and(|at| at.elapsed() < CHILD_LAG_MAX);
        shards.iter().any(|it| is_recent(it.1) && !has_child(it.0))
    }

    /// Reads until it fails or is stopped.
    pub fn run(mut self, spool: &Spool, reached: &Mutex<StreamProgress>) -> Result<()> {
        // One thread at a time writes to a spool.
        let spool = Mutex::new(spool);
        loop {
            let began = Instant::now();
            self.list()?;
            let is_ready = |it: &ShardCursor| {
                let parent = it.parent.as_ref().and_then(|id| self.shards.get(id));
                parent.is_none_or(|parent| parent.is_done)
            };
            let waiting = self.shards.iter().filter(|(_, it)| !it.is_done);
            let (ready, later): (Vec<_>, Vec<_>) = waiting.partition(|(_, it)| is_ready(it));
            let ready = Vec::from_iter(ready.into_iter().map(|it| it.0.clone()));
            let mut is_whole = later.is_empty();
            is_whole &= !ready.is_empty() && !self.awaits_child();
            let (stream, count) = (self.stream, ready.len());
            let queue = Mutex::new(self.shards.iter_mut().filter(|it| ready.contains(it.0)));
            let next = || queue.lock().next();
            let reader = || {
                std::iter::from_fn(next).try_fold(true, |all, shard| {
                    Ok(stream.read(shard, &spool, reached)? && all)
                })
            };
            let read: Result<Vec<bool>> = std::thread::scope(|threads| {
                let readers =
                    Vec::from_iter((0..count.min(READERS)).map(|_| threads.spawn(reader)));
                readers.into_iter().map(join).collect()
            });
            is_whole &= !read?.contains(&false);
            if is_whole {
                reached.lock().as_of = began;
            }
            std::thread::sleep(READ_EVERY.saturating_sub(began.elapsed()));
        }
    }
}

impl DynamoStreamsClient<'_> {
    fn ask(&self, operation: &str, request: &Json) -> Result<ApiAnswer> {
        self.client.ask(self.process, operation, request)
    }

    fn iterator(&self, id: &str, mut request: Json) -> Result<String> {
        (request["StreamArn"], request["ShardId"]) = (self.arn.into(), id.into());
        let answer = self.ask("GetShardIterator", &request)?;
        Ok(text(&answer.map_err(lost)?["ShardIterator"]).to_owned())
    }

    /// Reads records of a shard. Returns whether that were all that it has, and it goes on.
    fn read(
        &self,
        (id, shard): (&String, &mut ShardCursor),
        spool: &Mutex<&Spool>,
        reached: &Mutex<StreamProgress>,
    ) -> Result<bool> {
        for _ in 0..ANSWERS_MAX {
            let iterator = match (&shard.iterator, &shard.last) {
                (Some(iterator), _) => iterator.clone(),
                (_, Some(last)) => self.iterator(
                    id,
                    json!({ "ShardIteratorType": "AFTER_SEQUENCE_NUMBER", "SequenceNumber": last }),
                )?,
                // Older records do no harm: the newer ones of their items follow.
                _ => self.iterator(id, json!({ "ShardIteratorType": "TRIM_HORIZON" }))?,
            };
            let request = json!({ "ShardIterator": iterator, "Limit": RECORDS_MAX });
            let answer = match self.ask("GetRecords", &request)? {
                Err((exception, _))
                    if exception == "ExpiredIteratorException"
                        && shard.iterator.take().is_some() =>
                {
                    continue;
                }
                answer => answer.map_err(lost)?,
            };
            let records = elements(&answer["Records"]);
            let mut lines = String::new();
            for record in records {
                lines += &format!("{record}\n");
                let number = record["dynamodb"]["SequenceNumber"].as_str();
                shard.last = number.map(str::to_owned);
            }
            if !records.is_empty() {
                spool.lock().push(lines.as_bytes())?;
            }
            if records.iter().any(|it| it["userIdentity"].is_null()) {
                reached.lock().written = Instant::now();
            }
            shard.iterator = answer["NextShardIterator"].as_str().map(str::to_owned);
            shard.is_done = shard.iterator.is_none();
            shard.ended = shard.is_done.then(Instant::now);
            if shard.is_done || records.len() < RECORDS_MAX && lines.len() < FULL_BYTES {
                return Ok(!shard.is_done);
            }
        }
        Ok(false)
    }
}

/// The error for an exception of a shard.
fn lost((exception, why): (String, String)) -> Error {
    match &exception[..] {
        "TrimmedDataAccessException" => Error::Refused(format!(
            "the stream has dropped records before they were read: {why}"
        )),
        _ => Error::Refused(why),
    }
}
