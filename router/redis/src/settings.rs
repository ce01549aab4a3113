//! The parameters that `CONFIG SET` changes. They hold for all nodes, and take the place of `redis.conf`.
//!
//! Each parameter that was set is a record beside those of the [users], and is replicated as they are. So one
//! `CONFIG SET` changes all its parameters and `requirepass` in one write. A parameter without a record has its default.

use crate::users::{self, Records};
use bytes::Bytes;
use rangekv_model_redis::events::Classes;
use rangekv_model_redis::{cache, number, reply};
use std::collections::BTreeMap;

const PREFIX: &str = "config/";

/// A parameter that can be set.
#[derive(Debug)]
pub struct Parameter {
    /// As in Redis, in lower case.
    pub name: &'static str,
    /// The value of a new cluster.
    pub default: &'static str,
    /// One line of help text.
    pub help: &'static str,
    kind: Kind,
}

#[derive(Debug)]
enum Kind {
    /// An integer within two bounds.
    Number(i64, i64),
    /// The letters of [`Classes`].
    Events,
    /// Bytes, with Redis's units.
    Memory,
    /// One of these words.
    Word(&'static [&'static str]),
    /// Names with commas between them.
    Names,
}

/// `acllog-max-len`.
pub const REFUSALS_MAX: Parameter = Parameter {
    name: "acllog-max-len",
    default: "128",
    help: "Redis: entries of ACL LOG that each node keeps",
    kind: Kind::Number(0, 100_000),
};

/// `latency-monitor-threshold`.
pub const LATENCY: Parameter = Parameter {
    name: "latency-monitor-threshold",
    default: "0",
    help: "Redis: milliseconds from which on LATENCY records a command; 0 = never",
    kind: Kind::Number(0, i64::MAX),
};

/// `maxclients`.
pub const CLIENTS_MAX: Parameter = Parameter {
    name: "maxclients",
    default: "10000",
    help: "Redis: connections that each node takes, if its limit of open files allows so many",
    kind: Kind::Number(1, u32::MAX as i64),
};

/// `maxmemory`.
pub const MEMORY_MAX: Parameter = Parameter {
    name: "maxmemory",
    default: "0",
    help: "Redis: bytes of keys and values in the whole cluster, each counted once, such as 4gb; 0 = as many as the disks hold",
    kind: Kind::Memory,
};

/// `maxmemory-policy`.
pub const POLICY: Parameter = Parameter {
    name: "maxmemory-policy",
    default: "noeviction",
    help: "Redis: which keys are evicted beyond maxmemory, such as allkeys-lru; noeviction = writes are refused",
    kind: Kind::Word(&cache::POLICIES),
};

/// `sentinel-master-name`.
pub const MASTER_NAMES: Parameter = Parameter {
    name: "sentinel-master-name",
    default: "mymaster",
    help: "Redis: the name for which clients ask the nodes as sentinels; several names have commas between them",
    kind: Kind::Names,
};

/// `notify-keyspace-events`.
pub const EVENTS: Parameter = Parameter {
    name: "notify-keyspace-events",
    default: "",
    help: "Redis: the classes of keyspace events that are published, such as Ex",
    kind: Kind::Events,
};

/// `slowlog-log-slower-than`.
pub const SLOWER_THAN: Parameter = Parameter {
    name: "slowlog-log-slower-than",
    default: "10000",
    help: "Redis: microseconds from which on SLOWLOG records a command; -1 = never",
    kind: Kind::Number(-1, i64::MAX),
};

/// `slowlog-max-len`.
pub const SLOW_MAX_LEN: Parameter = Parameter {
    name: "slowlog-max-len",
    default: "128",
    help: "Redis: entries of SLOWLOG that each node keeps",
    // Each entry takes a few kilobytes at most.
    kind: Kind::Number(0, 100_000),
};

/// `timeout`.
pub const TIMEOUT: Parameter = Parameter {
    name: "timeout",
    default: "0",
    help: "Redis: seconds after which an idle client is disconnected; 0 = never",
    kind: Kind::Number(0, i32::MAX as i64),
};

/// `tracking-table-max-keys`.
pub const TRACKED_KEYS_MAX: Parameter = Parameter {
    name: "tracking-table-max-keys",
    default: "1000000",
    help: "Redis: keys that each node remembers for client-side caches; 0 = as many as its memory allows",
    kind: Kind::Number(0, i64::MAX),
};

/// All parameters, sorted by name.
pub const PARAMETERS: [&Parameter; 11] = [
    &REFUSALS_MAX,
    &LATENCY,
    &CLIENTS_MAX,
    &MEMORY_MAX,
    &POLICY,
    &EVENTS,
    &MASTER_NAMES,
    &SLOWER_THAN,
    &SLOW_MAX_LEN,
    &TIMEOUT,
    &TRACKED_KEYS_MAX,
];

/// The parameter called `name`.
pub fn find(name: &str) -> Option<&'static Parameter> {
    PARAMETERS.into_iter().find(|known| known.name == name)
}

impl Parameter {
    /// Converts `typed` to the form that is stored. The error says in Redis's words why it is invalid.
    pub fn check(&self, typed: &[u8]) -> Result<String, String> {
        match self.kind {
            Kind::Number(min, max) => match number::parse_int(typed) {
                None => Err("argument couldn't be parsed into an integer".into()),
                Some(value) if (min..=max).contains(&value) => Ok(value.to_string()),
                Some(_) => Err(format!(
                    "argument must be between {min} and {max} inclusive"
                )),
            },
            Kind::Memory => memory(typed)
                .map(|bytes| bytes.to_string())
                .ok_or_else(|| "argument must be a memory value".into()),
            Kind::Word(words) => match words
                .iter()
                .find(|word| typed.eq_ignore_ascii_case(word.as_bytes()))
            {
                Some(word) => Ok((*word).into()),
                None => Err(format!(
                    "argument(s) must be one of the following: {}",
                    words.join(", ")
                )),
            },
            Kind::Names => {
                let is_name = |name: &[u8]| {
                    (1..=128).contains(&name.len()) && name.iter().all(u8::is_ascii_graphic)
                };
                let are_names = typed.split(|byte| *byte == b',').all(is_name);
                are_names
                    .then(|| String::from_utf8_lossy(typed).into())
                    .ok_or_else(|| {
                        "argument must be names without spaces, with commas between them".into()
                    })
            }
            Kind::Events if Classes::parse(typed).is_none() => {
                Err(match typed.iter().find(|letter| b"aSTIV".contains(letter)) {
                    Some(b'a') => "the event class 'a' is not supported: RangeKV has no arrays".into(),
                    Some(letter) => format!(
                        "the event class '{}' is not supported: RangeKV publishes no events of single fields",
                        char::from(*letter)
                    ),
                    None => "Invalid event class character. Use 'Ag$lshzxeKEtmdnoc'.".into(),
                })
            }
            // Not `Classes::text`, which loses an `n` beside `A`.
            Kind::Events => {
                let mut letters = String::new();
                for letter in typed.iter().copied().map(char::from) {
                    if !letters.contains(letter) {
                        letters.push(letter);
                    }
                }
                Ok(letters)
            }
        }
    }

    /// The name of its record.
    pub fn record_name(&self) -> String {
        format!("{PREFIX}{}", self.name)
    }
}

/// A number of bytes as Redis reads it: `1k` is 1000 and `1kb` is 1024. The units of other settings, such as `KiB`, count too.
fn memory(typed: &[u8]) -> Option<i64> {
    let (digits, unit) = typed.split_at(typed.iter().take_while(|it| it.is_ascii_digit()).count());
    let scale = match &unit.to_ascii_lowercase()[..] {
        b"" | b"b" => 1,
        b"k" => 1_000,
        b"m" => 1_000_000,
        b"g" => 1_000_000_000,
        b"kb" | b"kib" => 1 << 10,
        b"mb" | b"mib" => 1 << 20,
        b"gb" | b"gib" => 1 << 30,
        _ => return None,
    };
    std::str::from_utf8(digits)
        .ok()?
        .parse::<i64>()
        .ok()?
        .checked_mul(scale)
}

/// Valid values of some parameters. The others have their defaults.
#[derive(Clone, Debug, Default)]
pub struct Values(BTreeMap<&'static str, String>);

impl Values {
    /// Reads the records. A value that this version does not understand counts as not set.
    pub fn new(records: &Records) -> Self {
        let stored = |parameter: &Parameter| {
            let value = parameter.check(records.get(&parameter.record_name())?);
            Some((parameter.name, value.ok()?))
        };
        Values(PARAMETERS.into_iter().filter_map(stored).collect())
    }

    /// Sets a parameter. The error is that of [`Parameter::check`].
    pub fn set(&mut self, parameter: &Parameter, typed: &[u8]) -> Result<(), String> {
        self.0.insert(parameter.name, parameter.check(typed)?);
        Ok(())
    }

    /// Whether the parameter is set.
    pub fn has(&self, parameter: &Parameter) -> bool {
        self.0.contains_key(parameter.name)
    }

    /// Whether no parameter is set.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The parameter's value as it is stored, or else its default.
    pub fn text(&self, parameter: &Parameter) -> &str {
        let value = self.0.get(parameter.name);
        value.map_or(parameter.default, String::as_str)
    }

    /// The value of a parameter that is a number.
    pub fn number(&self, parameter: &Parameter) -> i64 {
        self.text(parameter).parse().expect("a checked number")
    }

    /// The value of [`EVENTS`].
    pub fn events(&self) -> Classes {
        Classes::parse(self.text(&EVENTS).as_bytes()).expect("checked classes")
    }

    /// Writes the records of the parameters that are set.
    pub fn store(&self, records: &mut Records) {
        for parameter in PARAMETERS.into_iter().filter(|p| self.has(p)) {
            let value = self.text(parameter).to_owned();
            records.insert(parameter.record_name(), value.into());
        }
    }
}

/// What a `CONFIG SET` changes.
#[derive(Clone, Debug)]
pub struct Change {
    pub(crate) values: Values,
    /// `requirepass`.
    pub(crate) password: Option<users::Change>,
}

impl Change {
    /// As [`users::Change::apply`].
    pub fn apply(&self, records: &mut Records) -> Result<Bytes, String> {
        if let Some(password) = &self.password {
            password.apply(records)?;
        }
        self.values.store(records);
        Ok(reply::ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_sorted_and_its_defaults_are_valid() {
        assert!(PARAMETERS.is_sorted_by_key(|parameter| parameter.name));
        for Parameter { name, default, .. } in PARAMETERS {
            let checked = find(name).unwrap().check(default.as_bytes());
            assert_eq!(checked.as_deref(), Ok(*default));
        }
    }

    #[test]
    fn records_keep_all_classes_and_unknown_values_count_as_not_set() {
        let mut records = Records::from([(TIMEOUT.record_name(), "soon".into())]);
        let mut values = Values::default();
        values.set(&EVENTS, b"AnnEA").unwrap();
        values.store(&mut records);
        let read = Values::new(&records);
        assert_eq!(read.text(&EVENTS), "AnE");
        assert_eq!(Some(read.events()), Classes::parse(b"EAn"));
        assert_eq!(read.number(&TIMEOUT), 0);
    }
}
