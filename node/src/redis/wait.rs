//! `WAIT` and `WAITAOF`: how many replicas hold a write.
//!
//! An acknowledged write is on the disks of a majority. The leader of its range knows which other replicas
//! have it. The leader is asked where its log ends, which is after the write, and then which replicas have
//! reached that index.

use crate::Node;
use crate::admin::raft_state::leader_status;
use crate::client::RouteTarget;
use bytes::Bytes;
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::layout::keys;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_proto::RangeId;
use std::sync::Weak;
use std::time::Duration;

/// One attempt to reach a leader takes no longer.
const ASK_TIME_MAX: Duration = Duration::from_secs(1);
/// The leader is asked again after this, then after twice as long, up to [`POLL_INTERVAL_MAX`].
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

/// The acknowledgements that end the wait.
#[derive(Clone, Copy)]
pub struct RequiredAcks {
    /// Replicas besides the leader.
    pub replicas: u64,
    /// 1 = the leader's own disk too.
    pub local: Option<u64>,
}

/// The replicas that hold a write on their disks.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct ReceivedAcks {
    /// 1 = the leader.
    pub local: u64,
    /// Replicas besides the leader.
    pub replicas: u64,
}

impl ReceivedAcks {
    /// The reply to `WAIT`, or to `WAITAOF`, which tells both counts.
    pub fn reply(self, both: bool, protocol: RespVersion) -> Bytes {
        if !both {
            return reply::int(self.replicas as i64);
        }
        let mut reply = ReplyWriter::new(protocol);
        let (local, replicas) = (self.local as i64, self.replicas as i64);
        reply.array(2).int(local).int(replicas);
        reply.finish()
    }

    fn is_enough(self, wanted: RequiredAcks) -> bool {
        self.replicas >= wanted.replicas && self.local >= wanted.local.unwrap_or(0)
    }
}

/// Waits until as many hold the write at `key` as are wanted, for `timeout` at most (`None` = as
/// long as it takes), and no longer than `waiter`. Without a key there is nothing to hold, and
/// the replicas that keep up are counted.
pub async fn wait(
    node: &Node,
    key: Option<Bytes>,
    wanted: RequiredAcks,
    timeout: Option<Duration>,
    waiter: &Weak<()>,
) -> ReceivedAcks {
    let began = node.world.uptime();
    let key = key.unwrap_or_else(|| keys::slot_start(0));
    let mut target: Option<(RangeId, u64)> = None;
    let mut held = ReceivedAcks::default();
    let mut interval = POLL_INTERVAL_MIN;
    loop {
        if let Some(now) = count(node, &key, &mut target).await {
            held = now;
        }
        let left = timeout.map(|timeout| timeout.saturating_sub(node.world.since(began)));
        let is_over = left.is_some_and(|left| left.is_zero());
        if held.is_enough(wanted) || is_over || waiter.strong_count() == 0 {
            return held;
        }
        node.world
            .sleep(left.map_or(interval, |left| left.min(interval)))
            .await;
        interval = (interval * 2).min(POLL_INTERVAL_MAX);
    }
}

/// Who is up to `target`, which is the end of the leader's log when it is first asked. `None` =
/// the leader does not answer.
async fn count(
    node: &Node,
    key: &[u8],
    target: &mut Option<(RangeId, u64)>,
) -> Option<ReceivedAcks> {
    let range = node.client.route(RouteTarget::Key(key))?.range.id;
    let (status, _) = leader_status(node, range, ASK_TIME_MAX).await.ok()?;
    let index = match *target {
        Some((of, index)) if of == range => index,
        // Split off meanwhile, or merged: it began with all that its parent had.
        _ => status.last_index,
    };
    *target = Some((range, index));
    let holders = status.peers.iter().filter(|peer| peer.matched >= index);
    let (own, others): (Vec<_>, Vec<_>) = holders.partition(|peer| peer.replica == status.replica);
    Some(ReceivedAcks {
        local: own.len() as u64,
        replicas: others.len() as u64,
    })
}
