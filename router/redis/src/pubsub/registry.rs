//! Subscriptions: names and their subscribers, ordered by name and connection.

use bytes::Bytes;
use rangekv_model_redis::table::action::ChannelKind;
use std::collections::BTreeMap;

/// Subscribers of a name, by connection.
pub type Subscribers<S> = BTreeMap<u64, S>;

/// The subscribers of each channel and pattern. A subscriber is reached by its `S`.
///
/// Invariant: every name has a subscriber.
#[derive(Debug)]
pub struct SubscriptionRegistry<S> {
    spaces: [BTreeMap<Bytes, Subscribers<S>>; 3],
    counts: [usize; 3],
    /// Number of subscriptions of each connection that has any.
    connections: BTreeMap<u64, usize>,
}

impl<S> Default for SubscriptionRegistry<S> {
    fn default() -> Self {
        SubscriptionRegistry {
            spaces: Default::default(),
            counts: [0; 3],
            connections: BTreeMap::new(),
        }
    }
}

impl<S> SubscriptionRegistry<S> {
    /// Adds a subscription of connection `id`. Returns whether it is new.
    pub fn subscribe(&mut self, space: ChannelKind, name: &[u8], id: u64, subscriber: S) -> bool {
        let names = &mut self.spaces[space as usize];
        let subscribers = match names.get_mut(name) {
            Some(subscribers) => subscribers,
            // A copy: a slice would keep the whole buffer in which it was received.
            None => names.entry(Bytes::copy_from_slice(name)).or_default(),
        };
        let new = subscribers.insert(id, subscriber).is_none();
        if new {
            self.counts[space as usize] += 1;
            *self.connections.entry(id).or_default() += 1;
        }
        new
    }

    /// Removes a subscription. Returns whether it existed.
    pub fn unsubscribe(&mut self, space: ChannelKind, name: &[u8], id: u64) -> bool {
        let names = &mut self.spaces[space as usize];
        let Some(subscribers) = names.get_mut(name) else {
            return false;
        };
        let found = subscribers.remove(&id).is_some();
        if subscribers.is_empty() {
            names.remove(name);
        }
        if found {
            self.counts[space as usize] -= 1;
            if let Some(count) = self.connections.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    self.connections.remove(&id);
                }
            }
        }
        found
    }

    /// The subscribers of a name, if it has any.
    pub fn subscribers(&self, space: ChannelKind, name: &[u8]) -> Option<&Subscribers<S>> {
        self.spaces[space as usize].get(name)
    }

    /// All names that have subscribers, in ascending order, with their subscribers.
    pub fn names(&self, space: ChannelKind) -> impl Iterator<Item = (&Bytes, &Subscribers<S>)> {
        self.spaces[space as usize].iter()
    }

    /// Number of names that have subscribers.
    pub fn name_count(&self, space: ChannelKind) -> usize {
        self.spaces[space as usize].len()
    }

    /// Number of subscriptions in a space.
    pub fn count(&self, space: ChannelKind) -> usize {
        self.counts[space as usize]
    }

    /// Number of connections with a subscription.
    pub fn subscriber_count(&self) -> usize {
        self.connections.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        /// Compares a registry with a set of subscriptions: space, name and connection.
        #[test]
        fn is_a_set_of_subscriptions(
            steps in proptest::collection::vec((any::<bool>(), 0..3usize, 0..4u8, 0..4u64), 0..80)
        ) {
            let mut registry = SubscriptionRegistry::default();
            let mut model: BTreeSet<(usize, u8, u64)> = BTreeSet::new();
            for (add, space, name, id) in steps {
                let (at, key) = (ChannelKind::ALL[space], [name]);
                let (changed, expected) = if add {
                    (registry.subscribe(at, &key, id, ()), model.insert((space, name, id)))
                } else {
                    (registry.unsubscribe(at, &key, id), model.remove(&(space, name, id)))
                };
                prop_assert_eq!(changed, expected);
                let mut seen = BTreeSet::new();
                for (index, space) in ChannelKind::ALL.into_iter().enumerate() {
                    for (name, subscribers) in registry.names(space) {
                        prop_assert!(!subscribers.is_empty());
                        seen.extend(subscribers.keys().map(|id| (index, name[0], *id)));
                        let found = registry.subscribers(space, name).map(BTreeMap::len);
                        prop_assert_eq!(found, Some(subscribers.len()));
                    }
                    let names: BTreeSet<u8> = model
                        .iter()
                        .filter(|(at, ..)| *at == index)
                        .map(|(_, name, _)| *name)
                        .collect();
                    prop_assert_eq!(registry.name_count(space), names.len());
                    let count = model.iter().filter(|(at, ..)| *at == index).count();
                    prop_assert_eq!(registry.count(space), count);
                }
                prop_assert_eq!(&seen, &model);
                let ids: BTreeSet<u64> = model.iter().map(|(.., id)| *id).collect();
                prop_assert_eq!(registry.subscriber_count(), ids.len());
            }
        }
    }
}
