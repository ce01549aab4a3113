//! `WATCH` of keys in several ranges. Each key is watched from the moment at which its range has answered.

use crate::reply as parse;
use crate::session::jobs::gather;
use bytes::Bytes;
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::exec;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_proto::EvaluatorId;
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::{SubRequest, TxnNextStep, TxnWork, Vote};

/// A `WATCH` of keys in several ranges. The reply has the record keys, each followed by its stamp.
pub struct CrossRangeWatch {
    db: Database,
    /// Record keys.
    keys: Vec<Bytes>,
    /// The keys of each range that was asked.
    groups: Vec<Vec<Bytes>>,
}

impl CrossRangeWatch {
    /// Watches these record keys of `db`.
    pub fn new(db: Database, keys: Vec<Bytes>) -> Self {
        let groups = Vec::new();
        CrossRangeWatch { db, keys, groups }
    }
}

impl TxnWork for CrossRangeWatch {
    fn evaluator(&self) -> EvaluatorId {
        EvaluatorId::REDIS
    }

    fn begin(&mut self, _: u32) {
        self.groups.clear();
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if self.groups.is_empty() {
            let groups = gather::group_all(routes, &self.keys).into_iter();
            let keys = |of: Vec<u32>| of.iter().map(|i| self.keys[*i as usize].clone()).collect();
            self.groups = groups.map(|(_, of)| keys(of)).collect();
            let sub_request = |keys: &Vec<Bytes>| {
                let lock_keys = keys.iter().map(|key| (key.clone(), Bytes::new()));
                let args =
                    exec::optimistic_read_arguments(&lock_keys.collect::<Vec<_>>(), Vec::new());
                SubRequest {
                    lock_keys: keys.iter().map(|key| (key.clone(), false)).collect(),
                    command: encode_command(Protocol::Resp2, self.db.layout.first(), &args),
                }
            };
            return TxnNextStep::OptimisticRead(self.groups.iter().map(sub_request).collect());
        }
        let mut pairs = ReplyWriter::new(Protocol::Resp2);
        pairs.array(2 * self.keys.len());
        for (keys, reply) in self.groups.iter().zip(replies) {
            let stamp = parse::array(&reply).and_then(|both| parse::bulk(both.first()?)?);
            let Some(stamp) = stamp else {
                return TxnNextStep::Again;
            };
            for key in keys {
                pairs.bulk(key).bulk(&stamp);
            }
        }
        TxnNextStep::Reply(pairs.finish())
    }

    fn refused(&mut self, _: Vec<Vote>) -> TxnNextStep {
        TxnNextStep::Reply(reply::error("ERR a range has refused to watch a key"))
    }
}
