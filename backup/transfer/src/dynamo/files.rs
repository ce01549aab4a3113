//! Reads the files under a prefix of a bucket into a new table, for DynamoDB's `ImportTable`. A bad item is counted and left out.

use super::items::{ItemLayout, ItemWriter};
use crate::destination::{self, ImportDestination};
use crate::export::{MANIFESTS, ObjectStoreDir};
use crate::{Error, ImportCluster, Result, TransferContext};
use bytes::{Buf, Bytes};
use futures::TryStreamExt;
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta};
use rangekv_backup::restore::BulkLoader;
use rangekv_model_dynamo::value::Item;
use rangekv_proto::backup::TableTransfer;
use rangekv_proto::internal::TableRecord;
use rangekv_router_dynamo::request::table_of_arn;
use rangekv_router_dynamo::transfers::{Compression, EXPORTS_FOLDER, ImportFormat, ImportInput};
use rangekv_router_dynamo::{access, json};
use serde_json::{Value as Json, json};
use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read};

/// So many bytes of a file are fetched at once.
const RANGE_BYTES: u64 = 8 << 20;

/// No line of an item is longer: it has 400 KB, and JSON may take six bytes for one.
const LINE_BYTES_MAX: u64 = 4 << 20;

/// So many bad items are logged. The others are counted.
const LOGGED_MAX: u64 = 100;

/// Replaces the records of `table` by the items of the files. Returns `job` with their counts; its `failure` is about the first bad item.
/// The inner error is one of the files, the outer one of the cluster.
pub fn load(
    cluster: ImportCluster<'_>,
    (table, loader): (&TableRecord, &mut BulkLoader<'_>),
    (bucket, input): (&ObjectStoreDir, &ImportInput),
    job: TableTransfer,
) -> Result<Result<TableTransfer>> {
    let scope = loader.record.scope.clone().unwrap_or_default();
    let layout = ItemLayout::of(table)?;
    destination::serve(cluster, (&scope, Some(loader)), |destination| {
        destination.clear()?;
        let items = ItemWriter::new(destination, &layout);
        let mut files = FileImporter {
            destination,
            items,
            input,
            job,
        };
        let read = files.read_all(bucket).and_then(|()| files.items.flush());
        Ok(read.map(|()| files.job))
    })
}

/// The folder of the export to which a file belongs. The prefix of an export may have such names too, so the last one counts.
fn export_folder(file: &ObjectMeta) -> Option<Path> {
    let parts = Vec::from_iter(file.location.parts());
    let at = parts.iter().rposition(|it| it.as_ref() == EXPORTS_FOLDER)?;
    Some(parts.into_iter().take(at + 2).collect())
}

struct FileImporter<'a> {
    destination: &'a ImportDestination<'a>,
    items: ItemWriter<'a>,
    input: &'a ImportInput,
    /// `failure` is about the first bad item.
    job: TableTransfer,
}

impl FileImporter<'_> {
    fn read_all(&mut self, bucket: &ObjectStoreDir) -> Result<()> {
        let (process, prefix) = (&self.destination.process, &self.input.prefix);
        // A prefix may end inside a name.
        let (folder, start) = prefix.rsplit_once('/').unwrap_or(("", prefix));
        let folder = bucket.path(folder)?;
        let listing = bucket.store.list(Some(&folder)).try_collect::<Vec<_>>();
        let listed = process.runtime.block_on(listing);
        let mut files = listed.map_err(|error| Error::Refused(error.to_string()))?;
        files.retain(|file| {
            let mut parts = file.location.prefix_match(&folder).into_iter().flatten();
            let is_meant = matches!(parts.next(), Some(it) if it.as_ref().starts_with(start));
            is_meant && !MANIFESTS.contains(&file.location.filename().unwrap_or_default())
        });
        if files.is_empty() {
            return Err(Error::Refused(format!(
                "the bucket {} has no files under the prefix '{prefix}'",
                self.input.bucket
            )));
        }
        for export in BTreeSet::from_iter(files.iter().filter_map(export_folder)) {
            self.check_export(bucket, export)?;
        }
        files.sort_by(|a, b| a.location.cmp(&b.location));
        for file in files.iter().filter(|file| file.size > 0) {
            let name = file.location.as_ref();
            let download = FileDownload {
                bucket,
                file,
                process,
                first: None,
                at: 0,
                rest: Bytes::new(),
            };
            let read = self.read(download, name);
            read.map_err(|error| error.reworded(|why| format!("{name}: {why}")))?;
        }
        Ok(())
    }

    /// Refuses an export unless its manifest names a table that the importing key may read.
    fn check_export(&self, bucket: &ObjectStoreDir, folder: Path) -> Result<()> {
        let patterns = &self.job.readable_tables;
        if patterns.is_empty() || patterns.iter().any(|it| it == "*") {
            return Ok(());
        }
        let path = Path::from_iter(folder.parts().chain(["manifest-summary.json".into()]));
        let read = async {
            bucket
                .store
                .get_opts(&path, GetOptions::default())
                .await?
                .bytes()
                .await
        };
        let manifest = match self.destination.process.runtime.block_on(read) {
            // An export that has not ended has none.
            Err(object_store::Error::NotFound { .. }) => Bytes::new(),
            read => read.map_err(|error| Error::Refused(error.to_string()))?,
        };
        let manifest = serde_json::from_slice::<Json>(&manifest).unwrap_or_default();
        let table = manifest["tableArn"].as_str().map(table_of_arn);
        if table.is_some_and(|table| patterns.iter().any(|it| access::fits(it, table))) {
            return Ok(());
        }
        Err(Error::Refused(format!(
            "the prefix '{}' has an export that is incomplete, or of a table that this access key may neither scan nor import",
            self.input.prefix
        )))
    }

    fn read(&mut self, download: FileDownload<'_>, name: &str) -> Result<()> {
        let mut file = BufReader::new(match self.input.compression {
            Compression::None => Box::new(download) as Box<dyn Read>,
            Compression::Gzip => Box::new(flate2::read::MultiGzDecoder::new(download)),
            Compression::Zstd => Box::new(zstd::Decoder::new(download)?),
        });
        if let ImportFormat::Csv { delimiter, header } = &self.input.format {
            return self.read_csv(file, name, *delimiter, header.clone());
        }
        let mut line = Vec::new();
        for number in 1.. {
            line.clear();
            let mut limited = (&mut file).take(LINE_BYTES_MAX);
            match limited.read_until(b'\n', &mut line)? as u64 {
                0 => break,
                LINE_BYTES_MAX if !line.ends_with(b"\n") => drop(file.skip_until(b'\n')?),
                _ if line.trim_ascii().is_empty() => continue,
                _ => {}
            }
            let item = match serde_json::from_slice::<Json>(&line) {
                Ok(json) if json.get("Item").is_some() => parse(&json["Item"]),
                Ok(_) => Err("it has no member Item".into()),
                Err(error) => Err(format!("it is no JSON: {error}")),
            };
            self.take(item, line.len(), (name, number))?;
        }
        Ok(())
    }

    /// All columns are strings, except the keys of the table and of its indexes. An empty one is left out.
    fn read_csv(
        &mut self,
        file: impl Read,
        name: &str,
        delimiter: u8,
        mut header: Option<Vec<String>>,
    ) -> Result<()> {
        let (layout, mut row) = (self.items.layout, csv::ByteRecord::new());
        let of_indexes = layout.indexes.iter().flat_map(|it| it.attributes());
        let keys = Vec::from_iter(layout.schema.attributes().chain(of_indexes));
        // A quote that is never closed makes one row of the whole file. Only such a row reads the second of these line ends.
        let file = file.chain(&b"\n"[..]).chain(&b"\n"[..]);
        let mut rows = csv::ReaderBuilder::new()
            .delimiter(delimiter)
            .has_headers(false)
            .flexible(true)
            .from_reader(file.take(0));
        loop {
            rows.get_mut().set_limit(LINE_BYTES_MAX);
            let has_row = rows.read_byte_record(&mut row).map_err(io::Error::from)?;
            let line = row.position().map_or(0, csv::Position::line);
            let (_, last_line_end) = rows.get_ref().get_ref().get_ref();
            if rows.get_ref().limit() == 0 || has_row && last_line_end.is_empty() {
                return Err(Error::Refused(format!("the row in line {line} has no end")));
            }
            if !has_row {
                return Ok(());
            }
            let Some(names) = &header else {
                let names = row.iter().map(String::from_utf8_lossy);
                header = Some(names.map(String::from).collect());
                continue;
            };
            let attribute = |(name, text): (&String, &[u8])| {
                let text = std::str::from_utf8(text)
                    .map_err(|_| format!("the column {name} is no UTF-8"))?;
                let key = keys.iter().find(|key| key.name == *name);
                let kind = key.map_or("S", |key| key.kind.name());
                Ok((name.clone(), json!({ kind: text })))
            };
            let item = if row.len() == names.len() {
                let attributes = names.iter().zip(&row).filter(|(_, text)| !text.is_empty());
                let item: Result<Json, String> = attributes.map(attribute).collect();
                item.and_then(|item| parse(&item))
            } else {
                let (has, named) = (row.len(), names.len());
                Err(format!("it has {has} columns, and the header has {named}"))
            };
            self.take(item, row.as_slice().len(), (name, line))?;
        }
    }

    /// Takes what a line of so many bytes holds.
    fn take(
        &mut self,
        item: Result<Item, String>,
        bytes: usize,
        (file, line): (&str, u64),
    ) -> Result<()> {
        let (layout, job) = (self.items.layout, &mut self.job);
        job.bytes += bytes as u64;
        let checked = item.and_then(|item| {
            for index in &layout.indexes {
                index.check(&item).map_err(|why| why.to_string())?;
            }
            Ok((layout.key_of(&item)?, item))
        });
        let why = match checked {
            Ok((key, item)) => {
                job.items += 1;
                self.destination.report(|status| status.keys = job.items);
                return self.items.set(key, Some(item));
            }
            Err(why) => format!("{file}, line {line}: {why:.500}"),
        };
        job.bad_items += 1;
        if job.bad_items <= LOGGED_MAX {
            // Without the reason, which may quote a value.
            let warning = format!("an item is not imported: {file}, line {line}");
            self.destination.process.warn(&warning);
        }
        if job.bad_items == 1 {
            job.failure = why;
        }
        Ok(())
    }
}

fn parse(item: &Json) -> Result<Item, String> {
    json::item(item).map_err(|error| error.message)
}

/// A file of a bucket, fetched range by range.
struct FileDownload<'a> {
    bucket: &'a ObjectStoreDir,
    file: &'a ObjectMeta,
    process: &'a TransferContext<'a>,
    /// The version of the first part.
    first: Option<ObjectMeta>,
    at: u64,
    rest: Bytes,
}

impl Read for FileDownload<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.rest.is_empty() && self.at < self.file.size {
            self.process.stop.check().map_err(io::Error::other)?;
            let range = self.at..self.file.size.min(self.at + RANGE_BYTES);
            self.at = range.end;
            let runtime = &self.process.runtime;
            let range = GetOptions::new().with_range(Some(range));
            let part = runtime.block_on(self.bucket.store.get_opts(&self.file.location, range))?;
            if part.meta.size != self.file.size
                || *self.first.get_or_insert(part.meta.clone()) != part.meta
            {
                return Err(io::Error::other("it was replaced while it was read"));
            }
            self.rest = runtime.block_on(part.bytes())?;
        }
        (&mut self.rest).reader().read(out)
    }
}
