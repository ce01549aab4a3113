//! Commands of Redis 8 and Valkey 9 that RangeKV leaves out on purpose, each with the reason that its error gives.
//!
//! They have no row in the table of commands, and their errors begin as those of unknown commands do. Libraries look for a
//! feature in both ways, and must not find it. `docs/reference/limits.md` has the same list.

use crate::error::{CommandError, printable};

/// Names in lower case, and why they are unsupported. A name that ends with a dot stands for all that begin so.
#[rustfmt::skip]
const UNSUPPORTED: &[(&str, &str)] = &[
    ("arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring arscan \
      arseek arset",
        "RangeKV has no arrays"),
    ("vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim",
        "RangeKV has no vector sets. FT.SEARCH finds vectors in hashes and JSON documents"),
    ("ft.add ft.config ft.del ft.dictadd ft.dictdel ft.dictdump ft.drop ft.explaincli ft.get ft.hybrid ft.mget ft.profile \
      ft.spellcheck ft.syndump ft.synupdate",
        "RangeKV's search does not have it; see docs/reference/limits.md"),
    ("ts.", "RangeKV has no time series"),
    ("bf. cf. cms. tdigest. topk.", "RangeKV has no Bloom filters, and no other probabilistic type but HyperLogLog"),
    ("hotkeys cluster|slot-stats", "RangeKV measures load by range, not by key or slot"),
    ("clusterscan", "in RangeKV, SCAN on any node visits all keys"),
    ("trimslots cluster|cancelslotmigrations cluster|flushslot cluster|getslotmigrations cluster|migrateslots cluster|migration \
      cluster|syncslots",
        "RangeKV's placement driver manages slots"),
    ("client|import-source", "RangeKV has no import mode. `rangekv import` copies and follows a server"),
];

/// The error for an unsupported command; `None` for any other name.
pub(crate) fn command(name: &[u8]) -> Option<CommandError> {
    let typed = printable(name);
    let reason = reason(&typed).filter(|_| !typed.contains('|'))?;
    Some(CommandError::Unsupported {
        what: "command",
        name: typed,
        reason,
    })
}

/// The same for a subcommand of `command`.
pub(crate) fn subcommand(command: &str, name: &[u8]) -> Option<CommandError> {
    let typed = printable(name);
    let reason = reason(&format!("{command}|{typed}"))?;
    Some(CommandError::Unsupported {
        what: "subcommand",
        name: typed,
        reason,
    })
}

fn reason(name: &str) -> Option<&'static str> {
    let name = name.to_ascii_lowercase();
    let is_it = |known: &str| name == known || known.ends_with('.') && name.starts_with(known);
    let row = UNSUPPORTED
        .iter()
        .find(|(names, _)| names.split(' ').any(is_it));
    row.map(|(_, reason)| *reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{spec, subcommands};

    #[test]
    fn an_unsupported_command_has_no_row() {
        for spec in spec::all() {
            let subcommands = subcommands::all_of(spec).iter().map(|sub| sub.name);
            for name in subcommands.chain([spec.name]) {
                assert_eq!(reason(name), None, "{name}");
            }
        }
    }
}
