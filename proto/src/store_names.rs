//! The names by which this process prints the ids of stores.
//!
//! A [`StoreId`] prints as its store's name, so logs, operators and errors need no address book. The code that decides never reads
//! the names. Only a real store's process sets any; in the simulation and in tests, ids print as numbers.
//!
//! Invariant: a name stands for one id. A removed store keeps its name until a later store takes it.

use crate::StoreId;
use std::collections::BTreeMap;
use std::sync::{PoisonError, RwLock};

/// Never held while anything is printed or written, so a hung disk can't stop a thread that logs.
static NAMES: RwLock<BTreeMap<StoreId, String>> = RwLock::new(BTreeMap::new());

/// Has `store` print as `name` from now on. An empty name changes nothing.
pub fn set(store: StoreId, name: &str) {
    let mut names = NAMES.write().unwrap_or_else(PoisonError::into_inner);
    let is_superseded = names.range(store..).any(|(_, known)| known == name);
    if !name.is_empty() && !is_superseded {
        names.retain(|_, known| known != name);
        names.insert(store, name.to_owned());
    }
}

pub(crate) fn get(store: StoreId) -> Option<String> {
    let names = NAMES.read().unwrap_or_else(PoisonError::into_inner);
    names.get(&store).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_prints_as_its_name_until_a_later_store_takes_that() {
        // No other test has these ids.
        let (old, new) = (StoreId(7_001), StoreId(7_002));
        let printed = || format!("{old} {new} {:?}", [old, new]);
        set(old, "");
        assert_eq!(printed(), "7001 7002 [s7001, s7002]");
        set(old, "oak");
        assert_eq!(printed(), "oak 7002 [oak, s7002]");
        set(new, "oak");
        set(old, "oak");
        assert_eq!(printed(), "7001 oak [s7001, oak]");
    }
}
