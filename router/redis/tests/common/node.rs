//! The rest of a node, as far as sessions ask it.

use super::*;
use rangekv_router_redis::settings::{SettingValues, events};
use rangekv_router_redis::users::{MetadataByName, Users};

pub struct TestNode;

thread_local! {
    static LIBRARIES: RefCell<Map> = const { RefCell::new(Map::new()) };
/// The records of users, and whether the frontend has yet to be told.
static USERS: RefCell<(MetadataByName, bool)> = const { RefCell::new((MetadataByName::new(), false)) };
    /// Node requests that are done. `World::step` tells the session.
    pub static NODE_REPLIES: RefCell<Vec<(u64, Response)>> = const { RefCell::new(Vec::new()) };
}

/// Gives the frontend the users and settings if they have changed.
pub fn tell_users(frontend: &RedisFrontend) {
    if USERS.with_borrow_mut(|(_, are_new)| std::mem::take(are_new)) {
        replicate(frontend);
    }
}

/// Gives the frontend the users and settings.
pub fn replicate(frontend: &RedisFrontend) {
    USERS.with_borrow(|(records, _)| {
        let values = SettingValues::new(records);
        frontend
            .pubsub
            .peer_subscriptions
            .set_classes(events(&values));
        frontend.follow_databases(records);
        frontend.set_settings(values);
        frontend.set_users(Users::new(records, None, true));
    });
}

/// Changes the records of users and settings, for the node request with this token.
fn change_records(token: u64, apply: impl FnOnce(&mut MetadataByName) -> Result<Bytes, String>) {
    let reply = USERS.with_borrow_mut(|(records, are_new)| {
        *are_new = true;
        apply(records)
    });
    let reply = reply.unwrap_or_else(|why| format!("-ERR {why}\r\n").into());
    NODE_REPLIES.with_borrow_mut(|done| done.push((token, Ok(reply))));
}

/// Evaluates a command over a range that holds everything.
fn alone(map: &mut Map, command: &Bytes) -> Bytes {
    let context = EvalContext {
        now_ms: 0,
        uncertainty_ms: 0,
        latest_ms: 0,
        seed: 0,
        start: b"",
        end: b"",
        cluster: ClusterVersion::CURRENT,
        cache: None,
    };
    let mut txn = Txn::new(&*map);
    let reply = RedisModel.evaluate(&context, command, &mut txn);
    let writes = txn.into_writes();
    apply(map, writes);
    reply
}

impl NodeServices for TestNode {
    fn unix_micros(&self) -> u64 {
        1_700_000_000_123_456
    }
    fn cluster_version(&self) -> rangekv_proto::ClusterVersion {
        rangekv_proto::ClusterVersion::CURRENT
    }
    fn lookups(&self) -> Option<LookupTotals> {
        Some(LookupTotals {
            found: 7,
            missed: 2,
            expired: 1,
            expired_fields: 3,
            evicted: 0,
        })
    }
    /// Answers that there are no replicas. The libraries of functions are those of the thread.
    fn run(&self, node_request: LocalNodeTask, _: Arc<dyn ReplySink>, token: u64) -> Option<Bytes> {
        let (local, protocol) = match node_request {
            LocalNodeTask::Wait {
                local, protocol, ..
            } => (local, protocol),
            LocalNodeTask::Functions { command, .. } => {
                let reply = LIBRARIES.with_borrow_mut(|map| alone(map, &command));
                NODE_REPLIES.with_borrow_mut(|done| done.push((token, Ok(reply))));
                return None;
            }
            LocalNodeTask::Users(change) => {
                change_records(token, |records| change.apply(records));
                return None;
            }
            LocalNodeTask::Settings(change) => {
                change_records(token, |records| change.apply(records));
                return None;
            }
            _ => return Some(Bytes::from_static(b"-ERR no cluster\r\n")),
        };
        let mut reply = ReplyWriter::new(protocol);
        match local {
            None => reply.int(0),
            Some(_) => reply.array(2).int(1).int(0),
        };
        Some(reply.finish())
    }
    fn info(&self, section: &str, lines: &mut Vec<(String, String)>) {
        if section == "memory" {
            lines.push(("used_memory".into(), "1".into()));
        }
    }
}
