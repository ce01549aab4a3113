//! A store's data directory: who it belongs to, and that it has one user.
//!
//! The running process holds the file LOCK (flock). IDENTITY has the cluster, the store, its name and incarnation, and the cluster's
//! version, as last heard. Without it the directory is empty, and may be initialised. `STORE_FILES` lists the other files of a store.
//! REPLACEMENT exists while a store is [replaced](super::replacement), whose files then go to `damaged-ID/`.
//!
//! Invariants:
//! - IDENTITY is there before `log/` and `state/` have content, and whose it is never changes. A
//!   directory with content but without identity is refused: it can't be known whose votes it holds. So is one that has lost its content.
//! - The format number of IDENTITY is the cluster version for which the directory is *sealed*
//!   (`pd/src/version.rs`): it is the first that any program looks at, and older ones refuse a number
//!   that they don't know. It never goes back, and the cluster's version is never above it.
//! - A directory that has not recorded [`ClusterVersion::OLDEST`] or a later version is refused, even if it
//!   is sealed for one: its cluster may not have reached that version. The refusal precedes every write to the directory.

use super::atomic_file::{self, DurableFileError};
use crate::identity::Identity;
use crate::world::DataDirFiles;
use rangekv_model::eval::View;
use rangekv_pd::state::StoreRole;
use rangekv_proto::hex::{hex, unhex};
use rangekv_proto::{ClusterVersion, RangeDescriptor};
use rangekv_store::meta;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Format of the directory's small files but IDENTITY: that which this version writes, and the newest that
/// it reads.
pub const FORMAT: u32 = 1;

/// All that belongs to one store, besides its IDENTITY. The data directory may also hold an administrator's files.
pub(super) const STORE_FILES: &[&str] = &[
    STATE,
    LOG,
    "log.synced", // how much of the log is durable
    SEARCH,
    "INITIAL",     // ranges to create on the first start; removed when they are durable
    "BOOTSTRAP",   // on the bootstrapping store: which member was initialised in which incarnation
    "RECOVERED",   // the last plan of `ctl recover` that was applied
    "CREDENTIALS", // the copy of the cluster metadata
    "STORES",      // addresses of the cluster's stores, as last heard
    "STORES.copy", // stands in if STORES is damaged
    "RUNS",        // the latest processes of this directory (one-living-run)
    "HEALTH",      // the copy of the history of health
    "WITNESS",     // the marks of the other stores
    "SHUT_OUT",    // why the other stores have refused this directory
    "FOUNDED",     // where and when the store may have founded its cluster (lone-founder-yields)
    "OPENED",      // the log and the state have had content, so the store may have voted
    "INCARNATION", // drawn when the directory was made, before anyone hears of it
];
pub(super) const LOG: &str = "log";
pub(super) const STATE: &str = "state";
const SEARCH: &str = "search";

/// Why a data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process runs on it.
    #[error(
        "{0} is in use by another rangekv process: stop that one first, or give this one its own --data-dir"
    )]
    InUse(PathBuf),
    /// Data without an identity.
    #[error(
        "{0} holds data but no IDENTITY file, so it is unknown whose votes it remembers: restore the file, or remove the whole directory and replace the store"
    )]
    NoIdentity(PathBuf),
    /// An identity without its data.
    #[error(
        "{0} has lost its state/, or its disk is not mounted, so this store has forgotten what it acknowledged"
    )]
    NoData(PathBuf),
    /// Initialised for someone else.
    #[error(
        "{path} belongs to store {found:?}, but this process was started as {asked:?}: check --data-dir and the node's name"
    )]
    OtherName {
        path: PathBuf,
        found: String,
        asked: String,
    },
    /// Initialised for another role.
    #[error("{path} belongs to {found}, a {}: start it with `{}`, or give this process another directory", .role.name(), .role.command())]
    OtherRole {
        path: PathBuf,
        found: String,
        role: StoreRole,
    },
    /// Sealed for a later version of the cluster.
    #[error(
        "{path} is closed to programs that don't support cluster version {sealed}, and this one supports versions up to {supports}; the directory is unchanged. Start it with the program that last ran on it"
    )]
    Sealed {
        path: PathBuf,
        sealed: ClusterVersion,
        supports: ClusterVersion,
    },
    /// Its store has not heard of a cluster version that this program supports.
    #[error(
        "{path} has cluster version {found}, and this program needs version {} or later; the directory is unchanged. Finalize the upgrade under release 0.2.0 first: start the node with that release, run `rangekv ctl upgrade finalize`, and wait until this node's metric rangekv_cluster_version is 13",
        ClusterVersion::OLDEST
    )]
    TooOld {
        path: PathBuf,
        /// The cluster's version, as the directory last heard it.
        found: ClusterVersion,
    },
    /// One of its small files.
    #[error(transparent)]
    File(#[from] DurableFileError),
}

/// An opened, locked data directory.
pub struct DataDir {
    pub files: Arc<dyn DataDirFiles>,
    /// The newest cluster version that this program supports.
    pub supports: ClusterVersion,
    identity: Option<Identity>,
    versions: DataDirVersions,
    incarnation: u64,
}

/// The cluster versions that the directory records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DataDirVersions {
    /// The cluster's, as last heard; never above
    pub cluster: ClusterVersion,
    /// that which a program must support to open the directory.
    pub sealed: ClusterVersion,
}

/// The contents of the file IDENTITY.
#[derive(Serialize, Deserialize)]
struct IdentityFile {
    #[serde(flatten)]
    identity: Identity,
    /// Programs of version 1 left it out.
    #[serde(default)]
    cluster_version: u32,
}

#[derive(Serialize, Deserialize)]
struct InitialRange {
    /// Protobuf, in hex.
    descriptor: String,
}

impl DataDir {
    /// Reads the directory, for a program that `supports` this cluster version. A new one gets its incarnation from `random`.
    pub fn read(
        files: Arc<dyn DataDirFiles>,
        supports: ClusterVersion,
        random: u64,
    ) -> Result<Self, DataDirError> {
        let (identity, versions) = read_owner(&*files, supports)?.unzip();
        let incarnation = match &identity {
            Some(identity) => identity.incarnation,
            None => draw_incarnation(&*files, random)?,
        };
        Ok(DataDir {
            files,
            supports,
            identity,
            versions: versions.unwrap_or_default(),
            incarnation,
        })
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        self.files.path()
    }

    /// The raft log's directory.
    pub fn log(&self) -> PathBuf {
        self.path().join(LOG)
    }

    /// The state engine's directory.
    pub fn state(&self) -> PathBuf {
        self.path().join(STATE)
    }

    /// The directory for the files of search indexes. Nothing in it is needed after a restart.
    pub fn search(&self) -> PathBuf {
        self.path().join(SEARCH)
    }

    /// Who it belongs to; `None` = nobody yet.
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    /// The number that tells this directory from any that had or will have its place.
    pub fn incarnation(&self) -> u64 {
        self.incarnation
    }

    /// Checks that the directory's owner has the name that the administrator gave this process.
    pub fn check_name(&self, asked: &str) -> Result<(), DataDirError> {
        match &self.identity {
            Some(identity) if identity.name != asked => Err(DataDirError::OtherName {
                path: self.path().into(),
                found: identity.name.clone(),
                asked: asked.into(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks that the directory's owner is what this process was started as.
    pub fn check_role(&self, asked: StoreRole) -> Result<(), DataDirError> {
        match &self.identity {
            Some(identity) if identity.role() != asked => Err(DataDirError::OtherRole {
                path: self.path().into(),
                found: identity.name.clone(),
                role: identity.role(),
            }),
            _ => Ok(()),
        }
    }

    /// What it says of the cluster's version.
    pub fn versions(&self) -> DataDirVersions {
        self.versions
    }

    /// Keeps what was heard of the cluster's version, as far as it is new, and seals the directory for
    /// `sealed`, and for the cluster's version in any case. Returns whether anything was new.
    pub fn learn_versions(&mut self, heard: DataDirVersions) -> Result<bool, DataDirError> {
        let cluster = heard.cluster.max(self.versions.cluster);
        let sealed = heard.sealed.max(self.versions.sealed).max(cluster);
        let versions = DataDirVersions { cluster, sealed };
        let Some(identity) = self.identity.as_ref().filter(|_| versions != self.versions) else {
            return Ok(false);
        };
        write_owner(&*self.files, identity, versions)?;
        self.versions = versions;
        Ok(true)
    }

    /// Gives the empty directory its identity in a cluster of `version`. `ranges` are what the store
    /// holds from the beginning; [`initial_ranges`](Self::initial_ranges) returns them until
    /// [`forget_initial_ranges`](Self::forget_initial_ranges).
    pub fn initialise(
        &mut self,
        identity: Identity,
        version: ClusterVersion,
        ranges: &[RangeDescriptor],
    ) -> Result<(), DataDirError> {
        assert!(
            self.identity.is_none(),
            "{:?} already has an identity",
            self.path()
        );
        assert!(identity.cluster != 0 && identity.store != 0, "{identity:?}");
        let hex = |d: &RangeDescriptor| InitialRange {
            descriptor: hex(&d.encode()),
        };
        let initial: Vec<InitialRange> = ranges.iter().map(hex).collect();
        // Before the identity: a directory with an identity misses nothing.
        if !initial.is_empty() {
            atomic_file::write(&*self.files, "initial", FORMAT, &initial)?;
        }
        let versions = DataDirVersions {
            cluster: version,
            sealed: version,
        };
        write_owner(&*self.files, &identity, versions)?;
        self.versions = versions;
        self.identity = Some(identity);
        Ok(())
    }

    /// Fails if `state` is new, though this store has had one. To be called before a worker opens it.
    pub fn check_state(&self, state: &dyn View) -> Result<(), DataDirError> {
        if self.was_opened()? && state.get(&meta::log_key()).is_none() {
            return Err(DataDirError::NoData(self.path().into()));
        }
        Ok(())
    }

    /// A worker has opened the data, and has not voted yet.
    pub fn note_opened(&self) -> Result<(), DataDirError> {
        if !self.was_opened()? {
            atomic_file::write(&*self.files, "opened", FORMAT, &true)?;
        }
        Ok(())
    }

    fn was_opened(&self) -> Result<bool, DurableFileError> {
        match atomic_file::read(&*self.files, "opened", FORMAT) {
            // It is only ever written with this value.
            Err(DurableFileError::Damaged { .. }) => Ok(true),
            read => Ok(read? == Some(true)),
        }
    }

    /// Ranges to create, if they are not known to be durable yet.
    pub fn initial_ranges(&self) -> Result<Vec<RangeDescriptor>, DataDirError> {
        let path = self.path().join("INITIAL");
        let initial: Vec<InitialRange> =
            atomic_file::read(&*self.files, "initial", FORMAT)?.unwrap_or_default();
        let decode = |range: InitialRange| {
            let damaged = |why: String| DurableFileError::Damaged {
                path: path.clone(),
                why,
            };
            let bytes = unhex(&range.descriptor).ok_or_else(|| damaged("not hex".into()))?;
            RangeDescriptor::decode(&bytes).map_err(|e| damaged(e.to_string()))
        };
        Ok(initial.into_iter().map(decode).collect::<Result<_, _>>()?)
    }

    /// The initial ranges are durable in `log/` and `state/`.
    pub fn forget_initial_ranges(&self) -> Result<(), DataDirError> {
        Ok(atomic_file::remove(&*self.files, "initial")?)
    }
}

pub(super) fn read_owner(
    files: &dyn DataDirFiles,
    supports: ClusterVersion,
) -> Result<Option<(Identity, DataDirVersions)>, DataDirError> {
    let path = files.path();
    let read = atomic_file::read_named(files, "IDENTITY", "identity", supports.0);
    let owner = read.map_err(|error| match error {
        DurableFileError::Newer { found, .. } => DataDirError::Sealed {
            path: path.to_path_buf(),
            sealed: ClusterVersion(found),
            supports,
        },
        other => other.into(),
    })?;
    let Some((format, owner)): Option<(u32, IdentityFile)> = owner else {
        return Ok(None);
    };
    let cluster = ClusterVersion(owner.cluster_version);
    let sealed = ClusterVersion(format);
    if cluster < ClusterVersion::OLDEST {
        return Err(DataDirError::TooOld {
            path: path.to_path_buf(),
            found: cluster.max(ClusterVersion(1)),
        });
    }
    Ok(Some((owner.identity, DataDirVersions { cluster, sealed })))
}

fn write_owner(
    files: &dyn DataDirFiles,
    identity: &Identity,
    versions: DataDirVersions,
) -> Result<(), DurableFileError> {
    let owner = IdentityFile {
        identity: identity.clone(),
        cluster_version: versions.cluster.0,
    };
    atomic_file::write(files, "identity", versions.sealed.0, &owner)
}

/// The number kept in INCARNATION, drawn now if there is none. Kept, so that an empty store may be
/// restarted while it waits: only another directory has another number.
fn draw_incarnation(files: &dyn DataDirFiles, random: u64) -> Result<u64, DurableFileError> {
    if let Some(kept) = atomic_file::read(files, "incarnation", FORMAT)? {
        return Ok(kept);
    }
    let drawn = random.max(1);
    atomic_file::write(files, "incarnation", FORMAT, &drawn)?;
    Ok(drawn)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use rangekv_proto::{Epoch, RangeId};
    use std::fs;

    fn identity(incarnation: u64) -> Identity {
        Identity {
            cluster: 7,
            store: 2,
            name: "n2".into(),
            incarnation,
            placement: false,
        }
    }

    fn range() -> RangeDescriptor {
        RangeDescriptor {
            id: RangeId(2),
            start: Bytes::from_static(b"\xff\x00"),
            end: Bytes::new(),
            epoch: Epoch {
                conf_version: 1,
                version: 1,
            },
            replicas: vec![],
        }
    }

    #[test]
    fn keeps_its_identity_and_initial_ranges_until_forgotten() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("data");
        let dir = DataDir::open(&path).unwrap();
        assert!(dir.identity().is_none());
        let incarnation = dir.incarnation();
        drop(dir);
        let mut dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.incarnation(), incarnation, "a restart changes nothing");
        let identity = identity(incarnation);
        dir.initialise(identity.clone(), ClusterVersion::CURRENT, &[range()])
            .unwrap();
        drop(dir);
        let dir = DataDir::open(&path).unwrap();
        assert_eq!(dir.identity(), Some(&identity));
        assert_eq!(dir.incarnation(), incarnation);
        let wiped = DataDir::open(&root.path().join("wiped")).unwrap();
        assert_ne!(wiped.incarnation(), incarnation);
        assert_eq!(dir.initial_ranges().unwrap(), [range()]);
        dir.forget_initial_ranges().unwrap();
        assert!(dir.initial_ranges().unwrap().is_empty());
    }

    #[test]
    fn this_program_opens_the_directory_until_it_is_sealed_for_a_later_version() {
        let root = tempfile::tempdir().unwrap();
        let current = ClusterVersion::CURRENT;
        let later = ClusterVersion(current.0 + 1);
        let versions = |cluster, sealed| DataDirVersions { cluster, sealed };
        let mut dir = DataDir::open(root.path()).unwrap();
        dir.initialise(identity(dir.incarnation()), current, &[])
            .unwrap();
        assert!(
            !dir.learn_versions(versions(current, current)).unwrap(),
            "nothing is new"
        );
        drop(dir);

        // From here on, `dir` stands for a newer program.
        let mut dir = DataDir::open(root.path()).unwrap();
        assert_eq!(dir.versions(), versions(current, current));
        assert!(dir.learn_versions(versions(current, later)).unwrap());
        let refusal = read_owner(&*dir.files, current).unwrap_err();
        assert!(matches!(refusal, DataDirError::Sealed { .. }), "{refusal}");
        // Neither version goes back.
        assert!(dir.learn_versions(versions(later, current)).unwrap());
        assert!(!dir.learn_versions(versions(current, current)).unwrap());
        let read =
            atomic_file::read_named::<IdentityFile>(&*dir.files, "IDENTITY", "identity", later.0);
        let (sealed, owner) = read.unwrap().unwrap();
        assert_eq!((sealed, owner.cluster_version), (later.0, later.0));
    }

    #[test]
    fn a_directory_below_the_oldest_version_is_refused_unchanged_with_the_remedy() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("IDENTITY");
        // A development build, release 0.1.0, a finalization that has just begun, and one whose databases migrate. The last one
        // also stands for a store that was down when the others heard of version 13.
        for (cluster_version, sealed, found) in [(0, 1, 1), (8, 8, 8), (8, 13, 8), (12, 13, 12)] {
            let owner = IdentityFile {
                identity: identity(5),
                cluster_version,
            };
            let files = DataDir::open(root.path()).unwrap().files;
            atomic_file::write(&*files, "identity", sealed, &owner).unwrap();
            atomic_file::remove(&*files, "incarnation").unwrap();
            drop(files);
            let before = fs::read(&path).unwrap();
            let refusal = DataDir::open(root.path()).err().unwrap().to_string();
            for said in [
                &format!("has cluster version {found}, and this program needs version 13"),
                "Finalize the upgrade under release 0.2.0 first",
            ] {
                assert!(refusal.contains(said), "{refusal}");
            }
            assert_eq!(fs::read(&path).unwrap(), before);
            let files = fs::read_dir(root.path()).unwrap().count();
            assert_eq!(files, 2, "IDENTITY and LOCK");
            fs::remove_file(&path).unwrap();
        }
    }

    #[test]
    fn a_directory_of_a_later_version_names_both_numbers_and_the_remedy() {
        let root = tempfile::tempdir().unwrap();
        let mut dir = DataDir::open(root.path()).unwrap();
        let later = ClusterVersion(ClusterVersion::CURRENT.0 + 1);
        let mine = identity(dir.incarnation());
        dir.initialise(mine, later, &[]).unwrap();
        drop(dir);
        let refusal = DataDir::open(root.path()).err().unwrap().to_string();
        let said = format!(
            "is closed to programs that don't support cluster version {later}, and this one supports \
             versions up to {}; the directory is unchanged. Start it with the program that last ran on it",
            ClusterVersion::CURRENT
        );
        assert!(refusal.ends_with(&said), "{refusal}");
    }

    #[test]
    fn has_one_user_at_a_time() {
        let root = tempfile::tempdir().unwrap();
        let first = DataDir::open(root.path()).unwrap();
        let error = DataDir::open(root.path()).err().unwrap();
        assert!(
            error
                .to_string()
                .contains("in use by another rangekv process"),
            "{error}"
        );
        drop(first);
        DataDir::open(root.path()).unwrap();
    }

    #[test]
    fn refuses_data_without_an_identity_and_other_names() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("log")).unwrap();
        let mut dir = DataDir::open(root.path()).unwrap();
        dir.initialise(identity(dir.incarnation()), ClusterVersion::CURRENT, &[])
            .unwrap();
        dir.check_name("n2").unwrap();
        assert!(
            dir.check_name("n3")
                .unwrap_err()
                .to_string()
                .contains("belongs to store \"n2\"")
        );
        dir.check_role(StoreRole::Store).unwrap();
        assert!(
            dir.check_role(StoreRole::Placement)
                .unwrap_err()
                .to_string()
                .contains("belongs to n2, a store: start it with `rangekv start`")
        );
        drop(dir);
        fs::write(root.path().join("log/1"), "x").unwrap();
        fs::remove_file(root.path().join("IDENTITY")).unwrap();
        let error = DataDir::open(root.path()).err().unwrap();
        assert!(matches!(error, DataDirError::NoIdentity(_)), "{error}");
    }

    #[test]
    fn says_what_to_do_about_an_unwritable_directory() {
        let error = DataDir::open(Path::new("/proc/rangekv-data"))
            .err()
            .unwrap();
        assert!(error.to_string().contains("/proc/rangekv-data"), "{error}");
    }
}
