//! `SENTINEL`: every node answers as a sentinel, on its usual port, so that clients fail over without a load balancer.
//!
//! The *master* of a name is the node that its clients should use, and the nodes that are no master are its replicas. Every node takes writes, so sentinels that disagree
//! do no harm, and they need no vote. A node that is cut off names no master. Its clients then ask the next sentinel.

use super::slots::{ClusterView, StoreView};
use super::{help, unknown_subcommand};
use crate::session::{RedisFrontend, Session};
use crate::settings::MASTER_NAMES;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_proto::StoreId;

const HELP: &[&str] = &[
    "CKQUORUM <name>",
    "    Answers whether this node can name a master.",
    "GET-MASTER-ADDR-BY-NAME <name>",
    "    Answers the host and port of the node that clients should use.",
    "MASTER <name>",
    "    Describes that node.",
    "MASTERS",
    "    Describes the master of each name of sentinel-master-name.",
    "MYID",
    "    Answers the id of this node.",
    "REPLICAS <name>",
    "    Describes the nodes that are no master. They take writes, too.",
    "SENTINELS <name>",
    "    Describes all nodes but this one.",
];

/// The cluster, as a node describes it to the clients of Sentinel.
#[derive(Clone, Debug, Default)]
pub struct SentinelView {
    /// The stores. One counts as up if clients may use it.
    pub cluster: ClusterView,
    /// Each master name, and the store that its clients should use; empty = this node is cut off.
    pub masters: Vec<(String, StoreId)>,
}

/// The fields of one node.
type Fields = Vec<(&'static str, String)>;

impl SentinelView {
    /// The store that the clients of `name` should use.
    pub fn master(&self, name: &str) -> Option<&StoreView> {
        let (_, master) = self.masters.iter().find(|it| it.0 == name)?;
        self.cluster.store(*master)
    }

    fn all_but(&self, store: Option<StoreId>) -> impl Iterator<Item = &StoreView> {
        let stores = self.cluster.stores.iter();
        stores.filter(move |it| Some(it.id) != store)
    }

    /// The nodes that answer `ROLE` with `slave`. If there are none, all but the master of `name`.
    fn replicas(&self, name: &str) -> impl Iterator<Item = &StoreView> {
        let is_replica = |store: &&StoreView| self.masters.iter().all(|it| it.1 != store.id);
        let has_replicas = self.all_but(None).any(|it| is_replica(&it));
        let others = self.all_but(self.master(name).map(|it| it.id));
        others.filter(move |it| !has_replicas || is_replica(it))
    }

    /// What masters, replicas and sentinels have in common. `here` is the host under which the client has reached this node.
    fn node(&self, store: &StoreView, here: &str, name: String, flags: &str) -> Fields {
        vec![
            ("name", name),
            ("ip", store.host(here).to_owned()),
            ("port", store.port.to_string()),
            ("runid", self.cluster.node_id(store.id)),
            ("flags", flags.into()),
        ]
    }

    fn describe_master(&self, here: &str, name: &str) -> Option<Fields> {
        let (store, flags) = match self.master(name) {
            Some(master) => (master, "master"),
            None => (self.cluster.store(self.cluster.me)?, "s_down,o_down,master"),
        };
        let mut fields = self.node(store, here, name.into(), flags);
        let others = (self.cluster.stores.len() - 1).to_string();
        let quorum = self.cluster.stores.len() / 2 + 1;
        fields.extend([
            ("role-reported", "master".into()),
            ("num-slaves", self.replicas(name).count().to_string()),
            ("num-other-sentinels", others),
            ("quorum", quorum.to_string()),
        ]);
        Some(fields)
    }

    fn describe_replica(&self, here: &str, name: &str, store: &StoreView) -> Fields {
        let (flags, link) = if store.is_up {
            ("slave", "ok")
        } else {
            ("s_down,slave,disconnected", "err")
        };
        let address = format!("{}:{}", store.host(here), store.port);
        let mut fields = self.node(store, here, address, flags);
        fields.push(("role-reported", "slave".into()));
        fields.push(("master-link-status", link.into()));
        if let Some(master) = self.master(name) {
            fields.push(("master-host", master.host(here).into()));
            fields.push(("master-port", master.port.to_string()));
        }
        fields
    }

    fn describe_sentinel(&self, here: &str, store: &StoreView) -> Fields {
        let flags = if store.is_up {
            "sentinel"
        } else {
            "s_down,sentinel,disconnected"
        };
        self.node(store, here, self.cluster.node_id(store.id), flags)
    }
}

fn put(reply: &mut ReplyWriter, fields: &Fields) {
    reply.map(fields.len());
    for (name, value) in fields {
        reply.bulk(name.as_bytes()).bulk(value.as_bytes());
    }
}

fn put_all(reply: &mut ReplyWriter, all: impl Iterator<Item = Fields>) {
    let all = Vec::from_iter(all);
    reply.array(all.len());
    all.iter().for_each(|fields| put(reply, fields));
}

impl RedisFrontend {
    /// The names in `sentinel-master-name`, in its order.
    pub fn master_names(&self) -> Vec<String> {
        let names = self.settings.text(&MASTER_NAMES);
        names.split(',').map(str::to_owned).collect()
    }

    /// Publishes `+switch-master` to this node's subscribers.
    pub fn switch_master(&self, name: &str, from: &StoreView, to: &StoreView) {
        let [from, to] = [from, to].map(|it| format!("{} {}", it.host("127.0.0.1"), it.port));
        let payload = format!("{name} {from} {to}").into();
        self.pubsub.switch_master(&payload);
    }
}

impl Session {
    /// `ROLE` agrees with the sentinels, because their clients check that. `INFO` and `HELLO` don't: some plain clients would refuse to write.
    pub(crate) fn role(&self) -> Bytes {
        let (node, mut reply) = (&self.frontend.node, ReplyWriter::new(self.state.protocol));
        let (cluster, masters) = (node.cluster(), node.masters(&self.frontend.master_names()));
        let is_master = masters.iter().any(|it| it.1 == cluster.me);
        match masters
            .first()
            .filter(|_| !is_master)
            .and_then(|it| cluster.store(it.1))
        {
            Some(master) => {
                reply
                    .array(5)
                    .bulk(b"slave")
                    .bulk(master.host(&self.here()).as_bytes());
                reply.int(master.port.into()).bulk(b"connected").int(0)
            }
            None => reply.array(3).bulk(b"master").int(0).array(0),
        };
        reply.finish()
    }

    pub(crate) fn sentinel_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        if self.frontend.config.is_throwaway || self.is_redis_insight() {
            return Err(CommandError::unknown_command(args).to_reply());
        }
        let names = self.frontend.master_names();
        let (view, here) = (self.frontend.node.sentinel(&names), &self.here());
        let typed = String::from_utf8_lossy(args.get(2).map_or(&[], |it| it));
        let master = view.master(&typed);
        let known = names.iter().find(|name| **name == typed);
        let name = known.ok_or_else(|| {
            let names = names.join(", ");
            reply::error(&format!(
                "ERR No such master with that name: {typed:.100?}. sentinel-master-name is {names}"
            ))
        });
        let mut reply = ReplyWriter::new(self.state.protocol);
        match &args[1].to_ascii_lowercase()[..] {
            b"masters" | b"primaries" => {
                let describe = |name| view.describe_master(here, name);
                put_all(
                    &mut reply,
                    names.iter().map(|it| &it[..]).filter_map(describe),
                );
            }
            b"master" | b"primary" => {
                let alone = || reply::error("ERR this process is no part of a cluster");
                let fields = view.describe_master(here, name?).ok_or_else(alone)?;
                put(&mut reply, &fields);
            }
            b"get-master-addr-by-name" | b"get-primary-addr-by-name" => {
                let Some(master) = master else {
                    return Ok(reply::nil_array(self.state.protocol));
                };
                let (host, port) = (master.host(here), master.port.to_string());
                reply.array(2).bulk(host.as_bytes()).bulk(port.as_bytes());
            }
            b"replicas" | b"slaves" => {
                let describe = |it| view.describe_replica(here, &typed, it);
                put_all(&mut reply, view.replicas(name?).map(describe));
            }
            b"sentinels" => {
                let others = name.map(|_| view.all_but(Some(view.cluster.me)))?;
                put_all(
                    &mut reply,
                    others.map(|it| view.describe_sentinel(here, it)),
                );
            }
            b"ckquorum" => {
                let usable = name.map(|_| view.all_but(None).filter(|it| it.is_up).count())?;
                let said = format!("{usable} usable Sentinels. This node");
                let cut_off = format!("NOQUORUM {said} is cut off from the majority");
                master.ok_or_else(|| reply::error(&cut_off))?;
                return Ok(format!("+OK {said} can name a master\r\n").into());
            }
            b"myid" => _ = reply.bulk(view.cluster.node_id(view.cluster.me).as_bytes()),
            b"failover" => {
                return Err(reply::error(
                    "ERR SENTINEL FAILOVER is not supported. Clients leave a node that is stopped, or after `rangekv ctl store drain`",
                ));
            }
            b"help" => return Ok(help(self.state.protocol, "SENTINEL", HELP)),
            _ => return Err(unknown_subcommand("SENTINEL", &args[1])),
        }
        Ok(reply.finish())
    }
}
