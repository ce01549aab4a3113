//! Asks each range for the current position of its keys, as of the moment at which that range answers.

use super::execution::{first_error, unreadable};
use crate::reply as parse;
use crate::session::jobs::gather;
use bytes::Bytes;
use rangekv_model_redis::command_codec::{RespVersion, encode_command};
use rangekv_model_redis::exec;
use rangekv_model_redis::internal::InternalCommand;
use rangekv_model_redis::layout::keys::Database;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_proto::EvaluatorId;
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::{SubRequest, TxnNextStep, TxnProperties, TxnWork};

/// The kind of position that is read.
#[derive(Clone, Copy)]
pub enum KeyVersionKind {
    /// For `WATCH`. The reply has the record keys, each followed by its stamp.
    Stamp,
    /// For an `XREAD` that waits for what comes after the last entry (`$`). The reply has an id for each stream.
    StreamEnd,
}

/// A read of the positions of keys in several ranges.
pub struct KeyVersionsRead {
    position: KeyVersionKind,
    db: Database,
    /// Record keys.
    keys: Vec<Bytes>,
    /// Indexes of the keys that each range was asked for.
    asked: Vec<Vec<u32>>,
}

impl KeyVersionsRead {
    /// Asks for the positions of these record keys of `db`.
    pub fn new(position: KeyVersionKind, db: Database, keys: Vec<Bytes>) -> Self {
        KeyVersionsRead {
            position,
            db,
            keys,
            asked: Vec::new(),
        }
    }

    fn sub_request(&self, of: &[u32]) -> SubRequest {
        let keys = || of.iter().map(|i| self.keys[*i as usize].clone());
        let args = match self.position {
            KeyVersionKind::Stamp => {
                let unstamped = Vec::from_iter(keys().map(|key| (key, Bytes::new())));
                exec::optimistic_read_arguments(&unstamped, Vec::new())
            }
            KeyVersionKind::StreamEnd => std::iter::once(InternalCommand::Ends.arg())
                .chain(keys())
                .collect(),
        };
        let command = encode_command(RespVersion::Resp2, self.db.layout.first(), &args);
        SubRequest::new(keys(), false, command)
    }

    /// The keys with their stamps; `None` if a reply can't be read.
    fn stamps(&self, replies: &[Bytes]) -> Option<Bytes> {
        let mut pairs = ReplyWriter::new(RespVersion::Resp2);
        pairs.array(2 * self.keys.len());
        for (of, reply) in self.asked.iter().zip(replies) {
            let stamp = parse::bulk(parse::array(reply)?.first()?)??;
            for index in of {
                pairs.bulk(&self.keys[*index as usize]).bulk(&stamp);
            }
        }
        Some(pairs.finish())
    }

    /// The ids in the order of the keys; `None` if a reply can't be read.
    fn stream_ends(&self, replies: &[Bytes]) -> Option<Bytes> {
        let mut ids = vec![Bytes::new(); self.keys.len()];
        for (of, reply) in self.asked.iter().zip(replies) {
            for (index, id) in of.iter().zip(parse::array(reply)?) {
                ids[*index as usize] = parse::bulk(&id)??;
            }
        }
        let mut reply = ReplyWriter::new(RespVersion::Resp2);
        reply.array(ids.len());
        for id in &ids {
            reply.bulk(id);
        }
        Some(reply.finish())
    }
}

impl TxnWork for KeyVersionsRead {
    fn profile(&self) -> TxnProperties {
        TxnProperties::of(EvaluatorId::REDIS)
    }

    fn begin(&mut self, _: u32) {
        self.asked.clear();
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if self.asked.is_empty() {
            let groups = gather::group_all(routes, &self.keys);
            self.asked = groups.into_iter().map(|(_, of)| of).collect();
            let reads = self.asked.iter().map(|of| self.sub_request(of));
            return TxnNextStep::OptimisticRead(reads.collect());
        }
        let reply = match self.position {
            KeyVersionKind::Stamp => self.stamps(&replies),
            KeyVersionKind::StreamEnd => {
                let reply = first_error(&replies).or_else(|| self.stream_ends(&replies));
                Some(reply.unwrap_or_else(unreadable))
            }
        };
        reply.map_or(TxnNextStep::Again, TxnNextStep::Reply)
    }
}
