//! What the router does for a command. Each row of the table names one [`RouterAction`].
//!
//! The router's handlers lie in another crate, so a row can't name a function there. It names a variant instead, and the
//! router has one `match` without a default arm for each family. So a command without a handler does not compile.

use super::spec::CommandScope;

/// The router's way of handling a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouterAction {
    /// The router sends the command to the ranges of its keys.
    Forward,
    /// As `Forward`, for `GET`. A short string takes the fast path, and a large one is fetched in chunks.
    Get,
    /// The session answers at once.
    Local(ConnectionCommand),
    /// The session answers at once, as a Redis would that keeps its files and replicas by itself.
    Server(ServerCommand),
    /// The command builds or ends the connection's transaction.
    Multi(TransactionCommand),
    /// The command begins or ends subscriptions.
    Subscription(SubscriptionCommand),
    /// The session asks all nodes.
    Broadcast(BroadcastCommand),
    /// The process carries the command out, with the help of other stores.
    Node(CrossNodeCommand),
    /// The router scans the keyspace, range by range.
    Keyspace(KeyspaceCommand),
}

/// Commands about the connection or its frontend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum ConnectionCommand {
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
pub enum TransactionCommand {
    /// `MULTI`.
    Begin,
    Discard,
    Exec,
    Unwatch,
    Watch,
}

/// `SUBSCRIBE` and its relatives.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SubscriptionCommand {
    /// Subscribes to the names in the arguments.
    Start(ChannelKind),
    /// Ends the subscriptions to the names in the arguments, or all of this kind.
    End(ChannelKind),
}

/// Kinds of names that clients subscribe to, each with a name space of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChannelKind {
    /// Channels: `SUBSCRIBE`, `PUBLISH`.
    Channel,
    /// Glob patterns of channels: `PSUBSCRIBE`.
    Pattern,
    /// Shard channels: `SSUBSCRIBE`, `SPUBLISH`.
    Shard,
}

impl ChannelKind {
    /// All of them.
    pub const ALL: [ChannelKind; 3] = [Self::Channel, Self::Pattern, Self::Shard];
}

/// Commands that concern all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BroadcastCommand {
    /// `ACL LOG`.
    AclLog,
    /// `CLIENT KILL`, `PAUSE`, `UNBLOCK` and `UNPAUSE`.
    Clients,
    /// `CLIENT TRACKING` and `MONITOR`. The session answers, and then tells all nodes what this one wants to hear.
    Listen(ConnectionCommand),
    /// `FUNCTION KILL`.
    KillFunction,
    /// `PUBLISH` and `SPUBLISH`.
    Publish(ChannelKind),
    /// `PUBSUB`.
    Subscribers,
    /// `SCRIPT`.
    Scripts,
}

/// Commands that need other stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum CrossNodeCommand {
    /// `ACL SETUSER` and `ACL DELUSER`.
    ChangeUsers,
    Cluster,
    ConfigSet,
    Debug,
    Function,
    Migrate,
    Save,
    Search(SearchCommand),
    Shutdown,
    Sync,
    /// `WAIT` and `WAITAOF`.
    Wait,
}

/// The commands `FT.*`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[allow(missing_docs)] // A variant has the name of its command.
pub enum SearchCommand {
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

impl RouterAction {
    /// Which part of the system answers.
    pub const fn scope(self) -> CommandScope {
        match self {
            RouterAction::Forward
            | RouterAction::Get
            | RouterAction::Multi(TransactionCommand::Watch) => CommandScope::Data,
            RouterAction::Local(_)
            | RouterAction::Server(_)
            | RouterAction::Multi(_)
            | RouterAction::Subscription(_)
            | RouterAction::Broadcast(_) => CommandScope::Connection,
            RouterAction::Node(_) => CommandScope::Node,
            RouterAction::Keyspace(_) => CommandScope::Keyspace,
        }
    }

    /// Whether it is `PUBLISH` or `SPUBLISH`.
    pub fn publishes(self) -> bool {
        matches!(self, RouterAction::Broadcast(BroadcastCommand::Publish(_)))
    }
}
