//! Prepares the link against a RocksDB that is already compiled, if `ROCKSDB_LIB_DIR` names one.
//!
//! The bindings are made from the headers inside `librocksdb-sys`. An older library, or one of another major
//! version, might link and then misread its arguments, so the build refuses it. Cargo gives a link argument only to the package that asks for it. So
//! each package whose programs contain RocksDB names this file as its build script.

#![allow(clippy::disallowed_methods, reason = "a build script reads files")]

use std::path::{Path, PathBuf};
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    println!("cargo::rerun-if-env-changed=ROCKSDB_STATIC");
    let Some(directory) = env::var_os("ROCKSDB_LIB_DIR").map(PathBuf::from) else {
        return;
    };
    let is_static = env::var_os("ROCKSDB_STATIC").is_some();
    let name = if is_static {
        "librocksdb.a"
    } else {
        "librocksdb.so"
    };
    if let Err(why) = check_version(&directory.join(name), &crate_version()) {
        println!("cargo::error={why}. Unset ROCKSDB_LIB_DIR, and ./x provides the right one");
    }
    if !is_static {
        // The directory may also hold the C++ library that this RocksDB was compiled with.
        println!("cargo::rustc-link-arg=-Wl,-rpath,{}", directory.display());
    }
}

/// Checks that `library` is a link to a file such as `librocksdb.so.11.8.1`, of `version` or a later one with the same major number.
fn check_version(library: &Path, version: &str) -> Result<(), String> {
    let file = fs::canonicalize(library).map_err(|e| format!("{}: {e}", library.display()))?;
    println!("cargo::rerun-if-changed={}", library.display());
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let numbers = |text: &str| -> Vec<u32> { text.split('.').flat_map(str::parse).collect() };
    let (found, needed) = (numbers(&name), numbers(version));
    if found.first() == needed.first() && found >= needed {
        return Ok(());
    }
    Err(format!(
        "{} is not RocksDB {version}, the version of the crate librocksdb-sys, or a later {}.x",
        file.display(),
        needed[0]
    ))
}

/// The version of RocksDB inside `librocksdb-sys`: 11.8.1 if Cargo.lock says `0.19.0+11.8.1`.
fn crate_version() -> String {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").expect("Cargo sets it"));
    let mut locks = package.ancestors().map(|dir| dir.join("Cargo.lock"));
    let lock = locks.find(|path| path.is_file()).expect("a Cargo.lock");
    println!("cargo::rerun-if-changed={}", lock.display());
    let text = fs::read_to_string(&lock).expect("a readable Cargo.lock");
    let mut lines = text
        .lines()
        .skip_while(|line| *line != r#"name = "librocksdb-sys""#);
    let version = lines.nth(1).and_then(|line| line.split_once('+'));
    let (_, version) = version.expect("librocksdb-sys in Cargo.lock");
    version.trim_end_matches('"').to_owned()
}
