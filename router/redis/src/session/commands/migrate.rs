//! `MIGRATE` and `SHUTDOWN`: what they ask of the node.

use super::cluster::LocalNodeTask;
use super::integer;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::{number, reply};
use std::collections::BTreeSet;

/// A `MIGRATE`: keys that move to another server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Migration {
    /// A name or an IP address.
    pub host: String,
    /// The other server's port.
    pub port: u16,
    /// Database of the keys here.
    pub from_db: Database,
    /// Database of the keys there, as it was typed: the other server may have more databases.
    pub to_db: i64,
    /// The other server has this long to answer, in milliseconds, each time that it is asked.
    pub timeout_ms: u64,
    /// The keys stay here as well.
    pub copies: bool,
    /// The keys replace others that have the same names there.
    pub replaces: bool,
    /// The arguments of an `AUTH` before anything else; empty = none is sent.
    pub auth: Vec<Bytes>,
    /// Names of the keys, each once.
    pub keys: Vec<Bytes>,
}

/// `MIGRATE host port key|"" database timeout [COPY] [REPLACE] [AUTH password | AUTH2 user password] [KEYS key …]`.
/// `Err` is the reply to wrong arguments.
pub(crate) fn parse(args: &[Bytes], from_db: Database) -> Result<Migration, Bytes> {
    let (mut copies, mut replaces) = (false, false);
    let mut auth = Vec::new();
    let mut keys = vec![args[3].clone()];
    let mut rest = &args[6..];
    while let [option, behind @ ..] = rest {
        rest = match (&option.to_ascii_lowercase()[..], behind) {
            (b"copy", _) => {
                copies = true;
                behind
            }
            (b"replace", _) => {
                replaces = true;
                behind
            }
            (b"auth", [password, behind @ ..]) => {
                auth = vec![password.clone()];
                behind
            }
            (b"auth2", [user, password, behind @ ..]) => {
                auth = vec![user.clone(), password.clone()];
                behind
            }
            (b"keys", names) => {
                if !args[3].is_empty() {
                    return Err(reply::error(
                        "ERR When using MIGRATE KEYS option, the key argument must be set to the empty string",
                    ));
                }
                let mut seen = BTreeSet::new();
                keys = names.to_vec();
                keys.retain(|name| seen.insert(name.clone()));
                &[]
            }
            _ => return Err(CommandError::Syntax.to_reply()),
        };
    }
    let timeout_ms = integer(&args[5])?;
    let to_db = integer(&args[4])?;
    let port = number::parse_int(&args[2]).and_then(|port| u16::try_from(port).ok());
    Ok(Migration {
        host: String::from_utf8_lossy(&args[1]).into_owned(),
        port: port.ok_or_else(|| reply::error("ERR Invalid port"))?,
        from_db,
        to_db,
        // As in Redis.
        timeout_ms: if timeout_ms > 0 { timeout_ms } else { 1000 } as u64,
        copies,
        replaces,
        auth,
        keys,
    })
}

/// `SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE] [ABORT]`. Nothing is unsaved, so only `NOW` makes a difference.
pub(crate) fn shutdown(args: &[Bytes]) -> Result<LocalNodeTask, Bytes> {
    let (mut save, mut now, mut abort) = (None, false, false);
    let mut is_wrong = false;
    for option in &args[1..] {
        match &option.to_ascii_lowercase()[..] {
            b"save" => is_wrong |= save.replace(true) == Some(false),
            b"nosave" => is_wrong |= save.replace(false) == Some(true),
            b"now" => now = true,
            b"force" => {}
            b"abort" => abort = true,
            _ => is_wrong = true,
        }
    }
    if is_wrong || abort && args.len() > 2 {
        return Err(CommandError::Syntax.to_reply());
    }
    if abort {
        return Err(reply::error("ERR No shutdown in progress."));
    }
    Ok(LocalNodeTask::Shutdown { now })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<Bytes> {
        line.split(' ').map(|word| word.to_owned().into()).collect()
    }

    #[test]
    fn options_of_a_migration() {
        let parsed = |line| parse(&words(line), Database::new(3));
        let one = parsed("MIGRATE h 7 k 1 0").unwrap();
        assert_eq!((one.port, one.from_db.number, one.to_db), (7, 3, 1));
        assert_eq!((one.timeout_ms, &one.keys[..]), (1000, &words("k")[..]));
        let many = parsed("MIGRATE h 7  0 5 COPY REPLACE AUTH2 u p KEYS a b a").unwrap();
        assert!(many.copies && many.replaces);
        assert_eq!((many.auth, many.keys), (words("u p"), words("a b")));
        let syntax = CommandError::Syntax.to_reply();
        for line in [
            "MIGRATE h 7 k 0 5 AUTH",
            "MIGRATE h 7 k 0 5 AUTH2 u",
            "MIGRATE h 7 k 0 5 x",
        ] {
            assert_eq!(parsed(line), Err(syntax.clone()), "{line}");
        }
    }
}
