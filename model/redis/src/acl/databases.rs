//! The databases of a selector: the rules `db=1,3`, `alldbs` and `resetdbs` of Valkey 9.1.

use super::selector::SYNTAX;
use crate::layout::keys::DatabaseSet;
use crate::number;

/// A set of database numbers. The default has all databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AllowedDatabases(DatabaseSet);

impl Default for AllowedDatabases {
    fn default() -> Self {
        AllowedDatabases::ALL
    }
}

impl AllowedDatabases {
    /// `alldbs`.
    pub const ALL: AllowedDatabases = AllowedDatabases(DatabaseSet::ALL);
    /// `resetdbs`.
    pub const NONE: AllowedDatabases = AllowedDatabases(DatabaseSet::NONE);

    /// Whether `db` is in the set.
    pub fn contains(self, db: u8) -> bool {
        self.0.contains(db)
    }

    /// Whether a channel is shared by all databases, or carries the keyspace events of a database in the set.
    pub fn cover_channel(self, channel: &[u8]) -> bool {
        let rest = channel.strip_prefix(b"__keyspace@");
        let Some(rest) = rest.or_else(|| channel.strip_prefix(b"__keyevent@")) else {
            return true;
        };
        let digits = rest.split(|byte| *byte == b'_').next();
        let db = digits.and_then(number::parse_int);
        let db = db.and_then(|db| u8::try_from(db).ok());
        db.map_or(self == AllowedDatabases::ALL, |db| self.contains(db))
    }

    /// The rule that gives this set. `None` for all databases, since Redis does not know `alldbs`.
    pub fn rule(self) -> Option<Vec<u8>> {
        match self {
            AllowedDatabases::ALL => None,
            AllowedDatabases::NONE => Some(b"resetdbs".to_vec()),
            _ => {
                let all = Vec::from_iter(self.0.iter().map(|db| db.to_string()));
                Some(format!("db={}", all.join(",")).into_bytes())
            }
        }
    }

    /// Reads the list behind `db=`. The error is Valkey's explanation.
    pub(super) fn parse(list: &[u8]) -> Result<Self, &'static str> {
        let mut set = AllowedDatabases::NONE;
        for digits in list.split(|byte| *byte == b',') {
            let db = number::parse_int(digits).ok_or(SYNTAX)?;
            let db = u8::try_from(db).map_err(|_| "The provided database ID is out of range")?;
            set.0.insert(db);
        }
        Ok(set)
    }

    pub(super) fn union(self, other: AllowedDatabases) -> AllowedDatabases {
        AllowedDatabases(self.0.union(other.0))
    }
}
