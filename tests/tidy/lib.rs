//! Checks the structure of the source tree, which the compiler does not: the dependencies between
//! crates, the names that pure modules may not use, and the beginning of each file.
//!
//! If a rule is in your way, either keep to it or, if the rule is wrong, change it here and in
//! ARCHITECTURE.md.

#![cfg(test)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The crates of this workspace that each crate may depend on. Only the frontends, backups and the shell know Redis or DynamoDB, so a
/// change to a command rebuilds neither the engine nor the other model.
const EDGES: &[(&str, &[&str])] = &[
    ("proto", &[]),
    ("model", &["proto"]),
    ("model/redis", &["proto", "model"]),
    ("model/dynamo", &["proto", "model"]),
    ("model/search", &["proto", "model", "model/redis"]),
    ("store", &["proto", "model"]),
    ("pd", &["proto", "model"]),
    ("net", &["proto"]),
    ("router", &["proto", "model", "net"]),
    (
        "router/redis",
        &["proto", "model", "model/redis", "net", "router"],
    ),
    (
        "router/dynamo",
        &["proto", "model", "model/dynamo", "router"],
    ),
    (
        "router/search",
        &["proto", "model", "model/redis", "model/search", "router"],
    ),
    (
        "backup",
        &[
            "proto",
            "model",
            "model/redis",
            "model/dynamo",
            "store",
            "pd",
            "router",
        ],
    ),
    (
        "backup/transfer",
        &[
            "proto",
            "model",
            "model/redis",
            "model/dynamo",
            "store",
            "router",
            "router/dynamo",
            "backup",
        ],
    ),
    (
        "node",
        &[
            "proto",
            "model",
            "model/redis",
            "model/dynamo",
            "store",
            "pd",
            "net",
            "router",
            "router/redis",
            "router/dynamo",
            "backup",
        ],
    ),
    ("bench", &["proto", "model"]),
    ("tests/tidy", &[]),
    ("tests/protocol", &[]),
    ("tests/testing", &[]),
];

/// The crates that make a process of those in [`EDGES`], from the lowest. Each may depend on all of those, and on these.
const SHELL_EDGES: &[(&str, &[&str])] = &[
    ("runtime", &[]),
    ("frontend", &["runtime"]),
    ("cli", &["runtime"]),
];

/// The most lines of the binary's own crate. Cargo can compile nothing beside it.
const BINARY_LINES_MAX: usize = 3_000;

/// Crates whose sources are pure, and the files in them that are not.
const PURE: &[(&str, &[&str])] = &[
    ("model/src", &[]),
    ("model/redis/src", &[]),
    ("model/dynamo/src", &[]),
    ("model/search/src", &["index/storage"]),
    ("pd/src", &[]),
    ("store/src", &["engine/rocks", "log/disk"]),
    ("router/src", &[]),
    ("router/redis/src", &["server"]),
    ("router/dynamo/src", &[]),
    ("router/search/src", &[]),
    ("backup/src", &[]),
];

/// Names that pure modules may not use. clippy.toml does the same for clocks and randomness.
const IMPURE: &[&str] = &[
    "tokio",
    "rocksdb",
    "std::net",
    "std::fs",
    "std::thread",
    "std::env",
];

/// A longer file holds more than one idea, and should be split.
const LINES_MAX: usize = 1_000;

/// A folder with more files has parts that deserve names.
const FILES_MAX: usize = 25;

/// The most lines of the Redis model and frontend that may compare the name of a command.
const NAME_COMPARISONS_MAX: usize = 35;

#[test]
fn crates_know_only_what_lies_below_them() {
    let mut wrong = Vec::new();
    for (name, may_know) in EDGES {
        for dependency in our_dependencies(&read(&root().join(name).join("Cargo.toml"))) {
            if !may_know.contains(&dependency.as_str()) {
                wrong.push(format!(
                    "{name}/Cargo.toml depends on {dependency}, not on {may_know:?} alone"
                ));
            }
        }
    }
    let is_shell = |name: &String| SHELL_EDGES.iter().any(|(shell, _)| shell == name);
    for (name, may_know) in SHELL_EDGES {
        let known = our_dependencies(&read(&root().join(name).join("Cargo.toml")));
        let unexpected = |other: &&String| is_shell(other) && !may_know.contains(&other.as_str());
        let others = known.iter().filter(unexpected);
        wrong.extend(others.map(|other| format!("{name}/Cargo.toml depends on {other}")));
    }
    assert_none(wrong);
}

#[test]
fn every_crate_has_its_place() {
    let manifest = read(&root().join("Cargo.toml"));
    let members = manifest
        .lines()
        .find_map(|line| line.strip_prefix("members = ["))
        .unwrap();
    let members: BTreeSet<&str> = members
        .trim_end_matches(']')
        .split(',')
        .map(|name| name.trim().trim_matches('"'))
        .collect();
    let placed: BTreeSet<&str> = crates().collect();
    assert_eq!(
        members, placed,
        "a new crate is a new edge: decide which others it may know"
    );
}

/// Each test program costs a link. So a crate has one, and Cargo does not look for others: a file that `main.rs` does
/// not name would never run.
#[test]
fn tests_of_a_crate_are_one_program() {
    let mut wrong = Vec::new();
    for name in crates() {
        let folder = root().join(name).join("tests");
        if !folder.exists() {
            continue;
        }
        if !read(&folder.join("../Cargo.toml")).contains("autotests = false") {
            wrong.push(format!("{name}/Cargo.toml lacks `autotests = false`"));
        }
        let main = read(&folder.join("main.rs"));
        for path in files(&folder).iter().filter(|path| is_rust(path)) {
            let inside = path.strip_prefix(&folder).unwrap().to_str().unwrap();
            let module = inside.split(['/', '.']).next().unwrap();
            if module != "main" && !main.contains(&format!("mod {module};")) {
                wrong.push(format!("{name}/tests/main.rs lacks `mod {module};`"));
            }
        }
    }
    assert_none(wrong);
}

/// `./x test -p PART` relies on this, to compile no dependency a second time.
#[test]
fn the_binary_needs_every_feature_that_any_crate_needs() {
    let features = |packages: &str| -> BTreeSet<(String, String)> {
        let tree = Command::new(env!("CARGO"))
            .args(["tree", "--locked", packages])
            .args(["--prefix=none", "--format={p}|{f}"])
            .current_dir(root())
            .output()
            .unwrap();
        let errors = String::from_utf8_lossy(&tree.stderr);
        assert!(tree.status.success(), "{errors}");
        let lines = String::from_utf8_lossy(&tree.stdout).replace(" (*)", "");
        let pairs = lines.lines().filter_map(|line| line.split_once('|'));
        pairs.map(|(p, f)| (p.to_owned(), f.to_owned())).collect()
    };
    let (binary, all) = (features("--package=rangekv"), features("--workspace"));
    assert!(!binary.is_empty());
    let differing = binary.difference(&all).map(|(package, features)| {
        format!("another crate needs more of {package} than {features:?}: add it to the dev-dependencies of rangekv")
    });
    assert_none(differing.collect());
}

#[test]
fn the_binary_is_small() {
    let sources = files(&root().join("src"));
    let lines: usize = sources.iter().map(|path| read(path).lines().count()).sum();
    assert!(
        lines <= BINARY_LINES_MAX,
        "src/ has {lines} lines, more than {BINARY_LINES_MAX}: move code into a library"
    );
}

/// The table of commands imports the handlers. An import in the other direction would close a circle.
#[test]
fn redis_types_and_layout_do_not_know_the_table() {
    let mut wrong = Vec::new();
    for folder in ["model/redis/src/types", "model/redis/src/layout"] {
        for path in files(&root().join(folder)) {
            if !is_rust(&path) || is_test(&shown(&path)) {
                continue;
            }
            let named = modules_named(&read(&path)).into_iter();
            let tables = named.filter(|(_, module)| module == "table");
            wrong.extend(
                tables.map(|(line, _)| format!("{}:{line} imports the table", shown(&path))),
            );
        }
    }
    assert_none(wrong);
}

/// What differs between commands belongs into their rows. Each comparison with a name is a place to forget a command.
#[test]
fn few_lines_compare_the_name_of_a_redis_command() {
    let table = read(&root().join("model/redis/src/table/commands.rs"));
    let rows = table.lines().filter(|line| line.starts_with("    in_r"));
    let commands: BTreeSet<&str> = rows.filter_map(|row| row.split('"').nth(1)).collect();
    assert!(commands.contains("get"), "the rows have another form now");
    let folders = ["model/redis/src", "router/redis/src", "frontend/src/redis"];
    let mut found = Vec::new();
    for path in folders
        .iter()
        .flat_map(|folder| files(&root().join(folder)))
    {
        if !is_rust(&path) || is_test(&shown(&path)) {
            continue;
        }
        let text = read(&path);
        let code = text.split("#[cfg(test)]\nmod tests {").next();
        let lines = code_lines(code.unwrap_or_default()).into_iter();
        let lines = lines.filter(|(_, line)| compares_name(line, &commands));
        found.extend(
            lines.map(|(number, line)| format!("{}:{number} {}", shown(&path), line.trim())),
        );
    }
    assert!(
        found.len() <= NAME_COMPARISONS_MAX,
        "{} lines, of at most {NAME_COMPARISONS_MAX}:\n{}",
        found.len(),
        found.join("\n")
    );
}

/// Whether a line compares something with one of these names. Options such as `GET` are compared as bytes, so a literal of
/// bytes counts only on a line that speaks of a name.
fn compares_name(line: &str, commands: &BTreeSet<&str>) -> bool {
    let parts: Vec<&str> = line.split('"').collect();
    parts.windows(3).step_by(2).any(|three| {
        let (before, after) = (three[0].strip_suffix('b'), three[2].trim_start());
        let is_option = before.is_some() && !names(line, "name") && !line.contains("args[0]");
        let before = before.unwrap_or(three[0]).trim_end();
        let is_compared = ["==", "!=", "|", "case(", "starts_with("]
            .iter()
            .any(|end| before.ends_with(end))
            || ["=>", "|", "if "]
                .iter()
                .any(|start| after.starts_with(start))
            || line.contains("matches!(");
        is_compared && !is_option && commands.contains(&three[1].to_ascii_lowercase()[..])
    })
}

#[test]
fn pure_modules_do_not_name_the_outside() {
    let mut wrong = Vec::new();
    for (folder, shell) in PURE {
        let folder = root().join(folder);
        for path in files(&folder).iter().filter(|path| is_rust(path)) {
            let name = path.strip_prefix(&folder).unwrap().to_str().unwrap();
            if shell.iter().any(|prefix| name.starts_with(prefix)) || is_test(name) {
                continue;
            }
            for (number, line) in code_lines(&read(path)) {
                for word in IMPURE.iter().filter(|word| names(&line, word)) {
                    wrong.push(format!(
                        "{}:{number} names {word}: {}",
                        shown(path),
                        line.trim()
                    ));
                }
            }
        }
    }
    assert_none(wrong);
}

/// The simulation has no runtime of tokio, and `select!` draws random numbers.
#[test]
fn the_node_meets_the_outside_only_through_its_world() {
    let allowed = [
        "tokio::sync::",
        "tokio::task_local!",
        "tonic::Status",
        "tonic::{Code, Status}",
        "rangekv_net::dial::Backoff",
        "rangekv_net::greeting",
    ];
    let forbidden = [
        "tonic",
        "rangekv_net",
        "select!",
        "Instant",
        "SystemTime",
        "HashMap",
        "HashSet",
    ];
    let mut wrong = Vec::new();
    for path in files(&root().join("node/src"))
        .iter()
        .filter(|path| !path.ends_with("identity/disk_files.rs") && !path.ends_with("tests.rs"))
    {
        let text = read(path);
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for (number, line) in code_lines(code) {
            let rest = allowed
                .iter()
                .fold(line, |line, path| line.replace(path, ""));
            let named = IMPURE
                .iter()
                .chain(&forbidden)
                .filter(|word| names(&rest, word));
            wrong.extend(named.map(|word| format!("{}:{number} names {word}", shown(path))));
        }
    }
    assert_none(wrong);
}

#[test]
fn files_say_what_they_are() {
    let sources = files(&root())
        .into_iter()
        .filter(|path| is_rust(path) && !is_test(&shown(path)));
    let wrong = sources.filter(|path| !read(path).starts_with("//!"));
    assert_none(
        wrong
            .map(|path| format!("{} does not open with //!", shown(&path)))
            .collect(),
    );
}

#[test]
fn files_are_one_idea() {
    let mut wrong = Vec::new();
    for path in files(&root()).into_iter().filter(|path| is_rust(path)) {
        let lines = read(&path).lines().count();
        if lines > LINES_MAX {
            wrong.push(format!(
                "{} has {lines} lines, more than {LINES_MAX}",
                shown(&path)
            ));
        }
    }
    assert_none(wrong);
}

#[test]
fn folders_can_be_read_at_a_glance() {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for path in files(&root()) {
        *counts.entry(shown(path.parent().unwrap())).or_default() += 1;
    }
    // Fuzzers write their corpora.
    counts.retain(|folder, count| *count > FILES_MAX && !folder.starts_with("tests/fuzz/corpus"));
    let wrong = counts
        .iter()
        .map(|(folder, count)| format!("{folder} has {count} files, more than {FILES_MAX}"));
    assert_none(wrong.collect());
}

#[test]
fn nothing_is_left_to_do() {
    let words = [["to", "do!("], ["unimple", "mented!("], ["db", "g!("]];
    let mut wrong = Vec::new();
    for path in files(&root()).into_iter().filter(|path| is_rust(path)) {
        for (number, line) in code_lines(&read(&path)) {
            for word in words
                .iter()
                .map(|word| word.concat())
                .filter(|word| line.contains(word))
            {
                wrong.push(format!("{}:{number} has {word}", shown(&path)));
            }
        }
    }
    assert_none(wrong);
}

/// A reader who meets a rule in docs/design/ finds the code that keeps it by the rule's name.
#[test]
fn rules_are_named_at_the_code_that_keeps_them() {
    let mut code = String::new();
    for path in files(&root()).into_iter().filter(|path| is_rust(path)) {
        let name = shown(&path);
        if !name.starts_with("tests/") && !name.contains("/tests/") && !is_test(&name) {
            code += &read(&path);
        }
    }
    let mut wrong = Vec::new();
    for file in ["invariants.md", "transactions.md", "backup.md"] {
        let text = read(&root().join("docs/design").join(file));
        let rules = rules_of(&text);
        assert!(!rules.is_empty(), "{file} has no rules");
        let missing = rules.into_iter().filter(|rule| !code.contains(rule));
        wrong.extend(missing.map(|rule| format!("docs/design/{file}: no code names {rule}")));
    }
    assert_none(wrong);
}

/// A clone must work in any directory on any machine.
#[test]
fn no_file_names_somebodys_machine() {
    let words = [
        ["/ro", "ot/"],
        ["/ho", "me/"],
        ["/wo", "rk/"],
        ["/Us", "ers/"],
    ];
    let mut wrong = Vec::new();
    for path in files(&root()) {
        let Ok(text) = fs::read_to_string(&path) else {
            continue;
        };
        for (number, line) in text.lines().enumerate() {
            for word in words
                .iter()
                .map(|word| word.concat())
                .filter(|word| line.contains(word))
            {
                wrong.push(format!("{}:{} names {word}", shown(&path), number + 1));
            }
        }
    }
    assert_none(wrong);
}

/// Readers type these commands.
#[test]
fn readme_names_commands_that_exist() {
    let readme = read(&root().join("README.md"));
    let typed = readme.lines().map(str::trim);
    let mut wrong = Vec::new();
    for command in typed.filter_map(|line| line.strip_prefix("./")) {
        let file = command.split_whitespace().next().unwrap_or_default();
        if !root().join(file).is_file() {
            wrong.push(format!("README.md: ./{file} is not there"));
        }
    }
    assert_none(wrong);
}

/// Readers follow these links, to files and to headings.
#[test]
fn links_of_documents_lead_somewhere() {
    let is_document = |path: &PathBuf| path.extension().is_some_and(|e| e == "md");
    let mut wrong = Vec::new();
    for path in files(&root()).into_iter().filter(is_document) {
        for link in links_of(&read(&path)) {
            let (file, heading) = link.split_once('#').unwrap_or((&link, ""));
            let target = match file {
                "" => path.clone(),
                _ => path.parent().unwrap().join(file),
            };
            let is_there = match heading {
                "" => target.exists(),
                _ => target.is_file() && headings_of(&read(&target)).contains(heading),
            };
            if !is_there {
                wrong.push(format!(
                    "{} links to {link}, which is not there",
                    shown(&path)
                ));
            }
        }
    }
    assert_none(wrong);
}

/// The folders of all crates but the binary.
fn crates() -> impl Iterator<Item = &'static str> {
    let placed = EDGES.iter().chain(SHELL_EDGES);
    placed.map(|(name, _)| *name).chain(["tests/sim"])
}

/// The targets of a document's links to other files of the repository.
fn links_of(text: &str) -> Vec<String> {
    let rest = text.split("](").skip(1);
    let links = rest.filter_map(|rest| rest.split_once(')'));
    links
        .map(|(link, _)| link.to_owned())
        .filter(|link| !link.contains("://"))
        .collect()
}

/// The headings of a document, as links name them.
fn headings_of(text: &str) -> BTreeSet<String> {
    let mut is_code = false;
    let mut found = BTreeSet::new();
    for line in text.lines() {
        is_code ^= line.starts_with("```");
        let heading = line.trim_start_matches('#');
        if is_code || heading.len() == line.len() {
            continue;
        }
        let kept = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
        let name: String = heading.trim().chars().filter(kept).collect();
        found.insert(name.to_lowercase().replace(' ', "-"));
    }
    found
}

/// The names of the rules that a document lists, as in `- **one-batch** (I3): …`.
fn rules_of(text: &str) -> Vec<&str> {
    let items = text.lines().filter_map(|line| line.strip_prefix("- **"));
    let names = items.filter_map(|item| item.split_once("**"));
    names.map(|(name, _)| name).collect()
}

/// The `rangekv-…` crates in `[dependencies]`, as the names of their directories.
fn our_dependencies(manifest: &str) -> Vec<String> {
    let mut section = "";
    let mut found = Vec::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            section = line.trim();
        } else if let Some(rest) = line.strip_prefix("rangekv-")
            && section == "[dependencies]"
        {
            let end = rest
                .find(|c: char| !c.is_alphanumeric() && c != '-')
                .unwrap_or(rest.len());
            found.push(rest[..end].replace('-', "/"));
        }
    }
    found
}

/// Modules at the top of the crate that `text` names, with the lines; its tests may name any.
fn modules_named(text: &str) -> Vec<(usize, String)> {
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let mut found = Vec::new();
    for (number, line) in code_lines(code) {
        for (at, path) in line.match_indices("crate::") {
            let rest = &line[at + path.len()..];
            let end = rest.find(|c: char| !c.is_alphanumeric() && c != '_');
            found.push((number, rest[..end.unwrap_or(rest.len())].to_owned()));
        }
    }
    found
}

/// Lines with their numbers, without comments.
fn code_lines(text: &str) -> Vec<(usize, String)> {
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_owned();
    text.lines()
        .enumerate()
        .map(|(index, line)| (index + 1, code(line)))
        .collect()
}

/// Whether `line` contains `word` as a path or part of a path, and not within a longer word.
fn names(line: &str, word: &str) -> bool {
    let part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    line.match_indices(word).any(|(at, _)| {
        !part(line[..at].chars().next_back()) && !part(line[at + word.len()..].chars().next())
    })
}

/// Test files may use files and threads, and need no header comment.
fn is_test(name: &str) -> bool {
    name.ends_with("/tests.rs") || (name.contains("/src/") && name.contains("/tests/"))
}

fn is_rust(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "rs")
}

fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().nth(2).unwrap().to_owned()
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn shown(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().display().to_string()
}

/// All files of the source tree, without build products and the data of running stores.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap_or_default();
            if path.is_symlink() || name == ".git" || name == "target" || name.ends_with("-data") {
                continue;
            }
            if path.is_dir() {
                folders.push(path)
            } else {
                found.push(path)
            }
        }
    }
    found.sort();
    found
}

fn assert_none(wrong: Vec<String>) {
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// Tests of the rules themselves, on examples.
mod rules {
    use super::*;

    #[test]
    fn words_and_paths() {
        for (line, word, expected) in [
            ("use tokio::net;", "tokio", true),
            ("let x = tokio_like();", "tokio", false),
            ("use std::fs::File;", "std::fs", true),
            ("use std::fsync;", "std::fs", false),
            ("mytokio::run()", "tokio", false),
        ] {
            assert_eq!(names(line, word), expected, "{line}");
        }
    }

    #[test]
    fn comments_are_no_code() {
        let lines: BTreeMap<usize, String> = code_lines("let a; // tokio\n/// rocksdb")
            .into_iter()
            .collect();
        assert_eq!(lines[&1], "let a; ");
        assert_eq!(lines[&2], "");
    }

    #[test]
    fn rules_of_a_document() {
        let text = "Some **words**.\n- **one-batch** (I3): data and\n  **index**\n- a point\n";
        assert_eq!(rules_of(text), ["one-batch"]);
    }

    #[test]
    fn links_and_headings_of_a_document() {
        let text = "# One `ctl` split\nSee [it](#one-ctl-split), [that](../a.md) or [more](https://x.y/).\n\
                    ```\n# a comment\n```\n";
        assert_eq!(links_of(text), ["#one-ctl-split", "../a.md"]);
        assert_eq!(
            headings_of(text),
            BTreeSet::from(["one-ctl-split".to_owned()])
        );
    }

    #[test]
    fn modules_of_a_file() {
        let text = "use crate::node::calls;\n// crate::cli\nlet x = crate::hex::hex(y);\n\
                    #[cfg(test)]\nuse crate::cli::Cli;\n";
        let named = [(1, "node".to_owned()), (3, "hex".to_owned())];
        assert_eq!(modules_named(text), named);
    }

    #[test]
    fn dependencies_of_a_manifest() {
        let manifest = "[package]\nname = \"rangekv-pd\"\n[dependencies]\n\
                        rangekv-proto.workspace = true\nrangekv-model = { path = \"../model\" }\n\
                        [dev-dependencies]\nrangekv-store.workspace = true\n";
        assert_eq!(our_dependencies(manifest), ["proto", "model"]);
    }
}
