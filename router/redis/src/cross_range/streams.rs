//! `XREAD` and `XREADGROUP` over streams in several ranges. See [`execution`](super::execution).

use super::execution::{CommandExecution, ExecutionStep, first_error, unreadable};
use crate::reply as parse;
use bytes::Bytes;
use rangekv_model_redis::command_codec::encode_command;
use rangekv_model_redis::internal::raw_reads;
use rangekv_model_redis::range_answer::ReplyCategory;
use rangekv_model_redis::types::stream::{blocking_read, reply_streams};
use rangekv_router::cache::Routes;
use rangekv_router::txn::work::SubRequest;
use std::collections::VecDeque;

/// The keys of a range's streams with their entries, in the order of its reply.
type StreamEntries = VecDeque<(Bytes, Bytes)>;

impl CommandExecution {
    pub(super) fn read_streams(&mut self, groups: Vec<Vec<u32>>, in_group: bool) -> ExecutionStep {
        // Over no keys, the command answers what is wrong with its arguments, or that there is no group.
        let empty =
            raw_reads::evaluate_over(&Default::default(), self.protocol, self.db, &self.args);
        if let ReplyCategory::Failed | ReplyCategory::WrongType = ReplyCategory::of(&empty) {
            return ExecutionStep::Reply(empty);
        }
        if !in_group {
            return self.read_by_range(groups);
        }
        // A group can be in any range, so all are asked before anything is delivered.
        self.then = |this, replies, routes| {
            let count = this.positions.len();
            for (at, reply) in this.positions.iter().zip(&replies) {
                if let Some(error) = blocking_read::delivery_error(&this.args, *at, count, reply) {
                    return ExecutionStep::Reply(error);
                }
            }
            this.read_by_range(this.by_range(routes))
        };
        let group = blocking_read::group_of(&self.args);
        let keys = 0..self.keys.len();
        let sub_request = |key| self.on(key, true, b"XPENDING", &blocking_read::nothing_of(&group));
        ExecutionStep::More(keys.map(sub_request).collect())
    }

    /// The same command for the keys of each range.
    fn read_by_range(&mut self, groups: Vec<Vec<u32>>) -> ExecutionStep {
        let count = self.positions.len();
        let write = !self.spec.is_readonly();
        let sub_request = |of: &Vec<u32>| {
            let at = |i: &u32| self.positions[*i as usize];
            let mut args = self.args[..self.positions[0]].to_vec();
            args.extend(of.iter().map(|i| self.args[at(i)].clone()));
            args.extend(of.iter().map(|i| self.args[at(i) + count].clone()));
            SubRequest {
                lock_keys: self.lock_keys(of, write),
                command: encode_command(self.protocol, self.db, &args),
            }
        };
        let sub_requests = groups.iter().map(sub_request).collect();
        self.groups = groups;
        self.then = CommandExecution::streams_read;
        ExecutionStep::Last(sub_requests)
    }

    fn streams_read(&mut self, replies: Vec<Bytes>, _: &Routes) -> ExecutionStep {
        if let Some(error) = first_error(&replies) {
            return ExecutionStep::Reply(error);
        }
        let parts = replies.iter().map(part);
        let Some(mut parts) = parts.collect::<Option<Vec<StreamEntries>>>() else {
            return ExecutionStep::Reply(unreadable());
        };
        let mut streams = Vec::new();
        for (index, position) in (0..).zip(&self.positions) {
            let found = self.groups.iter().position(|of| of.contains(&index));
            let part = found.and_then(|found| parts.get_mut(found));
            let is_next = |part: &&mut StreamEntries| {
                part.front()
                    .is_some_and(|(key, _)| *key == self.args[*position])
            };
            streams.extend(part.filter(is_next).and_then(|part| part.pop_front()));
        }
        ExecutionStep::Reply(reply_streams(self.protocol, &streams))
    }
}

/// The streams in a range's reply, in either protocol. `None` if it can't be read.
fn part(reply: &Bytes) -> Option<StreamEntries> {
    if parse::bulk(reply).is_some() {
        return Some(StreamEntries::new());
    }
    let pairs: Vec<Vec<Bytes>> = if *reply.first()? == b'*' {
        let pairs = parse::array(reply)?;
        pairs.iter().map(parse::array).collect::<Option<_>>()?
    } else {
        let pairs = parse::map(reply)?;
        pairs.as_chunks::<2>().0.iter().map(Vec::from).collect()
    };
    let stream = |pair: Vec<Bytes>| Some((parse::bulk(pair.first()?)??, pair.get(1)?.clone()));
    pairs.into_iter().map(stream).collect()
}
