//! `CLUSTER`, `WAIT` and `WAITAOF`, for cluster clients and administrators.
//!
//! What this node knows is answered here, from [`super::slots`]. A command that needs other stores
//! becomes a [`LocalNodeTask`], which the process runs. The connection starts no other command meanwhile.
//!
//! Every node answers for every slot, so no client is ever told `MOVED`: a client with an outdated
//! slot map pays one more hop. `READONLY` and `ASKING` change nothing, since reads are linearizable
//! everywhere and slots do not migrate between nodes.

use super::migrate::{self, Migration};
use super::server_management::KEEPS_NOTHING;
use super::slots::SlotMap;
use super::{arity, debug, functions, help, info, integer, unknown_subcommand};
use crate::session::jobs::keyspace_scan::{KeyspaceScan, KeyspaceScanJob};
use crate::session::jobs::local_node_task::LocalNodeTaskJob;
use crate::session::jobs::rdb_sync::RdbSyncJob;
use crate::session::pipeline::{CommandContext, CommandStage, PendingCommand, StartCondition};
use crate::session::{ClusterMode, Session};
use crate::users::AclChange;
use NodeCommandAction::{Reply, Request, Scan};
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::error::printable;
use rangekv_model_redis::layout::keys::{self, Database};
use rangekv_model_redis::table::action::{CrossNodeCommand, SearchCommand};
use rangekv_model_redis::table::spec;
use rangekv_model_redis::wait::WaitTarget;
use rangekv_model_redis::{number, reply, search};
use rangekv_proto::{StoreId, UserNameHash};
use rangekv_router::stores::StoreSender;
use std::sync::Weak;

/// A task that a connection gives to its process. Stores are named as administrators name them: by name,
/// number, or node id.
#[derive(Clone, Debug)]
pub enum LocalNodeTask {
    /// Counts the replicas besides the leader that hold what was written at `key`.
    Wait {
        /// A key of the write; `None` = the connection has written nothing.
        key: Option<Bytes>,
        /// Replies when this many replicas hold the write.
        replicas: u64,
        /// For `WAITAOF`: whether the leader's own disk must have the write (1) or not (0).
        local: Option<u64>,
        /// Replies after this time at the latest, in milliseconds; 0 = only when enough replicas
        /// hold the write.
        timeout_ms: u64,
        /// Dropped when the client no longer waits.
        waiter: Weak<()>,
        /// Protocol version of the reply.
        protocol: RespVersion,
    },
    /// A command about the placement driver's group.
    Metaraft(MetaraftCommand, RespVersion),
    /// Adds the store at this address to the cluster.
    Meet {
        /// A name or an IP address.
        host: String,
        /// The store's Redis port, or the port that other stores use.
        port: u16,
        /// The port that other stores use, if it was given.
        bus_port: Option<u16>,
    },
    /// Removes a store from the cluster.
    Forget(StoreId),
    /// Makes this store the leader of all ranges in which it has a voter.
    Failover,
    /// A command on the libraries of functions, in the model's encoding. If it changes them, all nodes forget their copies.
    Functions {
        /// See `model/redis/src/functions.rs`.
        command: Bytes,
        /// Whether it may change them.
        changes: bool,
    },
    /// One of the commands `FT.*`, and its user. If it only reads, it ends when the third value has been dropped.
    Search(search::SearchInvocation, UserNameHash, Option<Weak<()>>),
    /// Changes the users, on all nodes.
    Users(AclChange),
    /// Changes the settings, on all nodes.
    Settings(crate::settings::SettingsChange),
    /// Moves keys to another server.
    Migrate(Migration),
    /// Waits for a restore point, if the cluster has a continuous backup.
    Save,
    /// Takes the restore point before the flush of this name. The reply is the point's id, or 0.
    FlushPoint(String),
    /// Answers after so many milliseconds.
    Sleep(u64),
    /// Ends this process. The connection is closed without a reply.
    Shutdown {
        /// Does not wait until other stores lead its ranges.
        now: bool,
    },
}

/// The subcommands of `CLUSTER METARAFT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MetaraftCommand {
    /// Lists the members.
    Members,
    /// Describes the state of the group.
    Status,
    /// Adds a store as a learner.
    AddLearner {
        /// By name, number, or node id.
        store: String,
        /// The address that the store must have; empty = any.
        address: String,
    },
    /// Makes a learner a voter.
    Promote(String),
    /// Removes a store from the group.
    Remove(String),
}

const HELP: &[&str] = &[
    "COUNTKEYSINSLOT <slot>",
    "    Answers how many keys of the database a slot has.",
    "FAILOVER [FORCE]",
    "    Makes this node's store the leader of all ranges of which it has a voter.",
    "FORGET <node-id>",
    "    Takes a store that is down or drained out of the cluster.",
    "GETKEYSINSLOT <slot> <count>",
    "    Answers keys of a slot.",
    "INFO",
    "    Answers how the cluster is, as this node sees it.",
    "KEYSLOT <key>",
    "    Answers the hash slot of a key.",
    "LINKS",
    "    Answers the links to other nodes that are up.",
    "MEET <host> <port> [<bus-port>]",
    "    Gives a store that waits for a cluster its place in this one.",
    "METARAFT MEMBERS|STATUS",
    "    Describes the placement driver's group.",
    "METARAFT ADDLEARNER <store> [<address>]|PROMOTE <store>|REMOVE <store>",
    "    Changes the members of the placement driver's group.",
    "MYID",
    "    Answers the id of this node.",
    "MYSHARDID",
    "    Answers the id of the shard whose slots this node owns.",
    "NODES",
    "    Answers all nodes with the slots that they own.",
    "REPLICAS <node-id>",
    "    Answers the nodes that replicate slots of a node.",
    "SHARDS",
    "    Answers the slots by owner and replicas.",
    "SLOTS",
    "    Answers ranges of slots with their owners and replicas.",
];

/// Subcommands by which administrators of Redis place slots. Here the placement driver does that.
const MANAGED: &[&str] = &[
    "addslots",
    "addslotsrange",
    "bumpepoch",
    "delslots",
    "delslotsrange",
    "flushslots",
    "replicate",
    "reset",
    "saveconfig",
    "set-config-epoch",
    "setslot",
];

impl Session {
    /// Starts a command of `CommandScope::Node`.
    pub(crate) fn start_for_node(
        &mut self,
        action: CrossNodeCommand,
        command: &PendingCommand,
        stores: &dyn StoreSender,
    ) -> CommandStage {
        let (args, CommandContext { db, protocol, .. }) = (&command.args[..], command.context);
        let start = match action {
            CrossNodeCommand::Cluster => self.begin_cluster(args, command.context, stores),
            CrossNodeCommand::Function => functions::start(args, protocol),
            CrossNodeCommand::ConfigSet => self.begin_config_set(command, args),
            CrossNodeCommand::ChangeUsers => self.change_users(command, args).map(Request),
            CrossNodeCommand::Debug => debug::start(args, protocol),
            CrossNodeCommand::Migrate => {
                migrate::parse(args, db).map(|job| Request(LocalNodeTask::Migrate(job)))
            }
            CrossNodeCommand::Save if self.frontend.config.is_throwaway => {
                Err(reply::error(&format!("ERR SAVE {KEEPS_NOTHING}")))
            }
            CrossNodeCommand::Save => Ok(Request(LocalNodeTask::Save)),
            CrossNodeCommand::Search(name) => Ok(Request(self.search(name, args, db, protocol))),
            CrossNodeCommand::Shutdown => migrate::shutdown(args).map(Request),
            CrossNodeCommand::Sync => return RdbSyncJob::start(self, command),
            // Earlier writes must have been answered.
            CrossNodeCommand::Wait if !self.may_start(command, StartCondition::AllCalls) => {
                return CommandStage::Waiting;
            }
            CrossNodeCommand::Wait => self.wait(args, protocol).map(Request),
        };
        match start {
            Ok(Reply(reply)) | Err(reply) => CommandStage::Done(reply),
            Ok(Scan(scan)) => KeyspaceScanJob::start_with(self, command, scan, stores),
            Ok(Request(request)) => LocalNodeTaskJob::start(self, command, request),
        }
    }

    /// The request for a command `FT.*`.
    pub(crate) fn search(
        &self,
        name: SearchCommand,
        args: &[Bytes],
        db: Database,
        protocol: RespVersion,
    ) -> LocalNodeTask {
        // A cursor goes on with the rights of its aggregation.
        let command = if name == SearchCommand::Cursor {
            b"ft.aggregate"
        } else {
            &args[0][..]
        };
        let spec = spec::lookup(command).expect("it has a row");
        let rights = Some(&self.login.user.rights)
            .filter(|it| !it.allow_everything())
            .map(|it| it.narrowed(spec, db.number, args));
        let command = search::SearchInvocation {
            name,
            args: args.to_vec(),
            db,
            protocol,
            rights,
        };
        let reader = spec.is_readonly().then(|| self.ending.reader());
        LocalNodeTask::Search(command, self.login.tag, reader)
    }

    /// Answers `WAIT` or `WAITAOF` in an executed transaction with the number of replicas that hold
    /// the write now. As in Redis, they do not wait there. Returns the reply, or `None` if it comes
    /// later.
    pub(crate) fn count_replicas(
        &mut self,
        number: u64,
        place: usize,
        args: &[Bytes],
        protocol: RespVersion,
    ) -> Option<Bytes> {
        let mut node_request = match self.wait(args, protocol) {
            Ok(node_request) => node_request,
            Err(error) => return Some(error),
        };
        if let LocalNodeTask::Wait {
            replicas, local, ..
        } = &mut node_request
        {
            *replicas = 0;
            *local = local.map(|_| 0);
        }
        self.request(node_request, number, place)
    }

    fn slot_map(&mut self, stores: &dyn StoreSender) -> SlotMap {
        self.calls.refresh();
        let map = SlotMap::new(self.frontend.node.cluster(), self.calls.routes().routes());
        if !map.is_served() {
            // The routes may be out of date. Newer ones are requested for the next client that
            // asks.
            stores.want_route(&keys::slot_start(0));
        }
        map
    }

    /// The host under which the client has reached this node.
    pub(super) fn here(&self) -> String {
        if self.client.is_on_unix_socket() {
            return "127.0.0.1".into();
        }
        let address = &self.client.local_address;
        let host = address.rsplit_once(':').map_or("", |(host, _)| host);
        host.trim_matches(['[', ']']).to_owned()
    }

    /// Whether the client is Redis Insight. It takes a server for a sentinel as soon as that answers `SENTINEL`, whatever `INFO` says.
    pub(super) fn is_redis_insight(&self) -> bool {
        self.state.name.starts_with("redisinsight")
    }

    /// Whether the client takes a server for a Redis Cluster as soon as that answers `CLUSTER`, whatever `INFO` says. It would then
    /// refuse other databases, and keys of several slots. Only its names tell it from a client that wants those answers.
    fn probes_for_cluster(&self) -> bool {
        let is_stack_exchange =
            self.state.lib_name.starts_with("SE.Redis") || self.state.name.contains("(SE.Redis-");
        self.is_redis_insight() || is_stack_exchange
    }

    /// Refuses a command of Redis Cluster if the frontend is [standalone](ClusterMode::Refused).
    pub(crate) fn as_cluster(&self) -> Result<(), Bytes> {
        let mode = self.frontend.config.cluster_mode;
        if mode == ClusterMode::Refused
            || mode == ClusterMode::Answered && self.probes_for_cluster()
        {
            return Err(reply::error(
                "ERR This instance has cluster support disabled",
            ));
        }
        Ok(())
    }

    fn begin_cluster(
        &mut self,
        args: &[Bytes],
        context: CommandContext,
        stores: &dyn StoreSender,
    ) -> Result<NodeCommandAction, Bytes> {
        self.as_cluster()?;
        let sub = String::from_utf8_lossy(&args[1]).to_ascii_lowercase();
        if MANAGED.contains(&sub.as_str()) {
            let text = "ERR slots are managed by the placement driver";
            return Err(reply::error(text));
        }
        let protocol = context.protocol;
        let text = |text: &str| info::reply(text, protocol);
        Ok(Reply(match (sub.as_str(), &args[2..]) {
            ("info", []) => text(&self.slot_map(stores).info()),
            ("nodes", []) => text(&self.slot_map(stores).nodes(&self.here())),
            // Its map would name only itself. A client that took it would ask no other node again.
            ("slots" | "shards", []) if self.frontend.node.cluster().is_cut_off => reply::error(
                "CLUSTERDOWN this node is cut off from the other stores; ask another one",
            ),
            ("slots", []) => self.slot_map(stores).slots(&self.here(), protocol),
            ("shards", []) => self.slot_map(stores).shards(&self.here(), protocol),
            ("myid", []) => {
                let view = self.frontend.node.cluster();
                reply::bulk(view.node_id(view.me).as_bytes())
            }
            ("myshardid", []) => {
                let view = self.frontend.node.cluster();
                reply::bulk(view.shard_id(view.me).as_bytes())
            }
            // Nodes do not vote on failures.
            ("count-failure-reports", [id]) => self.known_node(id).map(|_| reply::int(0))?,
            ("links", []) => self.frontend.node.cluster().links(protocol),
            ("replicas" | "slaves", [id]) => {
                let master = self.known_node(id)?;
                let map = self.slot_map(stores);
                map.replicas(master, &self.here(), protocol)
            }
            ("help", []) => help(protocol, "CLUSTER", HELP),
            ("keyslot", [key]) => reply::int(i64::from(keys::slot(key))),
            ("countkeysinslot", [slot]) => {
                let slot = slot_number(slot)?.ok_or_else(|| reply::error("ERR Invalid slot"))?;
                return Ok(Scan(KeyspaceScan::slot(slot, None, context.db, protocol)));
            }
            ("getkeysinslot", [slot, count]) => {
                let (slot, count) = (slot_number(slot)?, usize::try_from(integer(count)?));
                let (Some(slot), Ok(count)) = (slot, count) else {
                    return Err(reply::error("ERR Invalid slot or number of keys"));
                };
                let keyspace_scan = KeyspaceScan::slot(slot, Some(count), context.db, protocol);
                return Ok(Scan(keyspace_scan));
            }
            ("meet", [host, port]) => return meet(host, port, None),
            ("meet", [host, port, bus]) => return meet(host, port, Some(bus)),
            ("forget", [id]) => {
                let store = self.known_node(id)?;
                if store == self.frontend.node.cluster().me {
                    let text = "ERR I tried hard but I can't forget myself...";
                    return Err(reply::error(text));
                }
                return Ok(Request(LocalNodeTask::Forget(store)));
            }
            ("failover", []) => return Ok(Request(LocalNodeTask::Failover)),
            // An election does not need the old leader.
            ("failover", [how]) if how.eq_ignore_ascii_case(b"force") => {
                return Ok(Request(LocalNodeTask::Failover));
            }
            ("failover", [how]) if how.eq_ignore_ascii_case(b"takeover") => {
                let text = "ERR TAKEOVER would lead without a majority, which no store does";
                return Err(reply::error(text));
            }
            ("failover", _) => return Err(reply::error("ERR syntax error")),
            ("metaraft", [sub, rest @ ..]) => {
                let metaraft = metaraft(sub, rest)?;
                return Ok(Request(LocalNodeTask::Metaraft(metaraft, protocol)));
            }
            ("meet", _) => return Err(arity("cluster|meet")),
            _ => return Err(unknown_subcommand("CLUSTER", &args[1])),
        }))
    }

    fn known_node(&self, id: &[u8]) -> Result<StoreId, Bytes> {
        let view = self.frontend.node.cluster();
        let unknown = || reply::error(&format!("ERR Unknown node {}", printable(id)));
        view.find(id).map(|store| store.id).ok_or_else(unknown)
    }

    /// `WAIT numreplicas timeout`, `WAITAOF numlocal numreplicas timeout`.
    fn wait(&mut self, args: &[Bytes], protocol: RespVersion) -> Result<LocalNodeTask, Bytes> {
        let target = WaitTarget::parse(args).map_err(|error| error.to_reply())?;
        if self.frontend.config.is_throwaway && target.local.is_some() {
            return Err(reply::error(&format!("ERR WAITAOF {KEEPS_NOTHING}")));
        }
        Ok(LocalNodeTask::Wait {
            key: self.last_write.as_ref().map(|it| it.key.clone()),
            replicas: target.replicas,
            local: target.local,
            timeout_ms: target.timeout_ms,
            waiter: self.ending.waiter(),
            protocol,
        })
    }
}

/// The way in which a command of `CommandScope::Node` is answered.
pub(crate) enum NodeCommandAction {
    Reply(Bytes),
    Scan(KeyspaceScan),
    Request(LocalNodeTask),
}

/// The slot of this number; `None` if it does not exist.
fn slot_number(arg: &[u8]) -> Result<Option<u16>, Bytes> {
    let slot = u16::try_from(integer(arg)?).ok();
    Ok(slot.filter(|slot| *slot < keys::SLOTS))
}

fn meet(host: &[u8], port: &[u8], bus: Option<&Bytes>) -> Result<NodeCommandAction, Bytes> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(256)]).into_owned();
    let number = |arg: &[u8], what: &str| {
        let invalid = || reply::error(&format!("ERR Invalid {what} specified: {}", text(arg)));
        let port = number::parse_int(arg).ok_or_else(invalid)?;
        Ok::<_, Bytes>(u16::try_from(port).ok().filter(|port| *port > 0))
    };
    let bus_port = bus.map(|bus| number(bus, "bus port")).transpose()?;
    let invalid = || {
        let address = format!("{}:{}", text(host), text(port));
        reply::error(&format!("ERR Invalid node address specified: {address}"))
    };
    let port = number(port, "base port")?.ok_or_else(invalid)?;
    let bus_port = bus_port.map(|port| port.ok_or_else(invalid)).transpose()?;
    let host = std::str::from_utf8(host).map_err(|_| invalid())?;
    if host.is_empty() || !host.bytes().all(|b| b.is_ascii_graphic()) {
        return Err(invalid());
    }
    Ok(Request(LocalNodeTask::Meet {
        host: host.to_owned(),
        port,
        bus_port,
    }))
}

fn metaraft(sub: &Bytes, rest: &[Bytes]) -> Result<MetaraftCommand, Bytes> {
    let name = String::from_utf8_lossy(sub).to_ascii_lowercase();
    let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
    Ok(match (name.as_str(), rest) {
        ("members", []) => MetaraftCommand::Members,
        ("status", []) => MetaraftCommand::Status,
        ("addlearner", [store] | [store, _]) => MetaraftCommand::AddLearner {
            store: text(store),
            address: rest.get(1).map_or_default(text),
        },
        ("promote", [store]) => MetaraftCommand::Promote(text(store)),
        ("remove", [store]) => MetaraftCommand::Remove(text(store)),
        ("members" | "status" | "addlearner" | "promote" | "remove", _) => {
            return Err(arity(&format!("cluster|metaraft|{name}")));
        }
        _ => return Err(unknown_subcommand("CLUSTER METARAFT", sub)),
    })
}
