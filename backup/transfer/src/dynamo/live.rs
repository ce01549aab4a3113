//! Copies a live table by `Scan`, and follows its stream.
//!
//! The stream is read from before the scan, and applied after it. A record has the whole new item. So each item ends as its last record
//! says, whatever the scan has seen.

use super::items::{ItemLayout, ItemWriter};
use super::stream::{DynamoStreamReader, StreamProgress};
use super::{DynamoImporter, TableImportSummary, elements};
use crate::compare::{
    self, ComparisonResult, ComparisonSide, ExpiryTolerance, ValueSummary, ValueSummaryWriter,
};
use crate::destination::{ImportDestination, or_refuse};
use crate::spool::SpoolReader;
use crate::{Error, ProgressUnit, Result, join};
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_model_dynamo::item_codec::encode_item;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::value::Item;
use rangekv_proto::backup::Cutover;
use rangekv_proto::backup::import::Phase;
use rangekv_router_dynamo::json::stored_item;
use serde_json::{Value as Json, json};
use std::io::BufRead;
use std::sync::mpsc;
use std::time::{Duration, Instant};

/// A write shows in DynamoDB's stream within this time, as a rule.
const STREAM_DELAY: Duration = Duration::from_secs(1);

/// The cut-over waits so long for the source to be quiet.
const QUIET_WITHIN: Duration = Duration::from_secs(10);

/// Without records, the follower looks around this often.
const IDLE: Duration = Duration::from_millis(20);

/// A table of the source, on its way into a table here.
pub struct TableCopy<'a> {
    pub run: &'a DynamoImporter<'a>,
    /// About how many items the source has.
    pub items: u64,
    pub layout: &'a ItemLayout,
    pub destination: &'a ImportDestination<'a>,
}

fn summary(record: &[u8]) -> ValueSummary {
    ValueSummary {
        kind: Bytes::new(),
        expires_at_ms: None,
        digest: keys::digest(record),
    }
}

/// An item of an answer, with its record key.
fn item_of(layout: &ItemLayout, json: &Json) -> Result<(Bytes, Item)> {
    let item = stored_item(json).map_err(|error| error.message);
    let found = item.and_then(|item| Ok((layout.key_of(&item)?, item)));
    let refused = |why| format!("the item {:.200} can't be stored: {why}", json.to_string());
    found.map_err(refused).map_err(Error::Refused)
}

impl TableCopy<'_> {
    fn collector(&self, side: ComparisonSide) -> ValueSummaryWriter<'_> {
        ValueSummaryWriter::new(self.run.scratch.engine, side)
    }

    /// Passes all items of the source to `take`, by consistent reads. Returns their number.
    fn scan(
        &self,
        doing: &'static str,
        mut take: impl FnMut(Bytes, Item) -> Result<()>,
    ) -> Result<u64> {
        let (client, name, segments) = (self.run.client, self.run.name, self.run.segments);
        let process = &self.destination.process.child();
        let (pages, arrived) = mpsc::sync_channel(0);
        let segment = |number: u32, pages: mpsc::SyncSender<Result<Json>>| {
            let mut request = json!({ "TableName": name, "ConsistentRead": true, "Segment": number, "TotalSegments": segments });
            loop {
                let page = client.call(process, "Scan", &request);
                let last = page.as_ref().ok().map(|it| it["LastEvaluatedKey"].clone());
                match (pages.send(page), last) {
                    (Ok(()), Some(last)) if last.is_object() => request["ExclusiveStartKey"] = last,
                    _ => return,
                }
            }
        };
        std::thread::scope(|threads| {
            for (number, pages) in (0..segments).zip(std::iter::repeat_n(pages, segments as usize))
            {
                threads.spawn(move || segment(number, pages));
            }
            let mut count = 0;
            let scanned = arrived.into_iter().try_for_each(|page| {
                for json in elements(&page?["Items"]) {
                    let (key, item) = item_of(self.layout, json)?;
                    take(key, item)?;
                    count += 1;
                }
                process.progress(doing, ProgressUnit::Keys, count, self.items);
                Ok(())
            });
            process.stop.set();
            scanned.map(|()| count)
        })
    }

    /// Copies all items. With `summaries` of them, they can be compared without another scan.
    fn copy(
        &self,
        items: &mut ItemWriter<'_>,
        mut summaries: Option<&mut ValueSummaryWriter<'_>>,
    ) -> Result<u64> {
        let count = self.scan("copying", |key, item| {
            if let Some(summaries) = &mut summaries {
                summaries.add(&key, &summary(&encode_item(&item)));
            }
            self.destination.report(|status| status.keys += 1);
            items.set(key, Some(item))
        })?;
        summaries.into_iter().for_each(ValueSummaryWriter::flush);
        items.flush().map(|()| count)
    }

    /// Makes the summaries of the source, by a scan.
    pub fn summarize_source(&self) -> Result<()> {
        let mut summaries = self.collector(ComparisonSide::Source);
        self.scan("scanning again", |key, item| {
            summaries.add(&key, &summary(&encode_item(&item)));
            Ok(())
        })?;
        summaries.flush();
        Ok(())
    }

    pub fn summarize_destination(&self) -> Result<()> {
        let (mut summaries, mut count) = (self.collector(ComparisonSide::Destination), 0);
        let process = &self.destination.process;
        let mut next = keys::table_start(self.layout.id);
        let end = keys::table_end(self.layout.id);
        while next < end {
            let (records, page_end) = self.destination.read(next)?;
            for (key, record) in records {
                if let Some(record) = record.filter(|_| key < end && !keys::is_plan(&key)) {
                    summaries.add(&key, &summary(&record));
                    count += 1;
                }
            }
            process.progress("comparing", ProgressUnit::Keys, count, self.items);
            next = page_end;
        }
        summaries.flush();
        Ok(())
    }

    pub fn list_differences(&self) -> ComparisonResult {
        let (engine, observer) = (self.run.scratch.engine, self.destination.process.observer);
        let name = |key: &[u8]| self.layout.name_of(key);
        compare::list(engine, ExpiryTolerance::default(), name, observer)
    }

    /// Compares the destination with the summaries of the source.
    pub fn compare_destination(&self) -> Result<ComparisonResult> {
        self.summarize_destination()?;
        Ok(self.list_differences())
    }

    /// Copies the table once.
    pub fn once(&self) -> Result<TableImportSummary> {
        let compares = self.run.compares;
        let mut summaries = compares.then(|| self.collector(ComparisonSide::Source));
        let mut writer = ItemWriter::new(self.destination, self.layout);
        let items = self.copy(&mut writer, summaries.as_mut())?;
        let compared = summaries.map(|_| self.compare_destination()).transpose()?;
        if let Some(differences @ 1..) = compared.map(|it| it.differences) {
            return Err(Error::Refused(format!(
                "{differences} items differ after the copy"
            )));
        }
        Ok(TableImportSummary {
            items,
            changes: 0,
            compared,
        })
    }

    /// Copies the table, and applies the stream with this ARN until a cut-over finds it quiet.
    pub fn follow(&self, arn: &str) -> Result<TableImportSummary> {
        let process = &self.destination.process.child();
        let stream_reader = DynamoStreamReader::begin(self.run.client, arn, process)?;
        let records = SpoolReader::new(self.run.scratch.directory, process.stop.clone());
        let spool = records.spool.clone();
        let reached = &Mutex::new(StreamProgress {
            as_of: Instant::now(),
            written: Instant::now(),
        });
        self.destination.watch(vec![spool.clone()]);
        std::thread::scope(|threads| {
            let stream_reader =
                threads.spawn(move || spool.end(stream_reader.run(&spool, reached)));
            let items = ItemWriter::new(self.destination, self.layout);
            // Dropping it stops the stream reader.
            let followed = TableFollower {
                copy: self,
                items,
                records,
                reached,
                changes: 0,
            }
            .run();
            join(stream_reader);
            followed
        })
    }
}

struct TableFollower<'a> {
    copy: &'a TableCopy<'a>,
    items: ItemWriter<'a>,
    records: SpoolReader,
    reached: &'a Mutex<StreamProgress>,
    /// Records so far.
    changes: u64,
}

impl TableFollower<'_> {
    fn run(mut self) -> Result<TableImportSummary> {
        let destination = self.copy.destination;
        let items = self.copy.copy(&mut self.items, None)?;
        self.apply(false)?;
        let compared = self.copy.run.compares.then(|| self.compare()).transpose()?;
        destination.announce(items, compared.map_or(0, |it| it.differences))?;
        while destination.cut_over(|it| self.await_quiet(it))?.is_none() {
            self.apply(false)?;
        }
        Ok(TableImportSummary {
            items,
            changes: self.changes,
            compared,
        })
    }

    /// Applies the records that have arrived, or waits a moment for some. With `excuses`, their items no longer count as differing.
    fn apply(&mut self, excuses: bool) -> Result<()> {
        let mut line = String::new();
        // If the stream reader has failed, a read tells why.
        let is_ready = self.records.is_ready(IDLE);
        let least = self.records.mark().bytes + u64::from(is_ready);
        let end = self.records.spool.received().max(least);
        while self.records.mark().bytes < end {
            line.clear();
            self.records.read_line(&mut line)?;
            let record: Json = serde_json::from_str(&line).expect("we have written it");
            let is_removal = record["eventName"] == "REMOVE";
            let image = if is_removal { "Keys" } else { "NewImage" };
            let (key, item) = item_of(self.items.layout, &record["dynamodb"][image])?;
            if excuses {
                compare::excuse(self.copy.run.scratch.engine, &key);
            }
            self.items.set(key, (!is_removal).then_some(item))?;
            self.changes += 1;
        }
        self.items.flush()?;
        self.records.spool.confirm(self.records.mark());
        Ok(())
    }

    /// The destination stands still while both sides are read. An item that differs then must have a record on its way.
    fn compare(&mut self) -> Result<ComparisonResult> {
        let destination = self.copy.destination;
        destination.report(|status| status.set_phase(Phase::Comparing));
        self.copy.summarize_source()?;
        let shown = Instant::now() + STREAM_DELAY;
        self.copy.summarize_destination()?;
        loop {
            let is_last = self.reached.lock().as_of >= shown;
            self.apply(true)?;
            if is_last {
                return Ok(self.copy.list_differences());
            }
        }
    }

    /// DynamoDB can't be paused. So its writers must have stopped, and the stream must have shown nothing for a while.
    fn await_quiet(&mut self, request: &Cutover) -> Result<Result<(), String>> {
        let began = Instant::now();
        loop {
            let StreamProgress { as_of, written } = *self.reached.lock();
            self.apply(false)?;
            or_refuse!(self.copy.destination.check_wanted(request));
            if as_of >= began.max(written) + STREAM_DELAY {
                return Ok(Ok(()));
            }
            if written > began + QUIET_WITHIN {
                return Ok(Err(format!(
                    "the table's stream has not been quiet for {STREAM_DELAY:?} within {QUIET_WITHIN:?}. Stop its writers first"
                )));
            }
        }
    }
}
