//! `FT.EXPLAIN` and `FT.TAGVALS`.

use crate::fan_out::ask_all;
use crate::{Result, RunningSearch, SearchNode, reserve};
use bytes::Bytes;
use prost::Message;
use rangekv_model_redis::reply::ReplyWriter;
use rangekv_model_search::wire::{RangeTask, Response};
use rangekv_model_search::{guard, replies};
use std::collections::BTreeSet;

impl<C: SearchNode> RunningSearch<'_, C> {
    /// `FT.EXPLAIN index query [options of FT.SEARCH]`.
    pub(crate) async fn explain(&self) -> Result<Bytes> {
        let entry = self.entry().await?;
        let (protocol, args) = (self.command.protocol, &self.command.args);
        self.attempt(|| replies::explain(protocol, args, &entry.definition))
    }

    /// `FT.TAGVALS index field`: its distinct tags, sorted.
    pub(crate) async fn tag_values(&self) -> Result<Bytes> {
        let entry = self.entry().await?;
        let request = self.request(RangeTask::Tags, &entry.definition, &self.command.args[2..]);
        let (mut tags, memory, mut bytes) = (Vec::<Bytes>::new(), self.cluster.reservation(), 0);
        let take = |response: Response| {
            bytes += response.encoded_len() + size_of_val(&response.tags[..]);
            reserve(&memory, bytes)?;
            tags.extend(response.tags);
            Ok(())
        };
        ask_all(self.cluster, request, take).await?;
        self.attempt(|| {
            let mut distinct = BTreeSet::<&[u8]>::new();
            for tag in &tags {
                guard::read(tag.len());
                distinct.insert(tag);
            }
            let mut reply = ReplyWriter::new(self.command.protocol);
            reply.set(distinct.len());
            distinct.into_iter().for_each(|tag| _ = reply.bulk(tag));
            Ok(reply.finish())
        })
    }
}
