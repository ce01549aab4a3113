//! The table of commands: a row for each, with the function that carries it out.
//!
//! Arities, key positions and flags are those that Redis 7.4 documents. A command on data is evaluated in the range of
//! its keys, so its row names a function of this crate. The other commands concern the connection, the node or the whole
//! keyspace. The router answers them: `router/redis/src/session/`.
//!
//! Invariant: the rows are sorted by name, lower case.

use super::spec::{Flags, Group, Scope, Spec};
use crate::call::{Call, Outcome};
use crate::error::CommandError;
use crate::layout::position::End::{Left, Right};
use crate::layout::value::Kind;
use crate::types::generic::expire::{Origin, Unit};
use crate::types::generic::{dump, expire, keyspace, memory, object, scan, sort};
use crate::types::geo::Search::{self, AroundMember, AroundPlace};
use crate::types::hash::{self, hash_expiry};
use crate::types::set::set_algebra::SetOperation::{Difference, Intersection, Union};
use crate::types::set::{self, set_algebra};
use crate::types::string::{self, bitfield, bitmap, counter, lcs, string_edit};
use crate::types::zset::zset_algebra::Output::{Count, Members, Stored};
use crate::types::zset::zset_range::By;
use crate::types::zset::{self, zset_algebra, zset_pop, zset_range};
use crate::types::{geo, hyperloglog, list, stream};
use crate::{blocking, exec, script};
use Group::{
    Bitmap, Cluster, Connection, Generic, Geo, Hash, HyperLogLog, List, PubSub, Scripting, Server,
    Set, SortedSet as Zset, Stream, String as Str, Transactions,
};
use Origin::{Epoch, Now};
use Scope::{Connection as Here, FanOutArray, FanOutRecords, FanOutSum, Keyspace, Lcs, Node};
use Unit::{Milliseconds, Seconds};

/// Carries out a command whose number of arguments fits its arity.
pub(crate) type Handler = fn(&mut Call<'_, '_>) -> Outcome;

/// Index of the first key, of the last one, and the distance between keys, as in [`Spec`].
type Keys = (u8, i8, u8);

const NONE: Keys = (0, 0, 0);
const ONE: Keys = (1, 1, 1);
const TWO: Keys = (1, 2, 1);
const MANY: Keys = (1, -1, 1);
const PAIRS: Keys = (1, -1, 2);
const ALL_BUT_LAST: Keys = (1, -2, 1);

const READ: Flags = Flags::READONLY;
const READ_FAST: Flags = READ.and(Flags::FAST);
const WRITE: Flags = Flags::WRITE;
const WRITE_FAST: Flags = WRITE.and(Flags::FAST);
/// Flags of commands that wait if there is nothing.
const BLOCK: Flags = WRITE.and(Flags::BLOCKING);
/// Flags of commands whose keys follow the word `STREAMS`.
const STREAMS: Flags = Flags::BLOCKING.and(Flags::MOVABLE_KEYS);
const GROW: Flags = WRITE.and(Flags::DENYOOM);
const GROW_FAST: Flags = GROW.and(Flags::FAST);
const FAST: Flags = Flags::FAST;
const ANYTIME: Flags = Flags::LOADING.and(Flags::STALE);
const ANYTIME_FAST: Flags = ANYTIME.and(FAST);
const HANDSHAKE: Flags = ANYTIME_FAST
    .and(Flags::NOSCRIPT)
    .and(Flags::NO_AUTH)
    .and(Flags::ALLOW_BUSY);
const TELL: Flags = ANYTIME_FAST.and(Flags::PUBSUB);
const SUBSCRIBE: Flags = ANYTIME.and(Flags::PUBSUB).and(Flags::NOSCRIPT);

const ADMIN: Flags = Flags::ADMIN.and(Flags::NOSCRIPT);
const ADMIN_ANYTIME: Flags = ADMIN.and(ANYTIME);

const PARENT: Flags = Flags::CONTAINER;

/// Flags of `MULTI` and its kin.
const BRACKET: Flags = ANYTIME_FAST.and(Flags::NOSCRIPT).and(Flags::ALLOW_BUSY);

/// Flags of `EVAL` and its kin.
const SCRIPT: Flags = Flags::NOSCRIPT.and(Flags::STALE);

/// Chapter of the documentation, first Redis version, and one sentence.
type Docs = (Group, &'static str, &'static str);

/// A command on data, which `evaluate` carries out in the range of its keys.
const fn in_range(
    name: &'static str,
    arity: i8,
    flags: Flags,
    keys: Keys,
    evaluate: Handler,
    docs: Docs,
) -> Spec {
    Spec {
        name,
        arity,
        flags,
        first_key: keys.0,
        last_key: keys.1,
        key_step: keys.2,
        count_at: 0,
        group: docs.0,
        since: docs.1,
        scope: Scope::SingleRange,
        summary: docs.2,
        evaluate,
    }
}

/// A command that the router answers.
const fn in_router(
    name: &'static str,
    arity: i8,
    flags: Flags,
    keys: Keys,
    scope: Scope,
    docs: Docs,
) -> Spec {
    let evaluate: Handler = match scope {
        // In a transaction or a script. The router then visits all ranges.
        Keyspace => |call| {
            call.outside = true;
            Err(CommandError::OutsideRange)
        },
        _ => |call| Err(CommandError::NotEvaluated(call.name)),
    };
    in_range(name, arity, flags, keys, evaluate, docs).across(scope)
}

impl Spec {
    /// For a command with an argument that gives the number of keys after it. It may have other keys, too.
    const fn counted(mut self, count_at: u8) -> Self {
        self.count_at = count_at;
        self.flags = self.flags.and(Flags::MOVABLE_KEYS);
        self
    }

    /// For a command whose keys may lie in several ranges.
    const fn across(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self
    }
}

#[rustfmt::skip]
pub(crate) static TABLE: &[Spec] = &[
    in_router("acl", -2, PARENT, NONE, Here,
        (Server, "6.0.0", "A container for commands about users and their rights.")),
    in_range("append", 3, GROW_FAST, ONE, string_edit::append,
        (Str, "2.0.0", "Adds to the end of a string, creating it if there is none.")),
    in_router("asking", 1, FAST, NONE, Here,
        (Cluster, "3.0.0", "Changes nothing: slots do not migrate between nodes.")),
    in_router("auth", -2, HANDSHAKE, NONE, Here,
        (Connection, "1.0.0", "Authenticates the connection.")),
    in_router("bgrewriteaof", 1, ADMIN, NONE, Here,
        (Server, "1.0.0", "Changes nothing: logs are cut in the background.")),
    in_router("bgsave", -1, ADMIN, NONE, Here,
        (Server, "1.0.0", "Changes nothing: every answered write is on disk.")),
    in_range("bitcount", -2, READ, ONE, bitmap::bitcount,
        (Bitmap, "2.6.0", "Counts the bits of a string that are set.")),
    in_range("bitfield", -2, GROW, ONE, bitfield::bitfield,
        (Bitmap, "3.2.0", "Reads and writes integers of any width in a string.")),
    in_range("bitfield_ro", -2, READ_FAST, ONE, bitfield::bitfield_ro,
        (Bitmap, "6.0.0", "Reads integers of any width in a string.")),
    in_range("bitop", -4, GROW, (2, -1, 1), bitmap::bitop,
        (Bitmap, "2.6.0", "Combines strings bit by bit, and stores the result.")),
    in_range("bitpos", -3, READ, ONE, bitmap::bitpos,
        (Bitmap, "2.8.7", "Finds the first bit that is set, or clear.")),
    in_range("blmove", 6, BLOCK.and(Flags::DENYOOM), TWO, blocking::lmove,
        (List, "6.2.0", "Moves an element from an end of a list to an end of another; waits if there is none.")),
    in_range("blmpop", -5, BLOCK, NONE, blocking::lmpop,
        (List, "7.0.0", "Removes elements from the first of several lists that has some; waits if there are none."))
        .counted(2),
    in_range("blpop", -3, BLOCK, ALL_BUT_LAST, |c| blocking::pop(c, Left),
        (List, "2.0.0", "Removes the first element of a list; waits if there is none.")),
    in_range("brpop", -3, BLOCK, ALL_BUT_LAST, |c| blocking::pop(c, Right),
        (List, "2.0.0", "Removes the last element of a list; waits if there is none.")),
    in_range("brpoplpush", 4, BLOCK.and(Flags::DENYOOM), TWO, blocking::rpoplpush,
        (List, "2.2.0", "Moves the last element of a list to the beginning of another; waits if there is none.")),
    in_range("bzmpop", -5, BLOCK, NONE, blocking::zmpop,
        (Zset, "7.0.0", "Removes members from the first of several sorted sets that has some; waits if there are none."))
        .counted(2),
    in_range("bzpopmax", -3, BLOCK.and(FAST), ALL_BUT_LAST, |c| blocking::zpop(c, true),
        (Zset, "5.0.0", "Removes the member with the highest score; waits if there is none.")),
    in_range("bzpopmin", -3, BLOCK.and(FAST), ALL_BUT_LAST, |c| blocking::zpop(c, false),
        (Zset, "5.0.0", "Removes the member with the lowest score; waits if there is none.")),
    in_router("client", -2, PARENT, NONE, Here,
        (Connection, "2.4.0", "A container for commands about client connections.")),
    in_router("cluster", -2, PARENT, NONE, Node,
        (Cluster, "3.0.0", "A container for commands about the cluster.")),
    in_router("command", -1, ANYTIME.and(PARENT), NONE, Here,
        (Server, "2.8.13", "Describes the commands.")),
    in_router("config", -2, PARENT, NONE, Here,
        (Server, "2.0.0", "A container for commands about this node's settings.")),
    in_range("copy", -3, GROW, TWO, keyspace::copy,
        (Generic, "6.2.0", "Copies a value and its expiry to another key.")),
    in_router("dbsize", 1, READ_FAST, NONE, Keyspace,
        (Server, "1.0.0", "Counts the keys of the database.")),
    in_range("debug", -2, ADMIN_ANYTIME.and(PARENT), (2, 2, 1), object::debug,
        (Server, "1.0.0", "A container for commands that help to test clients.")),
    in_range("decr", 2, GROW_FAST, ONE, |c| counter::incr(c, -1),
        (Str, "1.0.0", "Subtracts one from an integer; a missing key counts as 0.")),
    in_range("decrby", 3, GROW_FAST, ONE, counter::decrby,
        (Str, "1.0.0", "Subtracts a number from an integer; a missing key counts as 0.")),
    in_range("del", -2, WRITE, MANY, keyspace::del,
        (Generic, "1.0.0", "Deletes keys and answers how many there were."))
        .across(FanOutSum),
    in_router("discard", 1, BRACKET, NONE, Here,
        (Transactions, "2.0.0", "Forgets the commands since MULTI.")),
    in_range("dump", 2, READ, ONE, dump::dump,
        (Generic, "2.6.0", "Answers a value in the format that RESTORE takes.")),
    in_router("echo", 2, ANYTIME_FAST, NONE, Here,
        (Connection, "1.0.0", "Answers its argument.")),
    in_range("eval", -3, SCRIPT, NONE, script::eval,
        (Scripting, "2.6.0", "Runs a script in Lua."))
        .counted(2),
    in_range("eval_ro", -3, SCRIPT.and(READ), NONE, script::eval,
        (Scripting, "7.0.0", "Runs a script in Lua that only reads."))
        .counted(2),
    in_range("evalsha", -3, SCRIPT, NONE, script::unknown,
        (Scripting, "2.6.0", "Runs a script in Lua by its SHA-1 hash."))
        .counted(2),
    in_range("evalsha_ro", -3, SCRIPT.and(READ), NONE, script::unknown,
        (Scripting, "7.0.0", "Runs a script in Lua that only reads, by its SHA-1 hash."))
        .counted(2),
    in_router("exec", 1, ANYTIME.and(Flags::NOSCRIPT), NONE, Here,
        (Transactions, "1.2.0", "Executes the commands since MULTI.")),
    in_range("exists", -2, READ_FAST, MANY, keyspace::exists,
        (Generic, "1.0.0", "Counts which of the given keys exist, repeated ones repeatedly."))
        .across(FanOutSum),
    in_range("expire", -3, WRITE_FAST, ONE, |c| expire::expire(c, Seconds, Now),
        (Generic, "1.0.0", "Lets a key expire after so many seconds.")),
    in_range("expireat", -3, WRITE_FAST, ONE, |c| expire::expire(c, Seconds, Epoch),
        (Generic, "1.2.0", "Lets a key expire at a Unix time in seconds.")),
    in_range("expiretime", 2, READ_FAST, ONE, |c| expire::ttl(c, Seconds, Epoch),
        (Generic, "7.0.0", "Answers the Unix time in seconds at which a key expires.")),
    in_router("failover", -1, ADMIN.and(Flags::STALE), NONE, Here,
        (Server, "6.2.0", "Refused: CLUSTER FAILOVER makes this store a leader.")),
    in_range("fcall", -3, SCRIPT, NONE, script::eval,
        (Scripting, "7.0.0", "Runs a function of a library."))
        .counted(2),
    in_range("fcall_ro", -3, SCRIPT.and(READ), NONE, script::eval,
        (Scripting, "7.0.0", "Runs a function that only reads."))
        .counted(2),
    in_router("flushall", -1, WRITE.and(Flags::DANGEROUS), NONE, Keyspace,
        (Server, "1.0.0", "Deletes the keys of all databases.")),
    in_router("flushdb", -1, WRITE.and(Flags::DANGEROUS), NONE, Keyspace,
        (Server, "1.0.0", "Deletes the keys of the database.")),
    in_router("function", -2, PARENT.and(Flags::NOSCRIPT), NONE, Node,
        (Scripting, "7.0.0", "A container for commands about libraries of functions.")),
    in_range("geoadd", -5, GROW, ONE, geo::geoadd,
        (Geo, "3.2.0", "Adds members with their places, or moves them.")),
    in_range("geodist", -4, READ, ONE, geo::geodist,
        (Geo, "3.2.0", "Answers the distance between two members.")),
    in_range("geohash", -2, READ, ONE, geo::geohash,
        (Geo, "3.2.0", "Answers the places of members as geohashes.")),
    in_range("geopos", -2, READ, ONE, geo::geopos,
        (Geo, "3.2.0", "Answers the longitudes and latitudes of members.")),
    in_range("georadius", -6, GROW.and(Flags::MOVABLE_KEYS), ONE, |c| geo::search(c, AroundPlace(true)),
        (Geo, "3.2.0", "Answers or stores the members around a place.")),
    in_range("georadius_ro", -6, READ, ONE, |c| geo::search(c, AroundPlace(false)),
        (Geo, "3.2.10", "Answers the members around a place.")),
    in_range("georadiusbymember", -5, GROW.and(Flags::MOVABLE_KEYS), ONE, |c| geo::search(c, AroundMember(true)),
        (Geo, "3.2.0", "Answers or stores the members around another one.")),
    in_range("georadiusbymember_ro", -5, READ, ONE, |c| geo::search(c, AroundMember(false)),
        (Geo, "3.2.10", "Answers the members around another one.")),
    in_range("geosearch", -7, READ, ONE, |c| geo::search(c, Search::Answered),
        (Geo, "6.2.0", "Answers the members in a circle or box.")),
    in_range("geosearchstore", -8, GROW, TWO, |c| geo::search(c, Search::Stored),
        (Geo, "6.2.0", "Stores the members in a circle or box.")),
    in_range("get", 2, READ_FAST, ONE, string::get,
        (Str, "1.0.0", "Answers a string.")),
    in_range("getbit", 3, READ_FAST, ONE, bitmap::getbit,
        (Bitmap, "2.2.0", "Answers a bit of a string.")),
    in_range("getdel", 2, WRITE_FAST, ONE, string::getdel,
        (Str, "6.2.0", "Answers a string and deletes it.")),
    in_range("getex", -2, WRITE_FAST, ONE, string::getex,
        (Str, "6.2.0", "Answers a string and sets or removes its expiry.")),
    in_range("getrange", 4, READ, ONE, string_edit::getrange,
        (Str, "2.4.0", "Answers a part of a string.")),
    in_range("getset", 3, GROW_FAST, ONE, string::getset,
        (Str, "1.0.0", "Sets a string and answers what it was before.")),
    in_range("hdel", -3, WRITE_FAST, ONE, hash::hdel,
        (Hash, "2.0.0", "Removes fields of a hash.")),
    in_router("hello", -1, HANDSHAKE, NONE, Here,
        (Connection, "6.0.0", "Chooses the protocol version and describes the server.")),
    in_range("hexists", 3, READ_FAST, ONE, hash::hexists,
        (Hash, "2.0.0", "Answers whether a hash has a field.")),
    in_range("hexpire", -6, WRITE_FAST, ONE, |c| hash_expiry::expire(c, Seconds, Now),
        (Hash, "7.4.0", "Lets fields of a hash expire after so many seconds.")),
    in_range("hexpireat", -6, WRITE_FAST, ONE, |c| hash_expiry::expire(c, Seconds, Epoch),
        (Hash, "7.4.0", "Lets fields of a hash expire at a Unix time in seconds.")),
    in_range("hexpiretime", -5, READ_FAST, ONE, |c| hash_expiry::ttl(c, Seconds, Epoch),
        (Hash, "7.4.0", "Answers the Unix time in seconds at which fields of a hash expire.")),
    in_range("hget", 3, READ_FAST, ONE, hash::hget,
        (Hash, "2.0.0", "Answers the value of a field.")),
    in_range("hgetall", 2, READ, ONE, hash::hgetall,
        (Hash, "2.0.0", "Answers all fields and values of a hash.")),
    in_range("hgetdel", -5, WRITE_FAST, ONE, hash_expiry::hgetdel,
        (Hash, "8.0.0", "Answers fields of a hash and removes them.")),
    in_range("hgetex", -5, WRITE_FAST, ONE, hash_expiry::hgetex,
        (Hash, "8.0.0", "Answers fields of a hash and sets or removes their expiry.")),
    in_range("hincrby", 4, GROW_FAST, ONE, hash::hincrby,
        (Hash, "2.0.0", "Adds an integer to the value of a field.")),
    in_range("hincrbyfloat", 4, GROW_FAST, ONE, hash::hincrbyfloat,
        (Hash, "2.6.0", "Adds a number to the value of a field.")),
    in_range("hkeys", 2, READ, ONE, hash::hkeys,
        (Hash, "2.0.0", "Answers all fields of a hash.")),
    in_range("hlen", 2, READ_FAST, ONE, hash::hlen,
        (Hash, "2.0.0", "Answers how many fields a hash has.")),
    in_range("hmget", -3, READ_FAST, ONE, hash::hmget,
        (Hash, "2.0.0", "Answers the values of several fields.")),
    in_range("hmset", -4, GROW_FAST, ONE, hash::hmset,
        (Hash, "2.0.0", "Sets fields of a hash.")),
    in_range("hpersist", -5, WRITE_FAST, ONE, hash_expiry::persist,
        (Hash, "7.4.0", "Removes the expiry of fields of a hash.")),
    in_range("hpexpire", -6, WRITE_FAST, ONE, |c| hash_expiry::expire(c, Milliseconds, Now),
        (Hash, "7.4.0", "Lets fields of a hash expire after so many milliseconds.")),
    in_range("hpexpireat", -6, WRITE_FAST, ONE, |c| hash_expiry::expire(c, Milliseconds, Epoch),
        (Hash, "7.4.0", "Lets fields of a hash expire at a Unix time in milliseconds.")),
    in_range("hpexpiretime", -5, READ_FAST, ONE, |c| hash_expiry::ttl(c, Milliseconds, Epoch),
        (Hash, "7.4.0", "Answers the Unix time in milliseconds at which fields of a hash expire.")),
    in_range("hpttl", -5, READ_FAST, ONE, |c| hash_expiry::ttl(c, Milliseconds, Now),
        (Hash, "7.4.0", "Answers in how many milliseconds fields of a hash expire.")),
    in_range("hrandfield", -2, READ, ONE, hash::hrandfield,
        (Hash, "6.2.0", "Answers random fields of a hash.")),
    in_range("hscan", -3, READ, ONE, |c| scan::evaluate(c, Kind::Hash),
        (Hash, "2.8.0", "Iterates over fields and values of a hash.")),
    in_range("hset", -4, GROW_FAST, ONE, hash::hset,
        (Hash, "2.0.0", "Sets fields of a hash and answers how many are new.")),
    in_range("hsetex", -6, GROW_FAST, ONE, hash_expiry::hsetex,
        (Hash, "8.0.0", "Sets fields of a hash, with conditions and an expiry if wanted.")),
    in_range("hsetnx", 4, GROW_FAST, ONE, hash::hsetnx,
        (Hash, "2.0.0", "Sets a field if the hash does not have it.")),
    in_range("hstrlen", 3, READ_FAST, ONE, hash::hstrlen,
        (Hash, "3.2.0", "Answers the length of a field's value.")),
    in_range("httl", -5, READ_FAST, ONE, |c| hash_expiry::ttl(c, Seconds, Now),
        (Hash, "7.4.0", "Answers in how many seconds fields of a hash expire.")),
    in_range("hvals", 2, READ, ONE, hash::hvals,
        (Hash, "2.0.0", "Answers all values of a hash.")),
    in_range("incr", 2, GROW_FAST, ONE, |c| counter::incr(c, 1),
        (Str, "1.0.0", "Adds one to an integer; a missing key counts as 0.")),
    in_range("incrby", 3, GROW_FAST, ONE, counter::incrby,
        (Str, "1.0.0", "Adds a number to an integer; a missing key counts as 0.")),
    in_range("incrbyfloat", 3, GROW_FAST, ONE, counter::incrbyfloat,
        (Str, "2.6.0", "Adds a floating-point number to a number; a missing key counts as 0.")),
    in_router("info", -1, ANYTIME.and(Flags::DANGEROUS), NONE, Here,
        (Server, "1.0.0", "Describes the server.")),
    in_router("keys", 2, READ.and(Flags::DANGEROUS), NONE, Keyspace,
        (Generic, "1.0.0", "Answers all keys that match a pattern.")),
    in_router("lastsave", 1, ANYTIME_FAST.and(Flags::DANGEROUS), NONE, Here,
        (Server, "1.0.0", "Answers the time up to which all writes are on disk: now.")),
    in_router("latency", -2, PARENT, NONE, Here,
        (Server, "2.8.13", "A container for commands about commands that took long.")),
    in_range("lcs", -3, READ, TWO, lcs::evaluate,
        (Str, "7.0.0", "Answers the longest common subsequence of two strings."))
        .across(Lcs),
    in_range("lindex", 3, READ, ONE, list::lindex,
        (List, "1.0.0", "Answers the element at an index.")),
    in_range("linsert", 5, GROW, ONE, list::linsert,
        (List, "2.2.0", "Inserts an element before or after another one.")),
    in_range("llen", 2, READ_FAST, ONE, list::llen,
        (List, "1.0.0", "Answers the length of a list.")),
    in_range("lmove", 5, GROW, TWO, list::lmove,
        (List, "6.2.0", "Moves an element from an end of a list to an end of another.")),
    in_range("lmpop", -4, WRITE, NONE, list::lmpop,
        (List, "7.0.0", "Removes elements from the first of several lists that has some."))
        .counted(1),
    in_router("lolwut", -1, READ_FAST, NONE, Here,
        (Server, "5.0.0", "Draws something, and answers the version.")),
    in_range("lpop", -2, WRITE_FAST, ONE, |c| list::pop(c, Left),
        (List, "1.0.0", "Removes elements from the beginning of a list.")),
    in_range("lpos", -3, READ, ONE, list::lpos,
        (List, "6.0.6", "Answers the index of an element.")),
    in_range("lpush", -3, GROW_FAST, ONE, |c| list::push(c, Left),
        (List, "1.0.0", "Adds elements to the beginning of a list.")),
    in_range("lpushx", -3, GROW_FAST, ONE, |c| list::pushx(c, Left),
        (List, "2.2.0", "Adds elements to the beginning of a list that exists.")),
    in_range("lrange", 4, READ, ONE, list::lrange,
        (List, "1.0.0", "Answers a part of a list.")),
    in_range("lrem", 4, WRITE, ONE, list::lrem,
        (List, "1.0.0", "Removes elements that are equal to a value.")),
    in_range("lset", 4, GROW, ONE, list::lset,
        (List, "1.0.0", "Replaces the element at an index.")),
    in_range("ltrim", 4, WRITE, ONE, list::ltrim,
        (List, "1.0.0", "Removes all elements but a part.")),
    in_range("memory", -2, READ.and(PARENT), (2, 2, 1), memory::evaluate,
        (Server, "4.0.0", "A container for commands about memory.")),
    in_range("mget", -2, READ_FAST, MANY, string::mget,
        (Str, "1.0.0", "Answers several strings."))
        .across(FanOutArray),
    in_router("migrate", -6, WRITE.and(Flags::MOVABLE_KEYS).and(Flags::DANGEROUS), (3, 3, 1), Node,
        (Generic, "2.6.0", "Moves keys to another server.")),
    in_router("module", -2, PARENT, NONE, Here,
        (Server, "4.0.0", "A container for commands about modules. There are none.")),
    in_router("monitor", 1, Flags::ADMIN.and(ANYTIME).and(Flags::NOSCRIPT).and(Flags::NO_MULTI), NONE, Here,
        (Server, "1.0.0", "Shows the commands of all clients as they are executed.")),
    in_range("move", 3, WRITE_FAST.and(Flags::MOVABLE_KEYS), ONE, keyspace::move_key,
        (Generic, "1.0.0", "Moves a key to another database.")),
    in_range("mset", -3, GROW, PAIRS, string::mset,
        (Str, "1.0.1", "Sets several strings at once.")),
    in_range("msetnx", -3, GROW, PAIRS, string::msetnx,
        (Str, "1.0.1", "Sets several strings at once if none of the keys exists.")),
    in_router("multi", 1, BRACKET, NONE, Here,
        (Transactions, "1.2.0", "Begins a transaction.")),
    in_range("object", -2, READ.and(PARENT), (2, 2, 1), object::evaluate,
        (Generic, "2.2.3", "Tells how a value is stored.")),
    in_range("persist", 2, WRITE_FAST, ONE, expire::persist,
        (Generic, "2.2.0", "Removes the expiry of a key.")),
    in_range("pexpire", -3, WRITE_FAST, ONE, |c| expire::expire(c, Milliseconds, Now),
        (Generic, "2.6.0", "Lets a key expire after so many milliseconds.")),
    in_range("pexpireat", -3, WRITE_FAST, ONE, |c| expire::expire(c, Milliseconds, Epoch),
        (Generic, "2.6.0", "Lets a key expire at a Unix time in milliseconds.")),
    in_range("pexpiretime", 2, READ_FAST, ONE, |c| expire::ttl(c, Milliseconds, Epoch),
        (Generic, "7.0.0", "Answers the Unix time in milliseconds at which a key expires.")),
    in_range("pfadd", -2, GROW_FAST, ONE, hyperloglog::pfadd,
        (HyperLogLog, "2.8.9", "Adds elements to a HyperLogLog.")),
    in_range("pfcount", -2, READ, MANY, hyperloglog::pfcount,
        (HyperLogLog, "2.8.9", "Answers how many different elements were added, approximately."))
        .across(FanOutRecords),
    in_range("pfmerge", -2, GROW, MANY, hyperloglog::pfmerge,
        (HyperLogLog, "2.8.9", "Merges HyperLogLogs into one.")),
    in_router("ping", -1, FAST, NONE, Here,
        (Connection, "1.0.0", "Answers PONG, or its argument.")),
    in_range("psetex", 4, GROW, ONE, |c| string::setex(c, Milliseconds),
        (Str, "2.6.0", "Sets a string that expires after so many milliseconds.")),
    in_router("psubscribe", -2, SUBSCRIBE, NONE, Here,
        (PubSub, "2.0.0", "Subscribes to all channels that match patterns.")),
    in_router("psync", -3, ADMIN.and(Flags::NO_MULTI), NONE, Here,
        (Server, "2.8.0", "Refused: replicas of Redis can't follow a cluster.")),
    in_range("pttl", 2, READ_FAST, ONE, |c| expire::ttl(c, Milliseconds, Now),
        (Generic, "2.6.0", "Answers in how many milliseconds a key expires.")),
    in_router("publish", 3, TELL, NONE, Here,
        (PubSub, "2.0.0", "Sends a message to a channel's subscribers and answers how many got it.")),
    in_router("pubsub", -2, PARENT, NONE, Here,
        (PubSub, "2.8.0", "A container for commands about channels and their subscribers.")),
    in_router("punsubscribe", -1, SUBSCRIBE, NONE, Here,
        (PubSub, "2.0.0", "Ends subscriptions to patterns, or to all of them.")),
    in_router("quit", -1, HANDSHAKE, NONE, Here,
        (Connection, "1.0.0", "Closes the connection.")),
    in_router("randomkey", 1, READ, NONE, Keyspace,
        (Generic, "1.0.0", "Answers some key of the database.")),
    in_router("readonly", 1, ANYTIME_FAST, NONE, Here,
        (Cluster, "3.0.0", "Changes nothing: every node answers reads, and all of them linearizably.")),
    in_router("readwrite", 1, ANYTIME_FAST, NONE, Here,
        (Cluster, "3.0.0", "Changes nothing: the opposite of READONLY.")),
    in_range("rename", 3, WRITE, TWO, keyspace::rename,
        (Generic, "1.0.0", "Renames a key, replacing what has the new name.")),
    in_range("renamenx", 3, WRITE_FAST, TWO, keyspace::renamenx,
        (Generic, "1.0.0", "Renames a key if nothing has the new name.")),
    in_router("replconf", -1, ADMIN_ANYTIME.and(Flags::ALLOW_BUSY), NONE, Here,
        (Server, "3.0.0", "Refused: replicas of Redis can't follow a cluster.")),
    in_router("replicaof", 3, ADMIN.and(Flags::STALE), NONE, Here,
        (Server, "5.0.0", "Refused, except NO ONE: a store does not follow a Redis.")),
    in_router("reset", 1, HANDSHAKE, NONE, Here,
        (Connection, "6.2.0", "Returns the connection to its first state.")),
    in_range("restore", -4, GROW.and(Flags::DANGEROUS), ONE, dump::restore,
        (Generic, "2.6.0", "Makes a key from a value that DUMP answered.")),
    in_range("restore-asking", -4, GROW.and(Flags::DANGEROUS), ONE, dump::restore,
        (Generic, "3.0.0", "As RESTORE, for nodes of a Redis Cluster.")),
    in_router("role", 1, ANYTIME_FAST.and(Flags::NOSCRIPT).and(Flags::DANGEROUS), NONE, Here,
        (Server, "2.8.12", "Answers master: every node takes writes.")),
    in_range("rpop", -2, WRITE_FAST, ONE, |c| list::pop(c, Right),
        (List, "1.0.0", "Removes elements from the end of a list.")),
    in_range("rpoplpush", 3, GROW, TWO, list::rpoplpush,
        (List, "1.2.0", "Moves the last element of a list to the beginning of another.")),
    in_range("rpush", -3, GROW_FAST, ONE, |c| list::push(c, Right),
        (List, "1.0.0", "Adds elements to the end of a list.")),
    in_range("rpushx", -3, GROW_FAST, ONE, |c| list::pushx(c, Right),
        (List, "2.2.0", "Adds elements to the end of a list that exists.")),
    in_range("sadd", -3, GROW_FAST, ONE, set::sadd,
        (Set, "1.0.0", "Adds members to a set.")),
    in_router("save", 1, ADMIN.and(Flags::NO_MULTI), NONE, Here,
        (Server, "1.0.0", "Changes nothing: every answered write is on disk.")),
    in_router("scan", -2, READ, NONE, Keyspace,
        (Generic, "2.8.0", "Iterates over the keys of the database.")),
    in_range("scard", 2, READ_FAST, ONE, set::scard,
        (Set, "1.0.0", "Answers how many members a set has.")),
    in_router("script", -2, PARENT.and(Flags::NOSCRIPT), NONE, Here,
        (Scripting, "2.6.0", "A container for commands about scripts.")),
    in_range("sdiff", -2, READ, MANY, |c| set_algebra::evaluate(c, Difference),
        (Set, "1.0.0", "Answers the members of a set that others do not have."))
        .across(FanOutRecords),
    in_range("sdiffstore", -3, GROW, MANY, |c| set_algebra::store(c, Difference),
        (Set, "1.0.0", "Stores the members of a set that others do not have.")),
    in_router("select", 2, ANYTIME_FAST, NONE, Here,
        (Connection, "1.0.0", "Changes the connection's database.")),
    in_range("set", -3, GROW, ONE, string::set,
        (Str, "1.0.0", "Sets a string, with conditions and an expiry if wanted.")),
    in_range("setbit", 4, GROW, ONE, bitmap::setbit,
        (Bitmap, "2.2.0", "Sets or clears a bit of a string.")),
    in_range("setex", 4, GROW, ONE, |c| string::setex(c, Seconds),
        (Str, "2.0.0", "Sets a string that expires after so many seconds.")),
    in_range("setnx", 3, GROW_FAST, ONE, string::setnx,
        (Str, "1.0.0", "Sets a string if the key does not exist.")),
    in_range("setrange", 4, GROW, ONE, string_edit::setrange,
        (Str, "2.2.0", "Overwrites a part of a string, creating it if there is none.")),
    in_router("shutdown", -1, ADMIN_ANYTIME.and(Flags::NO_MULTI).and(Flags::ALLOW_BUSY), NONE, Node,
        (Server, "1.0.0", "Ends this node. Other stores take over its ranges.")),
    in_range("sinter", -2, READ, MANY, |c| set_algebra::evaluate(c, Intersection),
        (Set, "1.0.0", "Answers the members that all sets have."))
        .across(FanOutRecords),
    in_range("sintercard", -3, READ, NONE, set_algebra::intercard,
        (Set, "7.0.0", "Answers how many members all sets have."))
        .counted(1).across(FanOutRecords),
    in_range("sinterstore", -3, GROW, MANY, |c| set_algebra::store(c, Intersection),
        (Set, "1.0.0", "Stores the members that all sets have.")),
    in_range("sismember", 3, READ_FAST, ONE, set::sismember,
        (Set, "1.0.0", "Answers whether a set has a member.")),
    in_router("slaveof", 3, ADMIN.and(Flags::STALE), NONE, Here,
        (Server, "1.0.0", "As REPLICAOF.")),
    in_router("slowlog", -2, PARENT, NONE, Here,
        (Server, "2.2.12", "A container for commands about the slow log.")),
    in_range("smembers", 2, READ, ONE, set::smembers,
        (Set, "1.0.0", "Answers all members of a set.")),
    in_range("smismember", -3, READ_FAST, ONE, set::smismember,
        (Set, "6.2.0", "Answers which of several members a set has.")),
    in_range("smove", 4, WRITE_FAST, TWO, set::smove,
        (Set, "1.0.0", "Moves a member from a set to another.")),
    in_range("sort", -2, GROW.and(Flags::MOVABLE_KEYS), ONE, sort::sort,
        (Generic, "1.0.0", "Answers or stores the elements of a list, set or sorted set in another order.")),
    in_range("sort_ro", -2, READ.and(Flags::MOVABLE_KEYS), ONE, sort::sort_ro,
        (Generic, "7.0.0", "Answers the elements of a list, set or sorted set in another order.")),
    in_range("spop", -2, WRITE_FAST, ONE, set::spop,
        (Set, "1.0.0", "Removes and answers random members.")),
    in_router("spublish", 3, TELL, ONE, Here,
        (PubSub, "7.0.0", "Sends a message to a shard channel's subscribers and answers how many got it.")),
    in_range("srandmember", -2, READ, ONE, set::srandmember,
        (Set, "1.0.0", "Answers random members.")),
    in_range("srem", -3, WRITE_FAST, ONE, set::srem,
        (Set, "1.0.0", "Removes members of a set.")),
    in_range("sscan", -3, READ, ONE, |c| scan::evaluate(c, Kind::Set),
        (Set, "2.8.0", "Iterates over the members of a set.")),
    in_router("ssubscribe", -2, SUBSCRIBE, MANY, Here,
        (PubSub, "7.0.0", "Subscribes to shard channels.")),
    in_range("strlen", 2, READ_FAST, ONE, string_edit::strlen,
        (Str, "2.2.0", "Answers the length of a string in bytes.")),
    in_router("subscribe", -2, SUBSCRIBE, NONE, Here,
        (PubSub, "2.0.0", "Subscribes to channels.")),
    in_range("substr", 4, READ, ONE, string_edit::getrange,
        (Str, "1.0.0", "Answers a part of a string; the older name of GETRANGE.")),
    in_range("sunion", -2, READ, MANY, |c| set_algebra::evaluate(c, Union),
        (Set, "1.0.0", "Answers the members that any of several sets has."))
        .across(FanOutRecords),
    in_range("sunionstore", -3, GROW, MANY, |c| set_algebra::store(c, Union),
        (Set, "1.0.0", "Stores the members that any of several sets has.")),
    in_router("sunsubscribe", -1, SUBSCRIBE, MANY, Here,
        (PubSub, "7.0.0", "Ends subscriptions to shard channels, or to all of them.")),
    in_router("swapdb", 3, WRITE_FAST.and(Flags::DANGEROUS), NONE, Here,
        (Server, "4.0.0", "Refused: the keys of two databases can't change places at once.")),
    in_router("sync", 1, ADMIN.and(Flags::NO_MULTI), NONE, Here,
        (Server, "1.0.0", "Refused: replicas of Redis can't follow a cluster.")),
    in_router("time", 1, ANYTIME_FAST, NONE, Here,
        (Server, "2.6.0", "Answers the server's time.")),
    in_range("touch", -2, READ_FAST, MANY, keyspace::exists,
        (Generic, "3.2.1", "Counts which of the given keys exist."))
        .across(FanOutSum),
    in_range("ttl", 2, READ_FAST, ONE, |c| expire::ttl(c, Seconds, Now),
        (Generic, "1.0.0", "Answers in how many seconds a key expires.")),
    in_range("type", 2, READ_FAST, ONE, keyspace::type_of,
        (Generic, "1.0.0", "Answers the type of the value at a key.")),
    in_range("unlink", -2, WRITE_FAST, MANY, keyspace::del,
        (Generic, "4.0.0", "Deletes keys and answers how many there were."))
        .across(FanOutSum),
    in_router("unsubscribe", -1, SUBSCRIBE, NONE, Here,
        (PubSub, "2.0.0", "Ends subscriptions to channels, or to all of them.")),
    in_router("unwatch", 1, BRACKET, NONE, Here,
        (Transactions, "2.2.0", "Forgets the watched keys.")),
    in_router("wait", 3, Flags::BLOCKING, NONE, Node,
        (Generic, "3.0.0", "Waits until so many replicas hold this connection's last write.")),
    in_router("waitaof", 4, Flags::BLOCKING, NONE, Node,
        (Generic, "7.2.0", "Waits until the leader's disk and so many replicas hold this connection's last write.")),
    in_range("watch", -2, BRACKET, MANY, exec::watch,
        (Transactions, "2.2.0", "Lets the next EXEC do nothing if one of the keys is changed before it.")),
    in_range("xack", -4, WRITE_FAST, ONE, stream::deliver::xack,
        (Stream, "5.0.0", "Acknowledges entries that a consumer group has got.")),
    in_range("xackdel", -6, WRITE_FAST, ONE, stream::refs::xackdel,
        (Stream, "8.2.0", "Acknowledges entries and deletes them.")),
    in_range("xadd", -5, GROW_FAST, ONE, stream::write::xadd,
        (Stream, "5.0.0", "Adds an entry to the end of a stream.")),
    in_range("xautoclaim", -6, WRITE_FAST, ONE, stream::pending::xautoclaim,
        (Stream, "6.2.0", "Gives entries to a consumer that others have not acknowledged for some time.")),
    in_range("xclaim", -6, WRITE_FAST, ONE, stream::pending::xclaim,
        (Stream, "5.0.0", "Gives pending entries to another consumer.")),
    in_range("xdel", -3, WRITE_FAST, ONE, stream::write::xdel,
        (Stream, "5.0.0", "Removes entries of a stream.")),
    in_range("xdelex", -5, WRITE_FAST, ONE, stream::refs::xdelex,
        (Stream, "8.2.0", "Deletes entries, and says what becomes of those that are pending.")),
    in_range("xgroup", -2, WRITE.and(PARENT), (2, 2, 1), stream::group::xgroup,
        (Stream, "5.0.0", "A container for commands about consumer groups.")),
    in_range("xinfo", -2, READ.and(PARENT), (2, 2, 1), stream::info::xinfo,
        (Stream, "5.0.0", "A container for commands that describe streams.")),
    in_range("xlen", 2, READ_FAST, ONE, stream::read::xlen,
        (Stream, "5.0.0", "Answers how many entries a stream has.")),
    in_range("xpending", -3, READ, ONE, stream::pending::xpending,
        (Stream, "5.0.0", "Lists the entries that a consumer group has got and not acknowledged.")),
    in_range("xrange", -4, READ, ONE, |c| stream::read::xrange(c, false),
        (Stream, "5.0.0", "Answers entries in a range of ids.")),
    in_range("xread", -4, READ.and(STREAMS), NONE, stream::read::xread,
        (Stream, "5.0.0", "Answers the entries of several streams after given ids; waits if there are none.")),
    in_range("xreadgroup", -7, BLOCK.and(STREAMS), NONE, stream::deliver::xreadgroup,
        (Stream, "5.0.0", "Delivers entries of several streams to a consumer of a group; waits if there are none.")),
    in_range("xrevrange", -4, READ, ONE, |c| stream::read::xrange(c, true),
        (Stream, "5.0.0", "Answers entries in a range of ids, backwards.")),
    in_range("xsetid", -3, GROW_FAST, ONE, stream::write::xsetid,
        (Stream, "5.0.0", "Changes what a stream knows about its last id.")),
    in_range("xtrim", -4, WRITE, ONE, stream::write::xtrim,
        (Stream, "5.0.0", "Removes the first entries of a stream.")),
    in_range("zadd", -4, GROW_FAST, ONE, zset::zadd,
        (Zset, "1.2.0", "Adds members to a sorted set, or changes their scores.")),
    in_range("zcard", 2, READ_FAST, ONE, zset::zcard,
        (Zset, "1.2.0", "Answers how many members a sorted set has.")),
    in_range("zcount", 4, READ_FAST, ONE, |c| zset_range::zcount(c, By::Score),
        (Zset, "2.0.0", "Counts the members in a range of scores.")),
    in_range("zdiff", -3, READ, NONE, |c| zset_algebra::evaluate(c, Difference, Members),
        (Zset, "6.2.0", "Answers the members of a sorted set that others do not have."))
        .counted(1).across(FanOutRecords),
    in_range("zdiffstore", -4, GROW, ONE, |c| zset_algebra::evaluate(c, Difference, Stored),
        (Zset, "6.2.0", "Stores the members of a sorted set that others do not have."))
        .counted(2),
    in_range("zincrby", 4, GROW_FAST, ONE, zset::zincrby,
        (Zset, "1.2.0", "Adds a number to the score of a member.")),
    in_range("zinter", -3, READ, NONE, |c| zset_algebra::evaluate(c, Intersection, Members),
        (Zset, "6.2.0", "Answers the members that all sorted sets have."))
        .counted(1).across(FanOutRecords),
    in_range("zintercard", -3, READ, NONE, |c| zset_algebra::evaluate(c, Intersection, Count),
        (Zset, "7.0.0", "Answers how many members all sorted sets have."))
        .counted(1).across(FanOutRecords),
    in_range("zinterstore", -4, GROW, ONE, |c| zset_algebra::evaluate(c, Intersection, Stored),
        (Zset, "2.0.0", "Stores the members that all sorted sets have."))
        .counted(2),
    in_range("zlexcount", 4, READ_FAST, ONE, |c| zset_range::zcount(c, By::Member),
        (Zset, "2.8.9", "Counts the members in a lexicographical range.")),
    in_range("zmpop", -4, WRITE, NONE, zset_pop::zmpop,
        (Zset, "7.0.0", "Removes members from the first of several sorted sets that has some."))
        .counted(1),
    in_range("zmscore", -3, READ_FAST, ONE, zset::zmscore,
        (Zset, "6.2.0", "Answers the scores of several members.")),
    in_range("zpopmax", -2, WRITE_FAST, ONE, zset_pop::zpopmax,
        (Zset, "5.0.0", "Removes the members with the highest scores.")),
    in_range("zpopmin", -2, WRITE_FAST, ONE, zset_pop::zpopmin,
        (Zset, "5.0.0", "Removes the members with the lowest scores.")),
    in_range("zrandmember", -2, READ, ONE, zset_pop::zrandmember,
        (Zset, "6.2.0", "Answers random members of a sorted set.")),
    in_range("zrange", -4, READ, ONE, zset_range::zrange,
        (Zset, "1.2.0", "Answers members in a range of ranks, scores or members.")),
    in_range("zrangebylex", -4, READ, ONE, zset_range::zrangebylex,
        (Zset, "2.8.9", "Answers members in a lexicographical range.")),
    in_range("zrangebyscore", -4, READ, ONE, zset_range::zrangebyscore,
        (Zset, "1.0.5", "Answers members in a range of scores.")),
    in_range("zrangestore", -5, GROW, TWO, zset_range::zrangestore,
        (Zset, "6.2.0", "Stores members in a range of ranks, scores or members.")),
    in_range("zrank", -3, READ_FAST, ONE, zset::zrank,
        (Zset, "2.0.0", "Answers the rank of a member, from the lowest score.")),
    in_range("zrem", -3, WRITE_FAST, ONE, zset::zrem,
        (Zset, "1.2.0", "Removes members of a sorted set.")),
    in_range("zremrangebylex", 4, WRITE, ONE, |c| zset_range::zremrange(c, By::Member),
        (Zset, "2.8.9", "Removes members in a lexicographical range.")),
    in_range("zremrangebyrank", 4, WRITE, ONE, |c| zset_range::zremrange(c, By::Rank),
        (Zset, "2.0.0", "Removes members in a range of ranks.")),
    in_range("zremrangebyscore", 4, WRITE, ONE, |c| zset_range::zremrange(c, By::Score),
        (Zset, "1.2.0", "Removes members in a range of scores.")),
    in_range("zrevrange", -4, READ, ONE, zset_range::zrevrange,
        (Zset, "1.2.0", "Answers members in a range of ranks, from the highest score.")),
    in_range("zrevrangebylex", -4, READ, ONE, zset_range::zrevrangebylex,
        (Zset, "2.8.9", "Answers members in a lexicographical range, backwards.")),
    in_range("zrevrangebyscore", -4, READ, ONE, zset_range::zrevrangebyscore,
        (Zset, "2.2.0", "Answers members in a range of scores, backwards.")),
    in_range("zrevrank", -3, READ_FAST, ONE, zset::zrevrank,
        (Zset, "2.0.0", "Answers the rank of a member, from the highest score.")),
    in_range("zscan", -3, READ, ONE, |c| scan::evaluate(c, Kind::SortedSet),
        (Zset, "2.8.0", "Iterates over members and scores of a sorted set.")),
    in_range("zscore", 3, READ_FAST, ONE, zset::zscore,
        (Zset, "1.2.0", "Answers the score of a member.")),
    in_range("zunion", -3, READ, NONE, |c| zset_algebra::evaluate(c, Union, Members),
        (Zset, "6.2.0", "Answers the members that any of several sorted sets has."))
        .counted(1).across(FanOutRecords),
    in_range("zunionstore", -4, GROW, ONE, |c| zset_algebra::evaluate(c, Union, Stored),
        (Zset, "2.0.0", "Stores the members that any of several sorted sets has."))
        .counted(2),
];
