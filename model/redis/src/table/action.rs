//! What the router does for a command. Each row of the table names one [`Action`].
//!
//! The router's handlers lie in another crate, so a row can't name a function there. It names a variant instead, and the
//! router has one `match` without a default arm for each family. So a command without a handler does not compile.

use super::spec::Scope;

/// The router's way of handling a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The router sends the command to the ranges of its keys.
    Forward,
    /// As `Forward`, for `GET`. A short string takes the fast path, and a large one is fetched in chunks.
    Get,
    /// The session answers at once.
    Local(Local),
    /// The session answers at once, as a Redis would that keeps its files and replicas by itself.
    Server(ServerCommand),
    /// The command builds or ends the connection's transaction.
    Multi(Multi),
    /// The command begins or ends subscriptions.
    Subscription(Subscription),
    /// The session asks all nodes.
    Broadcast(Broadcast),
    /// The process carries the command out, with the help of other stores.
    Node(NodeCommand),
    /// The router scans the keyspace, range by range.
    Keyspace(KeyspaceCommand),
}

/// Commands about the connection or its frontend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum Local {
    Acl,
    Auth,
    Client,
    /// `ASKING`, `READONLY` and `READWRITE`.
    ClusterOption,
    Command,
    CommandLog,
    Config,
    Echo,
    Hello,
    Info,
    Latency,
    Memory,
    Monitor,
    Ping,
    Quit,
    Reset,
    Select,
    Sentinel,
    Slowlog,
    Time,
}

/// Commands about persistence, replication and modules.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum ServerCommand {
    BgRewriteAof,
    BgSave,
    Failover,
    LastSave,
    Lolwut,
    Module,
    Psync,
    ReplConf,
    ReplicaOf,
    Role,
    SwapDb,
}

/// Commands of transactions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum Multi {
    /// `MULTI`.
    Begin,
    Discard,
    Exec,
    Unwatch,
    Watch,
}

/// `SUBSCRIBE` and its relatives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Subscription {
    /// Subscribes to the names in the arguments.
    Start(Space),
    /// Ends the subscriptions to the names in the arguments, or all of this kind.
    End(Space),
}

/// Kinds of names that clients subscribe to, each with a name space of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// Channels: `SUBSCRIBE`, `PUBLISH`.
    Channel,
    /// Glob patterns of channels: `PSUBSCRIBE`.
    Pattern,
    /// Shard channels: `SSUBSCRIBE`, `SPUBLISH`.
    Shard,
}

impl Space {
    /// All of them.
    pub const ALL: [Space; 3] = [Space::Channel, Space::Pattern, Space::Shard];
}

/// Commands that concern all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Broadcast {
    /// `CLIENT KILL`, `PAUSE`, `UNBLOCK` and `UNPAUSE`.
    Clients,
    /// `CLIENT TRACKING` and `MONITOR`. The session answers, and then tells all nodes what this one wants to hear.
    Listen(Local),
    /// `FUNCTION KILL`.
    KillFunction,
    /// `PUBLISH` and `SPUBLISH`.
    Publish(Space),
    /// `PUBSUB`.
    Subscribers,
    /// `SCRIPT`.
    Scripts,
}

/// Commands that need other stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum NodeCommand {
    /// `ACL SETUSER` and `ACL DELUSER`.
    ChangeUsers,
    Cluster,
    ConfigSet,
    Debug,
    Function,
    Migrate,
    Save,
    Search(Search),
    Shutdown,
    Sync,
    /// `WAIT` and `WAITAOF`.
    Wait,
}

/// The commands `FT.*`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum Search {
    Aggregate,
    AliasAdd,
    AliasDel,
    AliasUpdate,
    Alter,
    Create,
    Cursor,
    DropIndex,
    Explain,
    Info,
    List,
    Search,
    TagVals,
}

/// Commands about all keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum KeyspaceCommand {
    DbSize,
    FlushAll,
    FlushDb,
    Keys,
    RandomKey,
    Scan,
}

impl Action {
    /// Which part of the system answers.
    pub const fn scope(self) -> Scope {
        match self {
            Action::Forward | Action::Get | Action::Multi(Multi::Watch) => Scope::Data,
            Action::Local(_)
            | Action::Server(_)
            | Action::Multi(_)
            | Action::Subscription(_)
            | Action::Broadcast(_) => Scope::Connection,
            Action::Node(_) => Scope::Node,
            Action::Keyspace(_) => Scope::Keyspace,
        }
    }

    /// Whether it is `PUBLISH` or `SPUBLISH`.
    pub fn publishes(self) -> bool {
        matches!(self, Action::Broadcast(Broadcast::Publish(_)))
    }
}
