//! Imports and exports, with real servers of Redis and Valkey. The scripts in tests/transfer start their own nodes.

use crate::interfaces::security::check;
use rangekv_testing::skip;
use std::path::Path;

/// Whether `./x` has installed the servers that `tests/transfer/servers.py` names.
fn has_servers() -> bool {
    let build = std::env::var_os("CARGO_TARGET_DIR").unwrap_or("target".into());
    let folders = ["redis", "redis-6.2", "redis-7.4", "valkey-9"];
    folders
        .iter()
        .all(|folder| Path::new(&build).join(folder).join("installed").exists())
}

macro_rules! with_servers {
    ($($name:ident: $script:literal,)*) => {$(
        #[test]
        fn $name() {
            if !has_servers() {
                skip!("needs Redis and Valkey from conda-forge");
            }
            check($script);
        }
    )*};
}

with_servers! {
    each_version_is_followed_under_random_commands_and_loads_its_export: "../transfer/versions.py",
    all_kinds_of_sources_are_imported_or_stop_with_a_reason: "../transfer/sources.py",
    the_guides_move_a_job_queue_and_a_table: "../transfer/guides.py",
}

#[test]
fn tables_are_followed_imported_and_exported() {
    check("../transfer/tables.py");
}
