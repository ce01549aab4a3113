//! Small files that are either whole or absent: identity, bootstrap records, addresses.
//!
//! A file is one line naming its format, one line of JSON, and one line with the CRC32 of
//! what stands before: readable with `cat`, and a damaged one is never believed.
//! Its name is its `kind` in capitals.

use crate::world::DataDirFiles;
use serde::{Serialize, de::DeserializeOwned};
use std::io;
use std::path::{Path, PathBuf};

/// Why a small file can't be read or written.
#[derive(Debug, thiserror::Error)]
pub enum DurableFileError {
    /// Written by a newer version.
    #[error(
        "{path} has format {found}, but this version of rangekv reads formats up to {known}: start it with the version that wrote it, or a newer one"
    )]
    Newer {
        path: PathBuf,
        found: u32,
        known: u32,
    },
    /// Not what was written.
    #[error(
        "{path} is damaged ({why}); restore it from a copy, or remove the whole data directory and replace the store (`rangekv ctl store remove`, then start it again with --join)"
    )]
    Damaged { path: PathBuf, why: String },
    /// The disk has no space.
    #[error("the disk of {path} is full: free some space and start again")]
    Full { path: PathBuf },
    /// No permission, or a read-only file system.
    #[error("{path} can't be written by uid {} ({source}): check the owner and the mount of the data directory; in a container, the user that it runs as must own the volume", rustix::process::geteuid().as_raw())]
    Unwritable { path: PathBuf, source: io::Error },
    /// Anything else.
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
}

impl DurableFileError {
    /// Sorts a system error by what the administrator has to do.
    pub fn from_io(path: &Path, source: io::Error) -> Self {
        let path = path.to_path_buf();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { path },
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                Self::Unwritable { path, source }
            }
            _ => Self::Io { path, source },
        }
    }
}

/// Writes `value`, durably and as a whole.
pub fn write(
    files: &dyn DataDirFiles,
    kind: &str,
    format: u32,
    value: &impl Serialize,
) -> Result<(), DurableFileError> {
    let json = serde_json::to_string(value).expect("our own types serialise");
    let body = format!("rangekv {kind} {format}\n{json}\n");
    let text = format!("{body}crc32 {:08x}\n", crc32fast::hash(body.as_bytes()));
    files
        .write(&kind.to_uppercase(), text.as_bytes())
        .map_err(|e| DurableFileError::from_io(&path(files, kind), e))
}

/// Reads what [`write()`] wrote; `None` if there is no file.
pub fn read<T: DeserializeOwned>(
    files: &dyn DataDirFiles,
    kind: &str,
    known: u32,
) -> Result<Option<T>, DurableFileError> {
    let read = read_named(files, &kind.to_uppercase(), kind, known)?;
    Ok(read.map(|(_, value)| value))
}

/// As [`read`], for a file whose loss is harmless. A damaged one counts as absent.
pub fn read_expendable<T: DeserializeOwned>(
    files: &dyn DataDirFiles,
    kind: &str,
    known: u32,
) -> Result<Option<T>, DurableFileError> {
    match read(files, kind, known) {
        Err(DurableFileError::Damaged { path, why }) => {
            tracing::warn!(path = %path.display(), why, "a damaged file is ignored");
            Ok(None)
        }
        read => read,
    }
}

/// As [`read`], for a file that the directory keeps twice. The copy stands in if the file is damaged or absent.
pub fn read_or_copy<T: DeserializeOwned>(
    files: &dyn DataDirFiles,
    kind: &str,
    known: u32,
) -> Result<Option<T>, DurableFileError> {
    let first = read(files, kind, known);
    if !matches!(first, Ok(None) | Err(DurableFileError::Damaged { .. })) {
        return first;
    }
    let name = copy_name(&kind.to_uppercase());
    let Some((_, value)) = read_named(files, &name, kind, known)? else {
        return first;
    };
    tracing::warn!(path = %path(files, kind).display(), "a file is damaged or missing; its copy is used");
    Ok(Some(value))
}

/// The name of the copy of the file `name`.
pub(super) fn copy_name(name: &str) -> String {
    format!("{name}.copy")
}

/// As [`read`], for the file `name`, with the format in which it was written.
pub(super) fn read_named<T: DeserializeOwned>(
    files: &dyn DataDirFiles,
    name: &str,
    kind: &str,
    known: u32,
) -> Result<Option<(u32, T)>, DurableFileError> {
    let path = &files.path().join(name);
    let read = files.read(name);
    let Some(text) = read.map_err(|e| DurableFileError::from_io(path, e))? else {
        return Ok(None);
    };
    let damaged = |why: &str| DurableFileError::Damaged {
        path: path.to_path_buf(),
        why: why.into(),
    };
    let text = String::from_utf8(text).map_err(|_| damaged("not text"))?;
    let end = text.rfind("crc32 ").ok_or_else(|| damaged("no checksum"))?;
    let (body, sum) = text.split_at(end);
    let sum = sum.trim_end().strip_prefix("crc32 ");
    let sum = sum.and_then(|s| u32::from_str_radix(s, 16).ok());
    if sum != Some(crc32fast::hash(body.as_bytes())) {
        return Err(damaged("its checksum does not match"));
    }
    let (head, json) = body
        .split_once('\n')
        .ok_or_else(|| damaged("no first line"))?;
    let found = match head.split(' ').collect::<Vec<_>>()[..] {
        ["rangekv", k, format] if k == kind => format
            .parse::<u32>()
            .map_err(|_| damaged("no format number"))?,
        _ => return Err(damaged(&format!("not a {kind} file"))),
    };
    if found > known {
        let path = path.clone();
        return Err(DurableFileError::Newer { path, found, known });
    }
    serde_json::from_str(json)
        .map(|value| Some((found, value)))
        .map_err(|e| damaged(&e.to_string()))
}

/// Removes a file durably. It is no error if there is none.
pub fn remove(files: &dyn DataDirFiles, kind: &str) -> Result<(), DurableFileError> {
    files
        .remove(&kind.to_uppercase())
        .map_err(|e| DurableFileError::from_io(&path(files, kind), e))
}

/// The path of a file, for messages.
pub fn path(files: &dyn DataDirFiles, kind: &str) -> PathBuf {
    files.path().join(kind.to_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::DataDir;
    use std::fs;

    fn file() -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("THING");
        (dir, path)
    }

    #[test]
    fn reads_what_was_written_last() {
        let (dir, path) = file();
        let files = &*DataDir::open(dir.path()).unwrap().files;
        assert_eq!(read::<u64>(files, "thing", 1).unwrap(), None);
        write(files, "thing", 1, &41u64).unwrap();
        write(files, "thing", 1, &42u64).unwrap();
        assert_eq!(read::<u64>(files, "thing", 1).unwrap(), Some(42));
        remove(files, "thing").unwrap();
        remove(files, "thing").unwrap();
        assert!(!path.exists());
        assert_eq!(read::<u64>(files, "thing", 1).unwrap(), None);
    }

    #[test]
    fn believes_no_damaged_file() {
        let (dir, path) = file();
        let files = &*DataDir::open(dir.path()).unwrap().files;
        write(files, "thing", 1, &vec!["alpha", "beta"]).unwrap();
        let whole = fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1;
            fs::write(&path, &bytes).unwrap();
            // The end of the last line carries no meaning.
            if at + 1 < whole.len() {
                let error = read::<Vec<String>>(files, "thing", 1).unwrap_err();
                assert!(
                    matches!(error, DurableFileError::Damaged { .. }),
                    "byte {at}: {error}"
                );
            }
        }
        for length in 0..whole.len() - 1 {
            fs::write(&path, &whole[..length]).unwrap();
            assert!(
                read::<Vec<String>>(files, "thing", 1).is_err(),
                "cut to {length}"
            );
        }
    }

    #[test]
    fn refuses_newer_formats_and_other_kinds() {
        let (dir, path) = file();
        let files = &*DataDir::open(dir.path()).unwrap().files;
        write(files, "thing", 3, &1u64).unwrap();
        let error = read::<u64>(files, "thing", 2).unwrap_err();
        assert!(
            matches!(
                error,
                DurableFileError::Newer {
                    found: 3,
                    known: 2,
                    ..
                }
            ),
            "{error}"
        );
        assert!(error.to_string().contains("start it with the version"));
        fs::rename(&path, dir.path().join("OTHER")).unwrap();
        assert!(
            read::<u64>(files, "other", 3)
                .unwrap_err()
                .to_string()
                .contains("not a other file")
        );
    }
}
