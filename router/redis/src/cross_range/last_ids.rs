//! Where streams end, for an `XREAD` that waits for what comes after that (`$`).

use crate::reply as parse;
use crate::session::jobs::gather;
use bytes::Bytes;
use rangekv_model_redis::codec::{encode_command, Protocol};
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_proto::EvaluatorId;
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::{SubRequest, TxnNextStep, TxnWork, Vote};

/// A read of the last ids of streams, for an `XREAD` with `$`. The reply has an id for each stream.
pub struct StreamEndsRead {
    db: Database,
    /// Record keys.
    keys: Vec<Bytes>,
    /// Indexes of the keys that each range was asked for.
    asked: Vec<Vec<u32>>,
}

impl StreamEndsRead {
    /// Asks for the last ids of the streams at these record keys of `db`.
    pub fn new(db: Database, keys: Vec<Bytes>) -> Self {
        StreamEndsRead {
            db,
            keys,
            asked: Vec::new(),
        }
    }

    /// The ids in the order of the keys; `None` if a reply can't be read.
    fn in_order(&self, replies: &[Bytes]) -> Option<Bytes> {
        let mut ids = vec![Bytes::new(); self.keys.len()];
        for (of, reply) in self.asked.iter().zip(replies) {
            for (index, id) in of.iter().zip(parse::array(reply)?) {
                ids[*index as usize] = parse::bulk(&id)??;
            }
        }
        let mut reply = ReplyWriter::new(Protocol::Resp2);
        reply.array(ids.len());
        for id in &ids {
            reply.bulk(id);
        }
        Some(reply.finish())
    }
}

impl TxnWork for StreamEndsRead {
    fn evaluator(&self) -> EvaluatorId {
        EvaluatorId::REDIS
    }

    fn begin(&mut self, _: u32) {
        self.asked.clear();
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if !self.asked.is_empty() {
            let error = replies.iter().find(|reply| parse::is_error(reply)).cloned();
            let reply = error.or_else(|| self.in_order(&replies));
            return TxnNextStep::Reply(reply.unwrap_or_else(super::execution::unreadable));
        }
        let groups = gather::group_all(routes, &self.keys);
        self.asked = groups.into_iter().map(|(_, of)| of).collect();
        let sub_request = |of: &Vec<u32>| {
            let keys = of.iter().map(|i| self.keys[*i as usize].clone());
            let args: Vec<Bytes> = std::iter::once(InternalCommand::Ends.arg())
                .chain(keys.clone())
                .collect();
            SubRequest {
                lock_keys: keys.map(|key| (key, false)).collect(),
                command: encode_command(Protocol::Resp2, self.db.layout.first(), &args),
            }
        };
        TxnNextStep::OptimisticRead(self.asked.iter().map(sub_request).collect())
    }

    fn refused(&mut self, _: Vec<Vote>) -> TxnNextStep {
        TxnNextStep::Again
    }
}
