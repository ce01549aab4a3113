//! The slowest commands and the busiest clients of all nodes' Redis frontends.
//!
//! Invariant: a caller that may not read keys gets the names of commands and nodes, and numbers. It gets nothing that a client has chosen.

use super::ClusterAdmin;
use super::hot_keys::{SHOWN, top};
use super::key_names::shown;
use super::wire::CtlCommand;
use crate::Node;
use bytes::Bytes;
use rangekv_model_redis::table::spec;
use rangekv_router_redis::session::{ClientIdentity, ClientUsage, SlowEntry};
use serde::{Deserialize, Serialize};
use std::sync::Weak;

/// Older entries of the slow logs are left out, so that an old outage does not hide what is slow now.
const SLOW_AGE_MAX_S: i64 = 3_600;

/// The lists of one node or of all, each in descending order.
#[derive(Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientLoadReport {
    /// By their time. They are the entries of the last hour that `SLOWLOG` still has.
    pub slowest: Vec<SlowCommand>,
    /// By commands in the last minute.
    pub most_commands: Vec<ClientGroupStats>,
    /// By bytes received and sent in the last minute.
    pub most_bytes: Vec<ClientGroupStats>,
    /// The names of the stores that have not answered.
    pub missing: Vec<String>,
    /// The caller's role may read keys. Otherwise all arguments, addresses and names of clients and users are empty.
    pub has_names: bool,
}

/// An entry of a node's `SLOWLOG`.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SlowCommand {
    /// The name of the node that has answered it.
    pub node: String,
    /// When it did, since the Unix epoch, in whole seconds.
    pub at_ms: u64,
    /// From the command's arrival to its reply.
    pub took_us: u64,
    /// Its name, in upper case; `?` = it is none of Redis's.
    pub command: String,
    /// Shortened, and without passwords.
    pub args: Vec<String>,
    /// Of its connection.
    pub address: String,
    /// Of its client; empty = none.
    pub name: String,
}

/// All connections to one node that have the same host, name and user.
#[derive(Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ClientGroupStats {
    /// The node's name.
    pub node: String,
    /// Of the busiest of the connections, which may be closed by now.
    pub address: String,
    /// Of `CLIENT SETNAME`; empty = none.
    pub name: String,
    /// Of `ACL`.
    pub user: String,
    /// Answered in the last minute.
    pub commands: u64,
    /// From the client, in the last minute.
    pub received_bytes: u64,
    /// To the client, in the last minute.
    pub sent_bytes: u64,
}

impl SlowCommand {
    /// Removes all arguments except the first key, if the command has one.
    pub fn keep_first_key(&mut self) {
        let words = [&self.command].into_iter().chain(&self.args);
        let words = Vec::from_iter(words.cloned().map(Bytes::from));
        let at = spec::lookup(&words[0]).and_then(|spec| spec::keys(spec, &words).next());
        self.args = Vec::from_iter(at.and_then(|at| self.args.get(at - 1)).cloned());
    }
}

impl ClientLoadReport {
    /// Sorts the lists, and keeps their beginnings.
    fn ranked(self) -> ClientLoadReport {
        let bytes = |it: &ClientGroupStats| it.received_bytes + it.sent_bytes;
        ClientLoadReport {
            // With a threshold of 0, the log has commands that took less than a microsecond.
            slowest: top(self.slowest, SHOWN, |it| it.took_us.max(1)),
            most_commands: top(self.most_commands, SHOWN, |it| it.commands),
            most_bytes: top(self.most_bytes, SHOWN, bytes),
            ..self
        }
    }

    fn hide_names(&mut self) {
        self.has_names = false;
        for it in &mut self.slowest {
            (it.args, it.address, it.name) = Default::default();
        }
        for it in self.most_commands.iter_mut().chain(&mut self.most_bytes) {
            (it.address, it.name, it.user) = Default::default();
        }
    }
}

/// The lists of this node.
pub fn of_node(node: &Node) -> ClientLoadReport {
    let mut load = ClientLoadReport {
        has_names: true,
        ..ClientLoadReport::default()
    };
    let Some(frontend) = node.activity.redis_frontend.get().and_then(Weak::upgrade) else {
        return load;
    };
    let slow = |entry: SlowEntry| {
        let spec = entry.args.first().and_then(|name| spec::lookup(name));
        SlowCommand {
            node: node.identity.name.clone(),
            at_ms: entry.unix_s.unsigned_abs() * 1_000,
            took_us: entry.took_us,
            command: spec.map_or("?", |it| it.name).to_ascii_uppercase(),
            args: entry.args.iter().skip(1).map(|it| shown(it)).collect(),
            address: entry.address,
            name: entry.name,
        }
    };
    let client = |(origin, usage): (ClientIdentity, ClientUsage)| ClientGroupStats {
        node: node.identity.name.clone(),
        address: usage.busiest.1,
        name: origin.name,
        user: shown(&origin.user),
        commands: usage.commands,
        received_bytes: usage.received_bytes,
        sent_bytes: usage.sent_bytes,
    };
    load.slowest = Vec::from_iter(frontend.slow_commands(SLOW_AGE_MAX_S).into_iter().map(slow));
    load.most_commands = Vec::from_iter(frontend.clients.usage().into_iter().map(client));
    load.most_bytes = load.most_commands.clone();
    load.ranked()
}

/// Asks all stores. What clients have chosen is shown only `with_names`.
pub async fn of_cluster(node: &Node, with_names: bool) -> ClientLoadReport {
    let others = ClusterAdmin::of(node).ask_others::<ClientLoadReport>(CtlCommand::NodeClients);
    let (answers, missing) = others.await;
    let mut all = ClientLoadReport {
        missing,
        ..of_node(node)
    };
    for more in answers {
        all.slowest.extend(more.slowest);
        all.most_commands.extend(more.most_commands);
        all.most_bytes.extend(more.most_bytes);
    }
    if !with_names {
        all.hide_names();
    }
    all.ranked()
}
