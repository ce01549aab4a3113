//! The scripts that this node knows by their SHA-1 hash, for `EVALSHA`.
//!
//! `SCRIPT LOAD` tells all nodes that can be reached, and answers when they know the script. `EVAL` makes a script known
//! on its own node, as in Redis. A node that restarts has forgotten all; clients then send the script again.
//! So a node may also forget them when they take too much memory: first those that came with `EVAL`, then those with the fewest runs for their size.
//! So a client that loads very many scripts does not take those of others that are in use.

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rangekv_model_redis::script::{ScriptSource, memory_max};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Scripts are forgotten when all take more than this, in bytes. On a small store the bound is that of an interpreter.
const BYTES_MAX: usize = 64 << 20;
/// Memory of a script besides its text.
const SCRIPT_BYTES: usize = 200;

/// This node's cache of scripts by their SHA-1 hash, for `EVALSHA`.
#[derive(Default)]
pub struct ScriptCache {
    /// By the hash, as clients write it.
    by_hash: DashMap<String, CachedScript>,
    /// Locked during each change of `by_hash`, so that the bound on memory is exact. Readers don't take it.
    usage: Mutex<ScriptCacheUsage>,
}

#[derive(Default)]
struct ScriptCacheUsage {
    bytes: usize,
    /// Number of scripts that were forgotten to make room.
    evicted: u64,
}

struct CachedScript {
    text: Bytes,
    /// It came with `SCRIPT LOAD`.
    is_loaded: bool,
    runs: AtomicU64,
}

impl CachedScript {
    fn bytes(&self) -> usize {
        SCRIPT_BYTES + self.text.len()
    }
}

impl ScriptCache {
    /// The text of a script.
    pub fn find(&self, name: &[u8]) -> Option<Bytes> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        let script = self.by_hash.get(&name)?;
        script.runs.fetch_add(1, Relaxed);
        Some(script.text.clone())
    }

    /// Remembers a script, and returns its hash.
    pub fn add(&self, source: &ScriptSource, is_loaded: bool) -> String {
        let name = source.name();
        let is_known = |script: &CachedScript| script.is_loaded || !is_loaded;
        if self.by_hash.get(&name).is_some_and(|it| is_known(&it)) {
            return name;
        }
        let mut usage = self.usage.lock();
        // A copy: a slice would keep the whole buffer in which it was received.
        let text = Bytes::copy_from_slice(source.text());
        let script = CachedScript {
            text,
            is_loaded,
            runs: AtomicU64::new(0),
        };
        let bytes_max = BYTES_MAX.min(memory_max());
        let count = self.by_hash.len();
        if usage.bytes + script.bytes() > bytes_max {
            self.by_hash.retain(|_, script| script.is_loaded);
            usage.bytes = self.by_hash.iter().map(|it| it.bytes()).sum();
        }
        if usage.bytes + script.bytes() > bytes_max {
            self.forget_least_used(&mut usage, (bytes_max / 2).saturating_sub(script.bytes()));
        }
        usage.evicted += (count - self.by_hash.len()) as u64;
        usage.bytes += script.bytes();
        if let Some(before) = self.by_hash.insert(name.clone(), script) {
            usage.bytes -= before.bytes();
        }
        name
    }

    /// Forgets all scripts.
    pub fn clear(&self) {
        self.forget_least_used(&mut self.usage.lock(), 0);
    }

    fn forget_least_used(&self, usage: &mut ScriptCacheUsage, kept_bytes: usize) {
        let cost = |it: &CachedScript| it.bytes() as u64 / (1 + 1_000 * it.runs.load(Relaxed));
        let mut all = Vec::from_iter(self.by_hash.iter().map(|it| (cost(&it), it.key().clone())));
        all.sort_unstable();
        while let Some((_, name)) = all.pop_if(|_| usage.bytes > kept_bytes) {
            usage.bytes -= self.by_hash.remove(&name).map_or(0, |it| it.1.bytes());
        }
        self.by_hash.shrink_to_fit();
    }

    /// Number of scripts that were forgotten to make room, since the process started.
    pub fn evicted(&self) -> u64 {
        self.usage.lock().evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_of_eval_make_room_for_loaded_ones() {
        let scripts = ScriptCache::default();
        let source = |text: String| ScriptSource::new(text.into()).unwrap();
        let loaded = scripts.add(&source("return 1".into()), true);
        assert_eq!(loaded, "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
        let long = |n: usize| source(format!("return {n} -- {}", "x".repeat(BYTES_MAX / 3)));
        let names: Vec<String> = (0..3).map(|n| scripts.add(&long(n), false)).collect();
        let known = names
            .iter()
            .map(|name| scripts.find(name.as_bytes()).is_some());
        assert_eq!(known.collect::<Vec<_>>(), [false, false, true]);
        assert_eq!(scripts.evicted(), 2);
        let upper = loaded.to_ascii_uppercase();
        assert_eq!(
            scripts.find(upper.as_bytes()),
            Some(Bytes::from("return 1"))
        );
        (0..3).for_each(|n| drop(scripts.add(&long(n), true)));
        assert!(
            scripts.usage.lock().bytes <= BYTES_MAX,
            "loaded ones are bounded too"
        );
        assert!(scripts.find(loaded.as_bytes()).is_some(), "it is in use");
        scripts.clear();
        assert_eq!(scripts.find(loaded.as_bytes()), None);
    }
}
