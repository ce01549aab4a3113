//! The place of an archive: a directory, or a prefix in an S3 bucket.

use super::world::begin;
use crate::with_causes;
use bytes::Bytes;
use futures::TryStreamExt;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path as Name;
use object_store::{ClientOptions, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use rangekv_backup::archive::EncryptionKeys;
use rangekv_backup::environment::{ArchiveStorage, CallFuture};
use rangekv_transfer::export::ObjectStoreDir;
use std::fs::Metadata;
use std::io::ErrorKind::NotFound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// One request to S3 takes no longer. An object has some 8 MiB.
const REQUEST_MAX: Duration = Duration::from_secs(60);

/// A call takes no longer, with all its retries. A directory may lie on a file server that hangs.
const CALL_MAX: Duration = Duration::from_secs(150);

/// A target, as it was typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ArchiveLocation {
    /// An absolute path.
    Directory(PathBuf),
    S3 {
        bucket: String,
        prefix: Name,
        /// From the URL's query. They come before the environment's.
        settings: Vec<(AmazonS3ConfigKey, String)>,
    },
}

impl std::str::FromStr for ArchiveLocation {
    type Err = String;

    fn from_str(typed: &str) -> Result<ArchiveLocation, String> {
        const EXPECTED: &str =
            "expected a directory, or s3://BUCKET/PREFIX[?endpoint=URL&region=REGION]";
        let (scheme, rest) = typed.split_once("://").unwrap_or(("file", typed));
        if scheme == "file" && !typed.to_ascii_lowercase().starts_with("s3:") {
            return std::path::absolute(rest)
                .map(|path| ArchiveLocation::Directory(path.components().collect()))
                .map_err(|_| EXPECTED.into());
        }
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        if scheme != "s3" || bucket.is_empty() || !bucket.chars().all(is_name) {
            return Err(EXPECTED.into());
        }
        let setting = |pair: &str| match pair.split_once('=') {
            Some(("endpoint", url)) => Ok((AmazonS3ConfigKey::S3Endpoint, url.to_owned())),
            Some(("region", region)) => Ok((AmazonS3ConfigKey::Region, region.to_owned())),
            _ => Err(format!("'{pair}' is no setting; {EXPECTED}")),
        };
        Ok(ArchiveLocation::S3 {
            bucket: bucket.to_owned(),
            prefix: Name::parse(prefix).map_err(|error| format!("{error}; {EXPECTED}"))?,
            settings: query
                .split('&')
                .filter(|pair| !pair.is_empty())
                .map(setting)
                .collect::<Result<_, _>>()?,
        })
    }
}

impl std::fmt::Display for ArchiveLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            ArchiveLocation::Directory(path) => path.display().fmt(f),
            ArchiveLocation::S3 { bucket, prefix, .. } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

impl ArchiveLocation {
    /// The text from which another process parses the same place.
    pub fn with_settings(&self) -> String {
        let ArchiveLocation::S3 { settings, .. } = self else {
            return self.to_string();
        };
        let pairs = settings.iter().map(|(key, value)| match key {
            AmazonS3ConfigKey::Region => format!("region={value}&"),
            _ => format!("endpoint={value}&"),
        });
        format!("{self}?{}", String::from_iter(pairs))
    }

    /// The place of a table's backup, within this one.
    pub fn of_table_backup(&self, id: &str) -> ArchiveLocation {
        let mut inner = self.clone();
        match &mut inner {
            ArchiveLocation::Directory(path) => path.extend(["tables", id]),
            ArchiveLocation::S3 { prefix, .. } => *prefix = prefix.clone().join("tables").join(id),
        }
        inner
    }

    /// Opens the target. A missing directory is made with the first object, since a share may only be unmounted. The error names the place.
    pub fn open(&self) -> Result<ObjectStoreTarget, String> {
        let is_s3 = matches!(self, ArchiveLocation::S3 { .. });
        let s3 = is_s3.then(|| self.bucket(false)).transpose()?;
        Ok(ObjectStoreTarget {
            s3: s3.map(|it| (it.store, it.root)),
            name: self.to_string(),
            location: self.clone(),
        })
    }

    /// As [`open`](Self::open), for the files of tables. With `create`, a missing directory is made at once.
    pub fn bucket(&self, create: bool) -> Result<ObjectStoreDir, String> {
        let opened = match self {
            ArchiveLocation::Directory(path) => directory(path, create),
            ArchiveLocation::S3 {
                bucket,
                prefix,
                settings,
            } => s3(bucket, settings).map(|store| (store, prefix.clone())),
        };
        let (store, root) = opened.map_err(|error| format!("{self}: {}", with_causes(&error)))?;
        Ok(ObjectStoreDir { store, root })
    }
}

/// The store, and the archive's prefix in it. For a reader, a missing directory is an empty one: it may come back.
fn directory(path: &Path, create: bool) -> anyhow::Result<(Arc<dyn ObjectStore>, Name)> {
    use std::os::unix::fs::DirBuilderExt;
    if create {
        // An archive has all data, and the secrets of access keys.
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)?;
    } else if !path.try_exists()? {
        let name = Name::from_absolute_path(path)?;
        return Ok((Arc::new(LocalFileSystem::new()), name));
    }
    std::fs::read_dir(path)?;
    let store = LocalFileSystem::new_with_prefix(path)?.with_automatic_cleanup(true);
    Ok((Arc::new(store.with_fsync(true)), Name::default()))
}

/// The entries of a directory that are named like objects or like backups of tables. Others may be unreadable, as `lost+found` is.
async fn entries(path: PathBuf) -> object_store::Result<Vec<(String, Metadata)>> {
    let read = move || {
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&path)? {
            let name = entry?.file_name().into_string().unwrap_or_default();
            if name.starts_with('0') && name.chars().all(|c| c.is_ascii_hexdigit() || c == '-') {
                match path.join(&name).metadata() {
                    Err(error) if error.kind() == NotFound => {}
                    metadata => found.push((name, metadata?)),
                }
            }
        }
        std::io::Result::Ok(found)
    };
    match tokio::task::spawn_blocking(read).await? {
        Err(error) if error.kind() == NotFound => Ok(Vec::new()),
        read => read.map_err(|error| object_store::Error::Generic {
            store: "directory",
            source: error.into(),
        }),
    }
}

fn s3(
    bucket: &str,
    settings: &[(AmazonS3ConfigKey, String)],
) -> anyhow::Result<Arc<dyn ObjectStore>> {
    // The second call finds it installed.
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange; docs/reference/security.md says so"
    )]
    drop(rustls::crypto::ring::default_provider().install_default());
    // Only an endpoint that somebody has named can be http://.
    let client = ClientOptions::new()
        .with_timeout(REQUEST_MAX)
        .with_allow_http(true);
    let retry = RetryConfig {
        max_retries: 3,
        retry_timeout: REQUEST_MAX,
        ..RetryConfig::default()
    };
    let mut builder = AmazonS3Builder::from_env()
        .with_bucket_name(bucket)
        .with_client_options(client)
        .with_retry(retry);
    for (key, value) in settings {
        builder = builder.with_config(*key, value);
    }
    Ok(Arc::new(builder.build()?))
}

/// Reads the file of `--backup-key`; without one, there are no keys.
pub fn keys(file: Option<&Path>) -> Result<EncryptionKeys, String> {
    let Some(file) = file else {
        return Ok(EncryptionKeys::default());
    };
    let keys = std::fs::read(file).map_err(|error| error.to_string());
    let keys = keys.and_then(|bytes| EncryptionKeys::parse(&bytes));
    keys.map_err(|why| format!("--backup-key '{}': {why}", file.display()))
}

/// A [`ArchiveStorage`] by `object_store`.
pub struct ObjectStoreTarget {
    /// A directory is opened for each call instead, within its time: a share may hang, or come and go.
    s3: Option<(Arc<dyn ObjectStore>, Name)>,
    name: String,
    location: ArchiveLocation,
}

impl ObjectStoreTarget {
    /// The ids of the backups of tables in this target.
    pub fn table_backups(&self) -> CallFuture<Vec<String>> {
        let location = self.location.clone();
        self.call("listing", ("tables", false), |store, tables| async move {
            if let ArchiveLocation::Directory(path) = location {
                let all = entries(path.join("tables")).await?.into_iter();
                return Ok(all.filter(|it| it.1.is_dir()).map(|it| it.0).collect());
            }
            let all = store.list_with_delimiter(Some(&tables)).await?;
            let ids = all.common_prefixes.iter().filter_map(Name::filename);
            Ok(ids.map(str::to_owned).collect())
        })
    }

    /// Begins a call about the object `name`. `doing` is for the error. If it `writes`, a missing directory is made.
    fn call<T: Send + 'static, F>(
        &self,
        doing: &str,
        (name, writes): (&str, bool),
        call: impl FnOnce(Arc<dyn ObjectStore>, Name) -> F + Send + 'static,
    ) -> CallFuture<T>
    where
        F: Future<Output = object_store::Result<T>> + Send + 'static,
    {
        let doing = format!("{doing} {}", self.name);
        let late = format!("{doing}: no answer within {CALL_MAX:?}");
        let (s3, location, name) = (self.s3.clone(), self.location.clone(), name.to_owned());
        let call = async move {
            let (store, prefix) = match location {
                ArchiveLocation::Directory(path) => {
                    tokio::task::spawn_blocking(move || directory(&path, writes)).await??
                }
                ArchiveLocation::S3 { .. } => s3.expect("`open` has made it"),
            };
            Ok(call(store, prefix.join(name)).await?)
        };
        let failed = move |error: anyhow::Error| format!("{doing}: {}", with_causes(&error));
        begin(CALL_MAX, || late, async { call.await.map_err(failed) })
    }
}

impl ArchiveStorage for ObjectStoreTarget {
    fn name(&self) -> &str {
        &self.name
    }

    fn create(&self, name: &str, bytes: Bytes) -> CallFuture<bool> {
        let doing = format!("writing object {name} to");
        self.call(&doing, (name, true), |store, name| async move {
            match store
                .put_opts(&name, bytes.into(), PutMode::Create.into())
                .await
            {
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                result => result.map(|_| true),
            }
        })
    }

    fn get(&self, name: &str) -> CallFuture<Option<Bytes>> {
        let doing = format!("reading object {name} of");
        let chunks: CallFuture<Option<Vec<Bytes>>> =
            self.call(&doing, (name, false), |store, name| async move {
                match store.get(&name).await {
                    Err(object_store::Error::NotFound { .. }) => Ok(None),
                    result => result?.into_stream().try_collect().await.map(Some),
                }
            });
        // The caller's thread joins them. mimalloc keeps up to a hundred large buffers that one thread allocates and another frees.
        Box::pin(async { Ok(chunks.await?.map(|all| all.concat().into())) })
    }

    fn list(&self, after: &str) -> CallFuture<Vec<(String, u64)>> {
        let location = self.location.clone();
        self.call("listing", (after, false), |store, after| async move {
            if let ArchiveLocation::Directory(path) = location {
                let all = entries(path).await?.into_iter();
                let later = all.filter(|it| it.1.is_file() && Some(&it.0[..]) > after.filename());
                return Ok(later.map(|(name, it)| (name, it.len())).collect());
            }
            let prefix = Name::from_iter(after.parts().take(after.parts().count() - 1));
            let all: Vec<_> = store
                .list_with_offset(Some(&prefix), &after)
                .try_collect()
                .await?;
            let own = |object: object_store::ObjectMeta| {
                let name = object.location.filename()?.to_owned();
                (prefix.clone().join(&name[..]) == object.location).then_some((name, object.size))
            };
            Ok(all.into_iter().filter_map(own).collect())
        })
    }

    fn delete(&self, name: &str) -> CallFuture<()> {
        let doing = format!("removing object {name} of");
        self.call(&doing, (name, false), |store, name| async move {
            match store.delete(&name).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listing_skips_foreign_names() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("archive");
        let target = ArchiveLocation::Directory(path.clone()).open().unwrap();
        assert_eq!(target.list("0").await, Ok(Vec::new()));
        std::fs::create_dir_all(path.join("tables/017-d2c3")).unwrap();
        std::os::unix::fs::symlink(".", path.join("latest")).unwrap();
        for name in ["01", "02", "03#1", "Icon\r"] {
            std::fs::write(path.join(name), "x").unwrap();
        }
        assert_eq!(target.list("01").await, Ok(vec![("02".to_owned(), 1)]));
        assert_eq!(target.table_backups().await.unwrap(), ["017-d2c3"]);
    }

    #[test]
    fn locations_as_they_are_typed() {
        for (typed, shown) in [
            ("/backups/kv", "/backups/kv"),
            ("/backups//kv/./", "/backups/kv"),
            ("file:///backups/kv", "/backups/kv"),
            ("s3://bucket", "s3://bucket/"),
            (
                "s3://bucket/a/b/?endpoint=http://s3.example.com:9000&region=eu",
                "s3://bucket/a/b",
            ),
        ] {
            assert_eq!(typed.parse::<ArchiveLocation>().unwrap().to_string(), shown);
        }
        for typed in [
            "",
            "s3://",
            "gs://bucket",
            "s3://key:secret@bucket",
            "s3://bucket?secret=x",
            "s3://bucket/a//b",
        ] {
            let error = typed.parse::<ArchiveLocation>().unwrap_err();
            assert!(error.contains("expected a directory"), "{typed}: {error}");
        }
    }
}
