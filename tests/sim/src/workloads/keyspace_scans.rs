//! Checks keyspace scans, the commands that visit all ranges. A key that exists from a scan's first command to its last
//! reply must be found. No key is found twice, and no key is found that was never written. Meanwhile ranges split, move and change
//! leaders.
//!
//! Permanent keys, which are written once and never deleted, show whether a key was missed. After an error reply the
//! client tries again.

use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_router_redis::reply;
use std::collections::{BTreeMap, BTreeSet};

/// A command that scans all ranges.
#[derive(Clone, Debug)]
pub enum KeyspaceScan {
    /// One call of `SCAN`.
    Scan,
    /// `KEYS *`, `KEYS keep-*`.
    Keys {
        /// Whether the pattern matches only permanent keys.
        kept_only: bool,
        /// Position at which the command was sent.
        began: u64,
    },
    /// `DBSIZE`
    Count {
        /// Position at which the command was sent.
        began: u64,
    },
    /// `RANDOMKEY`
    Random {
        /// Position at which the command was sent.
        began: u64,
    },
}

/// All names that may exist, and the permanent keys with the positions of their confirmation.
type Names<'a> = (&'a BTreeSet<Bytes>, &'a BTreeMap<Bytes, u64>);

/// A scan over several calls, possibly through several stores.
#[derive(Debug)]
struct Scan {
    cursor: Bytes,
    began: u64,
    kept_only: bool,
    found: BTreeSet<Bytes>,
    /// A cursor was used twice, so keys may be found twice.
    repeated: bool,
}

/// The keyspace scans of one client.
#[derive(Debug, Default)]
pub struct KeyspaceScans {
    scan: Option<Scan>,
}

/// Prefix of the names of permanent keys.
pub const KEPT: &str = "keep-";

fn words(words: &[&str]) -> Vec<Bytes> {
    words
        .iter()
        .map(|w| Bytes::copy_from_slice(w.as_bytes()))
        .collect()
}

impl KeyspaceScans {
    /// The next command, and how to check its reply.
    pub fn next(&mut self, rng: &mut SmallRng, position: u64) -> (KeyspaceScan, Vec<Bytes>) {
        let began = position;
        let pattern = format!("{KEPT}*");
        if self.scan.is_none() {
            match rng.random_range(0..6) {
                0 => return (KeyspaceScan::Count { began }, words(&["DBSIZE"])),
                1 => return (KeyspaceScan::Random { began }, words(&["RANDOMKEY"])),
                2 => {
                    let kept_only = false;
                    return (
                        KeyspaceScan::Keys { kept_only, began },
                        words(&["KEYS", "*"]),
                    );
                }
                3 => {
                    let kept_only = true;
                    return (
                        KeyspaceScan::Keys { kept_only, began },
                        words(&["KEYS", &pattern]),
                    );
                }
                n => {
                    self.scan = Some(Scan {
                        cursor: Bytes::from_static(b"0"),
                        began,
                        kept_only: n == 4,
                        found: BTreeSet::new(),
                        repeated: false,
                    });
                }
            }
        }
        let scan = self.scan.as_ref().expect("begun");
        let mut args = words(&["SCAN"]);
        args.push(scan.cursor.clone());
        args.extend(words(&["COUNT", &rng.random_range(1..40).to_string()]));
        if scan.kept_only {
            args.extend(words(&["MATCH", &pattern]));
        }
        (KeyspaceScan::Scan, args)
    }

    /// The keyspace scans after the cluster has recovered.
    pub fn last(began: u64) -> [(KeyspaceScan, Vec<Bytes>); 2] {
        let kept_only = false;
        [
            (
                KeyspaceScan::Keys { kept_only, began },
                words(&["KEYS", "*"]),
            ),
            (KeyspaceScan::Count { began }, words(&["DBSIZE"])),
        ]
    }

    /// A call of the scan will get no reply.
    pub fn lost(&mut self) {
        if let Some(scan) = &mut self.scan {
            scan.repeated = true;
        }
    }

    /// Checks a reply. Returns whether the scan is complete. An error is a bug that was found.
    pub fn heard(
        &mut self,
        keyspace_scan: KeyspaceScan,
        reply: &Bytes,
        names: Names<'_>,
    ) -> Result<bool, String> {
        if reply.starts_with(b"-CLUSTERDOWN ") || reply.starts_with(b"-TRYAGAIN ") {
            self.lost();
            return Ok(false);
        }
        let nonsense = || format!("{keyspace_scan:?} is answered {}", reply.escape_ascii());
        match keyspace_scan {
            KeyspaceScan::Keys { kept_only, began } => {
                let mut found = BTreeSet::new();
                collect(reply, &mut found, true).ok_or_else(nonsense)??;
                judge(&found, began, kept_only, names)?;
            }
            KeyspaceScan::Count { began } => {
                let count = reply::int(reply).ok_or_else(nonsense)?;
                let least = names.1.values().filter(|at| **at <= began).count() as i64;
                if count < least || count > names.0.len() as i64 {
                    return Err(format!(
                        "DBSIZE is {count}; {least} keys stay, and {} may be",
                        names.0.len()
                    ));
                }
            }
            KeyspaceScan::Random { began } => {
                let found = reply::bulk(reply).ok_or_else(nonsense)?;
                let stays = names.1.values().any(|at| *at <= began);
                match found {
                    Some(key) if !names.0.contains(&key) => {
                        return Err(format!("RANDOMKEY found {key:?}, which nobody wrote"));
                    }
                    None if stays => return Err("RANDOMKEY found nothing".to_string()),
                    _ => {}
                }
            }
            KeyspaceScan::Scan => {
                let parts = reply::array(reply).ok_or_else(nonsense)?;
                let [cursor, page] = &parts[..] else {
                    return Err(nonsense());
                };
                let cursor = reply::bulk(cursor).flatten().ok_or_else(nonsense)?;
                let scan = self.scan.as_mut().ok_or_else(nonsense)?;
                collect(page, &mut scan.found, !scan.repeated).ok_or_else(nonsense)??;
                scan.repeated = false;
                if cursor[..] != b"0"[..] {
                    scan.cursor = cursor;
                    return Ok(false);
                }
                let scan = self.scan.take().expect("just seen");
                judge(&scan.found, scan.began, scan.kept_only, names)?;
            }
        }
        Ok(true)
    }
}

/// Adds the keys of an array to `found`; `None` if `reply` is no array.
fn collect(reply: &Bytes, found: &mut BTreeSet<Bytes>, once: bool) -> Option<Result<(), String>> {
    for element in reply::array(reply)? {
        let key = reply::bulk(&element)??;
        if !found.insert(key.clone()) && once {
            return Some(Err(format!("a keyspace scan found {key:?} twice")));
        }
    }
    Some(Ok(()))
}

fn judge(
    found: &BTreeSet<Bytes>,
    began: u64,
    kept_only: bool,
    (may, kept): Names<'_>,
) -> Result<(), String> {
    if let Some((missed, _)) = kept
        .iter()
        .find(|(name, at)| **at <= began && !found.contains(*name))
    {
        return Err(format!(
            "a keyspace scan over {} keys missed {missed:?}, which was there all the time",
            found.len()
        ));
    }
    let wanted =
        |name: &Bytes| may.contains(name) && (!kept_only || name.starts_with(KEPT.as_bytes()));
    match found.iter().find(|name| !wanted(name)) {
        Some(unknown) => Err(format!(
            "a keyspace scan found {unknown:?}, which is not there"
        )),
        None => Ok(()),
    }
}
