//! Waits until one of several keys has been written, for a blocking command that has found nothing.

use crate::session::jobs::gather;
use bytes::Bytes;
use rangekv_model_redis::blocking::{await_command, first_wait_name, wait_name};
use rangekv_model_redis::layout::value::ValueKind;
use rangekv_model_redis::types::stream::blocking_read::follow_command;
use rangekv_proto::{EvaluatorId, TxnAttemptId};
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::{
    BlockingReadRule, SubRequest, TxnNextStep, TxnProperties, TxnWork,
};

/// A wait for a write to one of several keys. The reply is 1 if a leader has found something to take, else
/// [`WOKEN`](rangekv_model::eval::WOKEN). The run ends with an error when its time is over.
pub struct CrossRangeWait {
    /// Record keys.
    keys: Vec<Bytes>,
    /// No other wait has it.
    name: Bytes,
    /// For so long the client has waited before, in milliseconds.
    waited_ms: u64,
    /// For streams: the group as [`BlockingReadArgs`](rangekv_model_redis::types::stream::blocking_read::BlockingReadArgs) has it, and the ids after which
    /// entries are wanted.
    entries: Option<(Bytes, Vec<Bytes>)>,
}

impl CrossRangeWait {
    /// Waits for values of a type at these record keys. No other wait has this `id`. The client has waited for `waited_ms`
    /// before; `None` = it has not even tried its command.
    pub fn new(
        keys: Vec<Bytes>,
        kind: ValueKind,
        id: TxnAttemptId,
        waited_ms: Option<u64>,
    ) -> Self {
        let parts = [id.store.0, id.boot, id.number];
        let id: Vec<u8> = parts.iter().flat_map(|part| part.to_be_bytes()).collect();
        CrossRangeWait {
            keys,
            name: match waited_ms {
                Some(_) => wait_name(kind, &id),
                None => first_wait_name(kind, &id),
            },
            waited_ms: waited_ms.unwrap_or(0),
            entries: None,
        }
    }

    /// The keys are those of streams. Waits for entries after these ids, or for new ones of a group.
    pub fn for_entries(self, group: Bytes, ids: Vec<Bytes>) -> Self {
        CrossRangeWait {
            entries: Some((group, ids)),
            ..self
        }
    }
}

/// Whether a leader has seen no write in the time for which it waits.
fn is_nothing(reply: &Bytes) -> bool {
    reply.is_empty() || crate::reply::int(reply) == Some(0)
}

impl TxnWork for CrossRangeWait {
    fn profile(&self) -> TxnProperties {
        let wait = Some(BlockingReadRule {
            is_enough: |reply| !is_nothing(reply),
            cancellation: await_command(&self.name, 0, std::iter::empty()),
        });
        TxnProperties {
            wait,
            ..TxnProperties::of(EvaluatorId::REDIS)
        }
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if let Some(reply) = replies.into_iter().find(|reply| !is_nothing(reply)) {
            return TxnNextStep::Reply(reply);
        }
        let sub_request = |of: Vec<u32>| {
            let keys = of.iter().map(|i| self.keys[*i as usize].clone());
            let lock_keys = keys.clone().map(|key| (key, false)).collect();
            let command = match &self.entries {
                None => await_command(&self.name, self.waited_ms, keys),
                Some((group, ids)) => {
                    let streams = keys.zip(of.iter().map(|i| ids[*i as usize].clone()));
                    follow_command(&self.name, self.waited_ms, group, streams)
                }
            };
            SubRequest { lock_keys, command }
        };
        let groups = gather::group_all(routes, &self.keys);
        TxnNextStep::OptimisticRead(groups.into_iter().map(|(_, of)| sub_request(of)).collect())
    }
}
