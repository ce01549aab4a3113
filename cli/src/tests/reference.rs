//! Generates the manual's reference of flags and of Redis commands.

use crate::Cli;
use clap::{Arg, Command, CommandFactory};
use rangekv_model_redis::table::{spec, subcommands};
use rangekv_testing::golden_page;
use std::collections::BTreeMap;

const FLAGS: &str = r#"# Command line and configuration file

`--help` after any command shows the same flags. The options of the whole cluster are [settings](settings.md).

## Configuration file

`rangekv start` and `rangekv pd` read flags from the TOML file that `--config` or `RANGEKV_CONFIG` names. The package's systemd unit
uses `/etc/rangekv/rangekv.toml`. Each key is the name of a flag:

```toml
id = "n4"
address = "10.0.0.14:50051"
data-dir = "/var/lib/rangekv"
join = ["10.0.0.11:50051", "10.0.0.12:50051"]   # a list, or a repeated flag
redis-standalone = true                         # a flag without a value
```

Restart the node after a change. The command line overrides environment variables, and these override the file. Relative paths begin at the
working directory. A node with an unknown key does not start. Two variables apply only without their key: `RANGEKV_REQUIREPASS` without
`requirepass-file`, and `NODE_NAME` without `id`.
"#;

const COMMANDS: &str = "# Redis commands

RangeKV knows these commands, with the subcommands in brackets. `COMMAND DOCS name` describes one, and `COMMAND INFO name` shows its keys and ACL categories.
";

#[test]
fn reference_of_flags() {
    let (mut page, mut seen) = (FLAGS.to_owned(), BTreeMap::new());
    add_subcommands(&Cli::command(), "rangekv", &mut seen, &mut page);
    page += &other_spellings();
    golden_page("docs/reference/flags.md", &page);
}

/// The aliases that `--help` does not show.
fn other_spellings() -> String {
    let mut section = "\n## Other spellings\n\nThese names are accepted too, also as keys of the configuration file.\n\n\
                       | command | spelling | means |\n|---|---|---|\n"
        .to_owned();
    for name in ["start", "pd"] {
        let command = Cli::command().find_subcommand(name).cloned().unwrap();
        for arg in command.get_arguments() {
            for alias in arg.get_aliases().unwrap_or_default() {
                let long = arg.get_long().unwrap();
                section += &format!("| `{name}` | `--{alias}` | `--{long}` |\n");
            }
        }
    }
    section + "| `pd` | `--http-port PORT` | `--http-address`, with the host of `--address` |\n"
}

#[test]
fn reference_of_commands() {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for command in spec::all() {
        let rows = subcommands::all_of(command).iter();
        let names = Vec::from_iter(rows.map(|it| &it.name[command.name.len() + 1..]));
        let mut entry = format!("`{}`", command.name);
        if !names.is_empty() {
            entry += &format!(" (`{}`)", names.join("`, `"));
        }
        let group = groups.entry(command.group.name()).or_default();
        group.push(entry.to_uppercase());
    }
    let mut page = COMMANDS.to_owned();
    for (group, entries) in groups {
        page += &format!("\n## {group}\n\n{}\n", entries.join(",\n"));
    }
    golden_page("docs/reference/commands.md", &page);
}

/// Adds a section for each command below `parent`. `seen` has the section of each flag so far, which later commands link to.
fn add_subcommands(
    parent: &Command,
    path: &str,
    seen: &mut BTreeMap<String, String>,
    page: &mut String,
) {
    for command in parent.get_subcommands().filter(|it| !it.is_hide_set()) {
        let level = if path.contains(' ') { "###" } else { "##" };
        let path = format!("{path} {}", command.get_name());
        let about = command.get_about().map(ToString::to_string);
        let about = sentence(&about.unwrap_or_default());
        let mut section = format!("\n{level} {path}\n\n{about}\n\n");
        let mut shared: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for arg in command.get_arguments().filter(|it| !it.is_hide_set()) {
            let item = list_item(arg);
            let first = seen.entry(item.clone()).or_insert_with(|| path.clone());
            match arg.get_long().filter(|_| *first != path) {
                Some(long) => shared.entry(first.clone()).or_default().push(long),
                None => section += &item,
            }
        }
        for (first, flags) in shared {
            let (flags, anchor) = (flags.join("`, `--"), first.replace(' ', "-"));
            section += &format!("- `--{flags}`: as for [{first}](#{anchor}).\n");
        }
        page.push_str(section.trim_end());
        page.push('\n');
        add_subcommands(command, &path, seen, page);
    }
}

fn list_item(arg: &Arg) -> String {
    let mut usage = Vec::from_iter(arg.get_long().map(|long| format!("--{long}")));
    let help = arg.get_long_help().or(arg.get_help());
    let mut text = sentence(&help.map(ToString::to_string).unwrap_or_default());
    let mut note = |what: &str, values: Vec<String>| {
        if !values.is_empty() {
            text += &format!(" {what}: `{}`.", values.join("`, `"));
        }
    };
    if arg.get_action().takes_values() {
        let names = arg.get_value_names().unwrap_or_default();
        usage.extend(names.iter().map(ToString::to_string));
        let values = arg
            .get_possible_values()
            .into_iter()
            .filter(|it| !it.is_hide_set());
        note(
            "Values",
            values.map(|it| it.get_name().to_owned()).collect(),
        );
        let defaults = arg.get_default_values().iter().filter(|it| !it.is_empty());
        note(
            "Default",
            defaults
                .map(|it| it.to_string_lossy().into_owned())
                .collect(),
        );
    }
    let aliases = arg.get_visible_aliases().unwrap_or_default();
    note(
        "Alias",
        aliases.iter().map(|it| format!("--{it}")).collect(),
    );
    let variable = arg.get_env().filter(|_| !arg.is_hide_env_set());
    note(
        "Variable",
        Vec::from_iter(variable.map(|it| it.to_string_lossy().into_owned())),
    );
    let required = if arg.is_required_set() {
        " (required)"
    } else {
        ""
    };
    let usage = if arg.is_require_equals_set() {
        format!("{}]", usage.join("[="))
    } else {
        usage.join(" ")
    };
    format!("- `{usage}`{required}: {text}\n")
}

/// A text of `--help` as one line of Markdown, with a full stop.
fn sentence(help: &str) -> String {
    let (mut text, mut is_code) = (String::new(), false);
    for c in Vec::from_iter(help.split_whitespace()).join(" ").chars() {
        is_code ^= c == '`';
        // mdBook would make a dash of two hyphens.
        if !is_code && ("<*~\\".contains(c) || (c == '-' && text.ends_with('-'))) {
            text.push('\\');
        }
        text.push(c);
    }
    if !text.is_empty() && !text.ends_with(['.', '?', '…']) {
        text.push('.');
    }
    text
}
