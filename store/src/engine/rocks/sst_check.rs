//! Checks the table files of a database before a store starts on it.
//!
//! Invariant tables-are-present: a store starts only if each table file of the MANIFEST is there, with its size. RocksDB opens only a few
//! files at the start. The first read of another one would end the process, at each start again, and no file can be mended without opening it.

use super::OpenError;
use rocksdb::DB;
use std::path::Path;
use std::{fs, io};

/// Fails if a table file of `db` is missing, or has another size than it was written with. `dir` is the engine's directory.
pub(super) fn check_sizes(dir: &Path, db: &DB) -> Result<(), OpenError> {
    for table in db.live_files().map_err(|it| OpenError::rocks(dir, &it))? {
        let path = db.path().join(table.name.trim_start_matches('/'));
        let fault = match fs::metadata(&path) {
            Ok(file) if file.len() == table.size as u64 => continue,
            Ok(file) => format!("has {} bytes instead of {}", file.len(), table.size),
            Err(error) if error.kind() == io::ErrorKind::NotFound => "is missing".into(),
            Err(error) => return Err(OpenError::io(dir, error)),
        };
        return Err(OpenError::Damaged {
            path: dir.into(),
            message: format!("{} {fault}", path.display()),
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::file_shrinker::files_by_age;
    use super::super::read_local_records;
    use super::*;

    #[test]
    fn each_of_many_tables_is_missed_when_it_is_gone_or_short() {
        let dir = tempfile::tempdir().expect("a directory");
        let (data, mut options) = (dir.path().join("db"), rocksdb::Options::default());
        options.create_if_missing(true);
        options.set_disable_auto_compactions(true);
        let db = DB::open(&options, &data).expect("it opens");
        for n in 0..24_u8 {
            db.put([0x20, n], "value").expect("there is room");
            db.flush().expect("there is room");
            // In the last level, a scan of the local records opens no other file.
            db.compact_range(Some([0x20, n]), Some([0x20, n]));
        }
        drop(db);
        let tables = files_by_age(&data, &["sst"]).expect("the files");
        assert_eq!(tables.len(), 24);
        for table in tables {
            let whole = fs::read(&table).expect("the file");
            let name = table.file_name().expect("a name").to_string_lossy();
            let is_refused = || {
                let error = read_local_records(dir.path()).err();
                matches!(error, Some(OpenError::Damaged { message, .. }) if message.contains(&*name))
            };
            fs::remove_file(&table).expect("the file");
            assert!(is_refused(), "{name} is missing");
            fs::write(&table, &whole[..whole.len() - 1]).expect("the file");
            assert!(is_refused(), "{name} is short");
            fs::write(&table, &whole).expect("the file");
            assert!(read_local_records(dir.path()).is_ok());
        }
    }
}
