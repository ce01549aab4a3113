//! `--config FILE`: a node's flags from a flat TOML file.
//!
//! Each key becomes a flag of the command line, unless the command line or the environment has that flag already. So the file
//! needs no definitions or checks of its own.

use super::Cli;
use crate::terminal::UsageError;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, CommandFactory};
use std::ffi::OsString;
use std::path::PathBuf;
use toml::de::{DeTable, DeValue};

/// The origin of the flags that a file has added.
#[derive(Debug)]
pub struct ConfigFile {
    path: PathBuf,
    /// Each key in use, and its flag as errors name it. A key may be an alias.
    keys: Vec<(String, String)>,
}

impl ConfigFile {
    /// Adds the flags of the file to `arguments`, which begin with the program. `None` = they start no node, or name no file.
    pub fn apply(arguments: &mut Vec<OsString>) -> Result<Option<ConfigFile>, UsageError> {
        let Some(name @ ("start" | "pd")) = arguments.get(1).and_then(|it| it.to_str()) else {
            return Ok(None);
        };
        let command = Cli::command().find_subcommand(name).cloned();
        // The file may have a required flag. The caller parses again, and then reports errors and answers `--help`.
        let mut command = command.expect("a subcommand").ignore_errors(true);
        let Ok(given) = command.try_get_matches_from_mut(&arguments[1..]) else {
            return Ok(None);
        };
        let Some(path) = given.get_one::<PathBuf>("config").cloned() else {
            return Ok(None);
        };
        let invalid = |why: String| UsageError(format!("{}: {}", path.display(), why.trim_end()));
        let text = std::fs::read_to_string(&path).map_err(|error| invalid(error.to_string()))?;
        let table = DeTable::parse(&text).map_err(|error| invalid(error.to_string()))?;
        let (mut keys, mut added) = (Vec::new(), Vec::new());
        for (key, value) in table.get_ref().iter() {
            let key: &str = key.get_ref();
            let found = command.get_arguments().find_map(|arg| {
                let mut names = vec![arg.get_long()?];
                names.extend(arg.get_all_aliases().unwrap_or_default());
                names
                    .contains(&key)
                    .then(|| (arg, format!("--{}", names[0])))
            });
            let Some((arg, flag)) = found.filter(|_| !matches!(key, "config" | "help" | "check"))
            else {
                return Err(invalid(format!(
                    "unknown key '{key}'; the keys are the flags of `rangekv {name}`, such as data-dir"
                )));
            };
            let words = flags(arg, &flag, value.get_ref())
                .map_err(|expected| invalid(format!("key '{key}' must be {expected}")))?;
            if !words.is_empty() && !is_given(&given, arg) {
                added.extend(words.into_iter().map(OsString::from));
                keys.push((key.to_owned(), flag));
            }
        }
        arguments.splice(2..2, added);
        Ok(Some(ConfigFile { path, keys }))
    }

    /// Adds the file to an error about flags, and the keys of the flags that the error names.
    pub fn explain(&self, error: &str) -> UsageError {
        let words = Vec::from_iter(error.split(|c: char| !c.is_alphanumeric() && c != '-'));
        let named = self.keys.iter().filter(|it| words.contains(&it.1.as_str()));
        let named = Vec::from_iter(named.map(|it| format!("key '{}'", it.0)));
        let path = self.path.display();
        UsageError(if named.is_empty() {
            format!("{error}\n(flags were also read from {path})")
        } else {
            format!("{path}: {}: {error}", named.join(", "))
        })
    }
}

/// Whether the command line or the environment has the flag. An empty variable does not count.
fn is_given(given: &ArgMatches, arg: &Arg) -> bool {
    let variable = arg.get_env().and_then(std::env::var_os);
    variable.is_some_and(|value| !value.is_empty())
        || given.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
}

/// The words of a command line that give `value` to a flag. The error is the expected type.
fn flags(arg: &Arg, flag: &str, value: &DeValue<'_>) -> Result<Vec<String>, &'static str> {
    if arg.get_num_args().is_some_and(|it| it.min_values() == 0) {
        let is_on = value.as_bool().ok_or("true or false")?;
        return Ok(Vec::from_iter(is_on.then(|| flag.to_owned())));
    }
    let repeats = matches!(arg.get_action(), ArgAction::Append);
    let names = arg.get_value_names().unwrap_or_default();
    let takes_list = names.iter().any(|name| name.as_str().ends_with(",…"));
    let mut values = Vec::new();
    match value {
        DeValue::String(text) => values.push(text.to_string()),
        DeValue::Integer(number) => values.push(number.to_string()),
        DeValue::Float(number) => values.push(number.as_str().to_owned()),
        DeValue::Array(items) if repeats || takes_list => {
            for item in items.iter() {
                let text = item.get_ref().as_str().ok_or("an array of strings")?;
                values.push(text.to_owned());
            }
        }
        _ => return Err("a string or a number"),
    }
    if !repeats && values.len() > 1 {
        values = vec![values.join(",")];
    }
    Ok(values.iter().map(|it| format!("{flag}={it}")).collect())
}

#[cfg(test)]
mod tests {
    use crate::{Cli, CliCommand};
    use std::ffi::OsString;

    /// The parsed arguments, or the error. FILE stands for a file with `text`.
    fn parsed(line: &str, text: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        std::fs::write(path, text).unwrap();
        let words = ["rangekv"].into_iter().chain(line.split(' '));
        let words = words.map(|word| OsString::from(word.replace("FILE", path)));
        let shown = match Cli::from_arguments(words) {
            Ok((CliCommand::Start(args), Some(file))) => match args.plan(false) {
                Ok(_) => format!("{args:?}"),
                Err(invalid) => file.explain(&invalid.0).0,
            },
            Ok((command, _)) => format!("{command:?}"),
            Err(invalid) => invalid.0,
        };
        shown.replace(path, "FILE")
    }

    #[test]
    fn keys_mean_the_same_as_flags() {
        for (command, text, flags) in [
            (
                "start",
                "data-dir = '-x'\nworkers = 2",
                "--data-dir=-x --workers 2",
            ),
            (
                "start",
                "log-format = 'json'\njoin = []",
                "--log-format json",
            ),
            (
                "start",
                "redis-cluster = true\nredis-standalone = false",
                "--redis-cluster",
            ),
            (
                "start",
                "dynamo-bucket = ['one', 'two']",
                "--dynamo-bucket one --dynamo-bucket two",
            ),
            (
                "start --id a --address a:1 --data-dir d",
                "bootstrap = true\njoin = ['a:1', 'b:1']",
                "--bootstrap --join a:1,b:1",
            ),
            ("pd", "id = 1\nstorage-dir = 'd'", "--id 1 --data-dir d"),
        ] {
            let line = format!("{command} --config FILE");
            let expected = parsed(&format!("{line} {flags}"), "");
            assert!(expected.contains("Args {"), "{expected}");
            assert_eq!(parsed(&line, text), expected);
        }
    }

    #[test]
    #[allow(unsafe_code)]
    fn flags_win_over_variables_and_variables_over_the_file() {
        // SAFETY: the test is alone in its process, and starts no thread.
        let set_variable = |name: &str, value: &str| unsafe { std::env::set_var(name, value) };
        rangekv_testing::in_own_process(|| {
            for (variable, flag, zone) in [("", "", "a"), ("b", "", "b"), ("b", " --zone c", "c")] {
                set_variable("RANGEKV_ZONE", variable);
                let args = parsed(&format!("--config FILE{flag}"), "zone = 'a'");
                assert!(args.contains(&format!("zone: Some({zone:?})")), "{args}");
            }
            set_variable("RANGEKV_CONFIG", "/no/such.toml");
            assert!(parsed("start", "").starts_with("/no/such.toml: No such file"));
        });
    }

    #[test]
    fn errors_name_the_file_and_the_key() {
        for (text, expected) in [
            ("data_dir = 'x'", "unknown key 'data_dir'"),
            ("config = 'other'", "unknown key 'config'"),
            ("zone = a", "zone = a"),
            ("bootstrap = 'yes'", "key 'bootstrap' must be true or false"),
            ("secure = true", "key 'secure' must be a string"),
            ("zone = ['a']", "key 'zone' must be a string"),
            (
                "workers = 2\nworkers-min = 99",
                "FILE: key 'workers-min': invalid value '99'",
            ),
            ("address = 'a:b'", "key 'address': "),
            ("allow-plain = true", "--secure"),
        ] {
            let error = parsed("start --config FILE", text);
            assert!(
                error.contains("FILE") && error.contains(expected),
                "{error}"
            );
        }
    }
}
