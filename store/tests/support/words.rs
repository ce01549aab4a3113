//! The language that the ranges of a script speak.

use super::*;

/// `set K V`, `get K`, `setnx K V`, `incr K`, `del K`, `absent K`, `keys K`, `clear K`, `get minute`: enough to see how
/// evaluation works. `put K V` is a `set` that names its key, as the commands of a group must.
pub struct Words;

impl Evaluator for Words {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        let text = String::from_utf8_lossy(command).into_owned();
        let words: Vec<&str> = text.split(' ').collect();
        let text_of =
            |v: Option<Bytes>| v.map_or("nil".into(), |v| String::from_utf8_lossy(&v).into_owned());
        match words[..] {
            ["set" | "put", k, v] => {
                txn.put(k.to_owned(), v.to_owned());
                "ok".into()
            }
            ["setnx", k, v] => match txn.get(k.as_bytes()) {
                Some(_) => "exists".into(),
                None => {
                    txn.put(k.to_owned(), v.to_owned());
                    "ok".into()
                }
            },
            ["incr", k] => {
                let n: u64 = text_of(txn.get(k.as_bytes())).parse().unwrap_or(0);
                txn.put(k.to_owned(), (n + 1).to_string());
                (n + 1).to_string().into()
            }
            // Returns the time of the evaluation, in minutes.
            ["get", "minute"] => (context.now_ms / 60_000).to_string().into(),
            ["get", k] => text_of(txn.get(k.as_bytes())).into(),
            // Takes so long that another thread evaluates it.
            ["get", k, "slowly"] => {
                txn.foresee(u32::MAX as usize);
                text_of(txn.get(k.as_bytes())).into()
            }
            ["del", k] => {
                txn.delete(k.to_owned());
                "ok".into()
            }
            // Refuses a transaction if the key exists.
            ["absent", k] => match txn.get(k.as_bytes()) {
                Some(_) => {
                    txn.refuse();
                    "exists".into()
                }
                None => "ok".into(),
            },
            // All keys from `k` on.
            ["keys", k] => {
                let mut keys = Vec::new();
                txn.scan(k.as_bytes(), context.end, &mut |key, _| {
                    keys.push(String::from_utf8_lossy(key).into_owned());
                    ControlFlow::Continue(())
                });
                keys.join(" ").into()
            }
            // Removes all keys from `k` on, or only the first ones if spans can't be cleared.
            ["clear", k] => {
                let end = match context.end {
                    [] => b"~",
                    end => end,
                };
                let least = txn.clears_from().unwrap_or(2);
                let mut first = Vec::new();
                txn.scan(k.as_bytes(), end, &mut |key, _| {
                    first.push(Bytes::copy_from_slice(key));
                    if first.len() < least {
                        ControlFlow::Continue(())
                    } else {
                        ControlFlow::Break(())
                    }
                });
                if let Some(start) = first.first().filter(|_| first.len() >= least) {
                    let stopped = txn.clear_span(start.clone(), Bytes::copy_from_slice(end));
                    if stopped > start {
                        return format!("cleared up to {}", text_of(Some(stopped))).into();
                    }
                }
                let removed = format!("removed {}", first.len());
                first.into_iter().for_each(|key| txn.delete(key));
                removed.into()
            }
            _ => format!("what is {text:?}?").into(),
        }
    }

    fn split_key(&self, _: &[u8], _: &[u8], near: &[u8]) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(near))
    }

    /// `list/1` belongs to `list`.
    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        record.split(|byte| *byte == b'/').next().unwrap_or(record)
    }

    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        let key = command.strip_prefix(b"get ");
        let key = key.and_then(|rest| rest.strip_suffix(b" slowly"));
        let put = || {
            command
                .strip_prefix(b"put ")?
                .split(|it| *it == b' ')
                .next()
        };
        key.or_else(put)
            .map(Bytes::copy_from_slice)
            .into_iter()
            .collect()
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        !command.starts_with(b"del") && !command.starts_with(b"clear")
    }
}
