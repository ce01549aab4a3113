//! Writes one restore point as an RDB file, or a table of it as the files of DynamoDB's exports.
//!
//! The point is first replayed into the scratch engine. So the files are of one moment, and the cluster pins nothing while they are written.

use crate::{Error, ProgressUnit, Result, ScratchSpace, TransferContext, wall_ms};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use flate2::write::GzEncoder;
use md5::{Digest, Md5};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use rangekv_backup::archive::points::RestorePoint;
use rangekv_backup::archive::{Archive, bytes_of};
use rangekv_backup::replay::{ArchiveReplay, KeyMapping};
use rangekv_backup::restore::table;
use rangekv_backup::{time_text, verify};
use rangekv_model::eval::{View, continue_if};
use rangekv_model_dynamo::item_codec::decode_item;
use rangekv_model_dynamo::keys::{is_plan, table_end, table_start};
use rangekv_model_dynamo::value::item_size;
use rangekv_model_redis::layout::keys::{FUNCTIONS, SLOTS};
use rangekv_model_redis::rdb::RdbDialect;
use rangekv_model_redis::rdb::file::{self, ExportSelection, RdbFileError, RdbFileSummary};
use rangekv_proto::ClusterVersion;
use rangekv_proto::hex::hex;
use rangekv_router_dynamo::json::ItemSerializer;
use rangekv_router_dynamo::transfers::{ExportOutput, manifest_folder};
use serde_json::{Value as Json, json};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::sync::Arc;

/// The files of an export beside its items. DynamoDB's guide calls the checksums `.checksum`, and DynamoDB itself `.md5`.
pub(crate) const MANIFESTS: [&str; 7] = [
    "_started",
    "manifest-files.checksum",
    "manifest-files.json",
    "manifest-files.md5",
    "manifest-summary.checksum",
    "manifest-summary.json",
    "manifest-summary.md5",
];

/// A file of items ends with the one that exceeds so many bytes, compressed.
const FILE_BYTES: usize = 32 << 20;

/// A bucket, or a directory that stands for one.
pub struct ObjectStoreDir {
    /// Its objects.
    pub store: Arc<dyn ObjectStore>,
    /// All its names begin with this.
    pub root: Path,
}

impl ObjectStoreDir {
    /// The object of this name. Fails for names such as `..`.
    pub(crate) fn path(&self, name: &str) -> Result<Path> {
        let inner = Path::parse(name).map_err(|error| Error::Refused(error.to_string()))?;
        Ok(self.root.parts().chain(inner.parts()).collect())
    }
}

/// A restore point that is exported.
pub struct RestorePointExport<'a> {
    archive: &'a Archive,
    point: RestorePoint,
    /// The size of the objects that it needs.
    bytes: u64,
    scratch: ScratchSpace<'a>,
    process: &'a TransferContext<'a>,
}

/// The data that an RDB file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbScope {
    /// All databases, and the libraries of functions.
    All,
    /// The keys of one database.
    Database(u8),
    /// Only the libraries.
    Functions,
}

/// The manifest and the totals of a table's exported files.
#[derive(Clone, Debug, Default)]
pub struct TableExportManifest {
    /// The key of `manifest-summary.json`.
    pub manifest: String,
    /// The number of items.
    pub items: u64,
    /// Their size, as DynamoDB counts it.
    pub bytes: u64,
}

impl<'a> RestorePointExport<'a> {
    /// The last point that is not after `at_ms`, or the newest one.
    pub fn of(
        archive: &'a Archive,
        at_ms: Option<u64>,
        scratch: ScratchSpace<'a>,
        process: &'a TransferContext<'a>,
    ) -> Result<Self> {
        let (point, listing) = process.wait(archive.checked_point(at_ms))?;
        let version = ClusterVersion(point.cluster_version);
        if version > ClusterVersion::CURRENT {
            return Err(Error::Refused(format!(
                "the data is of cluster version {}: export it with the rangekv that has written it",
                point.cluster_version
            )));
        }
        let bytes = bytes_of(&listing, point.start.object..=point.end.object);
        Ok(RestorePointExport {
            archive,
            point,
            bytes,
            scratch,
            process,
        })
    }

    /// The point's time, ms since the Unix epoch.
    pub fn time_ms(&self) -> u64 {
        self.point.time_ms
    }

    fn replay(&self, mapping: &KeyMapping) -> Result<()> {
        let (RestorePointExport { point, process, .. }, mut done) = (self, 0);
        let mut replay = ArchiveReplay::of_point(self.archive, point, mapping, point.start)?;
        while let Some(changes) = process.wait(replay.next())? {
            process.stop.check()?;
            done += changes.stored_bytes;
            verify::apply(changes, self.scratch.engine);
            process.progress("sorting", ProgressUnit::Bytes, done, self.bytes);
        }
        Ok(())
    }

    /// Writes a part of Redis's data to an empty file. It has the oldest version that holds the data, and none that `dialect` can't read.
    pub fn rdb(
        &self,
        part: RdbScope,
        dialect: RdbDialect,
        out: &mut File,
    ) -> Result<RdbFileSummary> {
        let mapping = match part {
            RdbScope::Database(db) => KeyMapping::Database { from: db, to: db },
            RdbScope::All | RdbScope::Functions => KeyMapping::Redis,
        };
        rangekv_backup::restore::check_whole(&self.point, &mapping.scope())?;
        self.replay(&mapping)?;
        // Keys are spread evenly over the slots. Once those begin again, for a further database, the total is not known.
        let reached = std::cell::Cell::new(Some(0));
        let progress = |keys: u64, slot: u16| {
            reached.set(reached.get().filter(|it| *it <= slot).and(Some(slot)));
            if keys.is_multiple_of(1_024) {
                let estimate = |slot: u16| keys * u64::from(SLOTS) / (u64::from(slot) + 1);
                let total = reached.get().map_or(0, estimate);
                self.process
                    .progress("writing", ProgressUnit::Keys, keys, total);
            }
        };
        let engine = self.scratch.engine;
        let libraries = engine.get(FUNCTIONS).map(|it| (Bytes::from(FUNCTIONS), it));
        let functions = BTreeMap::from_iter(libraries);
        let view: &dyn View = match part {
            RdbScope::Functions => &functions,
            _ => engine,
        };
        let selection = ExportSelection {
            view,
            dialect,
            now_ms: self.point.time_ms,
            progress: &progress,
        };
        let stoppable = StoppableFile(out.try_clone()?, self.process.stop.clone());
        let written = file::write(&selection, Box::new(stoppable));
        let written = written.map_err(|fault| match fault {
            RdbFileError::Data(why) => Error::Refused(format!("{why}: name the server with --for")),
            RdbFileError::Io(error) => error.into(),
        })?;
        file::lower_version(out, written.version)?;
        Ok(written)
    }

    /// Writes a table in DynamoDB's JSON, with its manifests. Writing the same export again gives the same items in the same files.
    pub fn table(
        &self,
        name: &str,
        bucket: &ObjectStoreDir,
        output: &ExportOutput,
    ) -> Result<TableExportManifest> {
        let table = table::source(&self.point, name, |it| it.name == name)?;
        let folder = manifest_folder(&output.prefix, &output.id);
        let put = |name: &str, bytes: Vec<u8>| {
            let key = format!("{folder}/{name}");
            let (path, runtime) = (bucket.path(&key)?, &self.process.runtime);
            let stored = runtime.block_on(bucket.store.put(&path, bytes.into()));
            stored.map_err(|error| Error::Unavailable(error.to_string()))?;
            Ok::<_, Error>(key)
        };
        let put_manifest = |name: &str, text: String| {
            let sum = hex(&Md5::digest(&text));
            put(&format!("{name}.checksum"), sum.clone().into())?;
            put(&format!("{name}.md5"), sum.into())?;
            put(&format!("{name}.json"), text.into())
        };
        put("_started", Vec::new())?;
        self.replay(&KeyMapping::Tables(vec![(table.id, table.id)]))?;

        let mut files = TableExportManifest::default();
        let (mut list, engine) = (Vec::new(), self.scratch.engine);
        let mut next = Some(table_start(table.id));
        while let Some(start) = next.take() {
            let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            let before = files.items;
            let mut written = Ok(());
            engine.scan(&start, &table_end(table.id), &mut |key, record| {
                if gzip.get_ref().len() >= FILE_BYTES {
                    next = Some(key.to_vec().into());
                } else if !is_plan(key) {
                    written = write_item(&mut gzip, key, record).map(|bytes| {
                        (files.items, files.bytes) = (files.items + 1, files.bytes + bytes)
                    });
                }
                continue_if(next.is_none() && written.is_ok())
            });
            written.and(self.process.stop.check())?;
            let bytes = gzip.finish()?;
            let sum = Md5::digest(&bytes);
            let key = put(&format!("data/{:08}.json.gz", list.len()), bytes)?;
            let items = files.items - before;
            list.push(json!({ "itemCount": items, "md5Checksum": BASE64_STANDARD.encode(sum), "etag": hex(&sum), "dataFileS3Key": key }));
            self.process
                .progress("writing", ProgressUnit::Keys, files.items, 0);
        }
        let lines = list.iter().map(|file| format!("{file}\n"));
        let list_key = put_manifest("manifest-files", lines.collect())?;
        let table_arn = rangekv_router_dynamo::table::arn(table, &output.region);
        let summary = json!({
            "version": "2020-06-30",
            "exportArn": format!("{table_arn}/export/{}", output.id),
            "startTime": time_text(output.started_ms),
            "endTime": time_text(wall_ms().max(output.started_ms)),
            "tableArn": table_arn,
            "tableId": table.uuid,
            "exportTime": time_text(self.point.time_ms),
            "s3Bucket": output.bucket,
            "s3Prefix": Some(&output.prefix).filter(|it| !it.is_empty()),
            "s3SseAlgorithm": "AES256",
            "s3SseKmsKeyId": Json::Null,
            "manifestFilesS3Key": list_key,
            "billedSizeBytes": files.bytes,
            "itemCount": files.items,
            "outputFormat": "DYNAMODB_JSON",
        });
        // Last: it says that the export is complete.
        files.manifest = put_manifest("manifest-summary", summary.to_string())?;
        Ok(files)
    }
}

/// Returns the item's size.
fn write_item(out: &mut impl Write, key: &[u8], record: &[u8]) -> Result<u64> {
    let undecodable = || format!("the item at {} does not decode", key.escape_ascii());
    let item = decode_item(record).ok_or_else(|| Error::Refused(undecodable()))?;
    let text = serde_json::to_string(&ItemSerializer(&item)).map_err(std::io::Error::from)?;
    out.write_all(format!("{{\"Item\":{text}}}\n").as_bytes())?;
    Ok(item_size(&item) as u64)
}

/// A file whose writes fail when the process is to stop.
struct StoppableFile(File, crate::StopFlag);

impl Write for StoppableFile {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.1.check().map_err(std::io::Error::other)?;
        self.0.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.0.flush()
    }
}
