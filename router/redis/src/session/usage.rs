//! What a frontend's clients have done in the last minute, from the counters of `CLIENT LIST`.
//!
//! A client here is all connections with one host, name and user. So a pool counts as one, and so does a program that connects for each
//! request. Commands pay nothing for this: the counters are collected every ten seconds, when a connection closes, and when somebody asks.
//!
//! Invariant: each command and byte of a connection is collected once.

use super::ClientHandle;
use crate::users::Users;
use bytes::Bytes;
use parking_lot::Mutex;
use rangekv_router::last_minute::{LastMinuteSums, PERIOD_MS, Summable};
use std::collections::BTreeMap;

/// Longer names of clients and users are cut off after so many bytes.
const NAME_BYTES_MAX: usize = 128;

/// The host, name and user that the connections of one client have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientIdentity {
    /// Their address without its port.
    pub host: String,
    /// Of `CLIENT SETNAME`; empty = none.
    pub name: String,
    /// Their user of `ACL`.
    pub user: Bytes,
}

/// Sums over the connections of one client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientUsage {
    /// Answered commands, as `tot-cmds`.
    pub commands: u64,
    /// Bytes from the client, as `tot-net-in`.
    pub received_bytes: u64,
    /// Bytes to the client, as `tot-net-out`.
    pub sent_bytes: u64,
    /// The greatest weight that one connection has had in one collection, and that connection's address.
    pub busiest: (u64, String),
}

impl Summable for ClientUsage {
    fn add(&mut self, more: &ClientUsage) {
        self.commands += more.commands;
        self.received_bytes += more.received_bytes;
        self.sent_bytes += more.sent_bytes;
        if more.busiest > self.busiest {
            self.busiest.clone_from(&more.busiest);
        }
    }

    /// A KiB weighs as much as a command.
    fn weight(&self) -> u64 {
        (self.commands << 10) + self.received_bytes + self.sent_bytes
    }
}

/// The usage of all clients of a frontend.
#[derive(Default)]
pub(super) struct ClientUsageTable(Mutex<CollectedUsage>);

#[derive(Default)]
struct CollectedUsage {
    minute: LastMinuteSums<ClientIdentity, ClientUsage>,
    /// By user, since the start of the process.
    totals: BTreeMap<Bytes, ClientUsage>,
    /// The number of the present period.
    period: u64,
}

impl ClientUsageTable {
    /// Adds what a connection has done since it was last collected.
    pub fn collect(&self, client: &ClientHandle) {
        let [commands, received_bytes, sent_bytes] = client.take_growth();
        let mut usage = ClientUsage {
            commands,
            received_bytes,
            sent_bytes,
            ..ClientUsage::default()
        };
        if usage.weight() == 0 {
            return;
        }
        let (address, user) = (&client.address, client.user());
        usage.busiest = (usage.weight(), address.clone());
        let host = address.rsplit_once(':').map_or(&address[..], |it| it.0);
        let origin = ClientIdentity {
            host: host.to_owned(),
            name: client.name_up_to(NAME_BYTES_MAX),
            user: Bytes::copy_from_slice(&user[..user.len().min(NAME_BYTES_MAX)]),
        };
        let mut collected = self.0.lock();
        collected.minute.add(origin, &usage);
        collected.totals.entry(user).or_default().add(&usage);
    }

    /// Forgets the totals of deleted users.
    pub fn keep_users(&self, users: &Users) {
        let totals = &mut self.0.lock().totals;
        totals.retain(|name, _| users.get(name).is_some());
    }

    /// All that was collected, by user.
    pub fn totals(&self) -> Vec<(Bytes, ClientUsage)> {
        Vec::from_iter(self.0.lock().totals.clone())
    }

    /// Ends the present period if that is due at `now_ms`, after a call of `collect_all`.
    pub fn turn(&self, now_ms: u64, collect_all: impl FnOnce()) {
        let period = now_ms / PERIOD_MS;
        if std::mem::replace(&mut self.0.lock().period, period) < period {
            collect_all();
            self.0.lock().minute.turn();
        }
    }

    /// All that was collected in the last minute.
    pub fn sums(&self) -> BTreeMap<ClientIdentity, ClientUsage> {
        self.0.lock().minute.sums()
    }
}
