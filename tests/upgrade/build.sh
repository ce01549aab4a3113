#!/usr/bin/env bash
# Builds the last release of releases/commits.txt from its commit, and prints the path of the program: build.sh
#
# The program is kept in the build directory, so it is built once. It needs the repository's history, and the variables
# that ./x sets for tests: CARGO_TARGET_DIR and ROCKSDB_LIB_DIR.
#
# The release keeps its own Cargo.lock and features, because they decide what it writes. Features that have changed since
# reach nearly all dependencies, so today's compiled ones are of no use. Nothing is optimised instead, which is the quickest.
#
# RANGEKV_OLD_BINARY names another old program by its absolute path. Then nothing is built.
set -euo pipefail
if [ -n "${RANGEKV_OLD_BINARY:-}" ]; then
    realpath --canonicalize-existing "$RANGEKV_OLD_BINARY"
    exit
fi
repository=$(cd "$(dirname "$0")/../.." && pwd)
read -r version commit < <(tail -n 1 "$repository/tests/upgrade/releases/commits.txt")
kept=${CARGO_TARGET_DIR:-$repository/target}/releases/$version-$commit

die() { echo "build.sh: $*" >&2; exit 1; }
rocksdb_of() { sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p}' "$1/Cargo.lock"; }

build() {
    git -C "$repository" cat-file -e "$commit^{commit}" || die "release $version is commit $commit: run git fetch --unshallow"
    mkdir -p "$kept/source"
    git -C "$repository" archive "$commit" | tar --extract --directory "$kept/source"
    # A release may accept only its own version of RocksDB, and the system's library may be newer.
    local library
    library=$(realpath --canonicalize-missing "${ROCKSDB_LIB_DIR:-}/librocksdb.$([ -n "${ROCKSDB_STATIC:-}" ] && echo a || echo so)")
    if [[ $library != *".$(rocksdb_of "$kept/source")" ]]; then
        echo "build.sh: release $version has another RocksDB, which is now compiled, too" >&2
        unset ROCKSDB_LIB_DIR ROCKSDB_STATIC
    fi
    unset RUSTC_WORKSPACE_WRAPPER
    (cd "$kept/source" && CARGO_TARGET_DIR=$kept/build cargo build --locked --package rangekv --bin rangekv --profile quick \
        --config 'profile.quick.inherits = "release"' --config 'profile.quick.opt-level = 0' \
        --config 'profile.quick.debug = false' --config 'profile.quick.incremental = false') >&2
    mv "$kept/build/quick/rangekv" "$kept/rangekv"
    rm -rf "$kept/source" "$kept/build"
}

mkdir -p "$kept"
exec 9> "$kept/lock"
flock 9
# A kept program no longer starts when its RocksDB library is gone.
"$kept/rangekv" --version > /dev/null 2>&1 || build
echo "$kept/rangekv"
