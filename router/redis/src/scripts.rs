//! The scripts that this node knows by their SHA-1 hash, for `EVALSHA`.
//!
//! `SCRIPT LOAD` tells all nodes that can be reached, and answers when they know the script. `EVAL` makes a script known
//! on its own node, as in Redis. A node that restarts has forgotten all; clients then send the script again.
//! So a node may also forget them when they take too much memory: first those that came with `EVAL`, then all.

use bytes::Bytes;
use parking_lot::RwLock;
use rangekv_model_redis::script::{memory_max, Source};
use std::collections::HashMap;

/// Scripts are forgotten when all take more than this, in bytes. On a small store the bound is that of an interpreter.
const BYTES_MAX: usize = 64 << 20;
/// Memory of a script besides its text.
const SCRIPT_BYTES: usize = 200;

/// See the module's documentation.
#[derive(Default)]
pub struct Scripts(RwLock<ByHash>);

#[derive(Default)]
struct ByHash {
    /// By the hash, as clients write it.
    scripts: HashMap<String, Script>,
    bytes: usize,
    /// Number of scripts that were forgotten to make room.
    evicted: u64,
}

impl ByHash {
    fn clear(&mut self) {
        (self.scripts, self.bytes) = Default::default();
    }
}

struct Script {
    text: Bytes,
    /// It came with `SCRIPT LOAD`.
    is_loaded: bool,
}

impl Script {
    fn bytes(&self) -> usize {
        SCRIPT_BYTES + self.text.len()
    }
}

impl Scripts {
    /// The text of a script.
    pub fn find(&self, name: &[u8]) -> Option<Bytes> {
        let name = std::str::from_utf8(name).ok()?.to_ascii_lowercase();
        let known = self.0.read();
        known.scripts.get(&name).map(|script| script.text.clone())
    }

    /// Remembers a script, and returns its hash.
    pub fn add(&self, source: &Source, is_loaded: bool) -> String {
        let name = source.name();
        let is_known = |script: &Script| script.is_loaded || !is_loaded;
        if self.0.read().scripts.get(&name).is_some_and(is_known) {
            return name;
        }
        let mut known = self.0.write();
        // A copy: a slice would keep the whole buffer in which it was received.
        let text = Bytes::copy_from_slice(source.text());
        let (script, bytes_max) = (Script { text, is_loaded }, BYTES_MAX.min(memory_max()));
        let count = known.scripts.len();
        if known.bytes + script.bytes() > bytes_max {
            known.scripts.retain(|_, script| script.is_loaded);
            known.bytes = known.scripts.values().map(Script::bytes).sum();
        }
        if known.bytes + script.bytes() > bytes_max {
            known.clear();
        }
        known.evicted += (count - known.scripts.len()) as u64;
        known.bytes += script.bytes();
        if let Some(before) = known.scripts.insert(name.clone(), script) {
            known.bytes -= before.bytes();
        }
        name
    }

    /// Forgets all scripts.
    pub fn clear(&self) {
        self.0.write().clear();
    }

    /// Number of scripts that were forgotten to make room, since the process started.
    pub fn evicted(&self) -> u64 {
        self.0.read().evicted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_of_eval_make_room_for_loaded_ones() {
        let scripts = Scripts::default();
        let source = |text: String| Source::new(text.into()).unwrap();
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
        assert_eq!(
            scripts.find(loaded.as_bytes()),
            None,
            "loaded ones are bounded too"
        );
        scripts.add(&source("return 1".into()), true);
        scripts.clear();
        assert_eq!(scripts.find(loaded.as_bytes()), None);
    }
}
