//! Enables the table's stream, and reads it while the table is written. A child is read when its parent has ended.
//!
//! The checks: each change of an item begins with what the one before it has left, and the last one leaves what the
//! table has. Each write that was acknowledged is there once.

use super::clients::{Notes, TABLE, change, insist, integer, key_of};
use super::gateway::TaskGateway;
use crate::world::schedule::{MS, SEC};
use serde_json::{Value as Json, json};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Consumer {
    arn: Json,
    /// The first write that began when the stream was enabled.
    first: usize,
    /// By shard; null = the shard has ended.
    iterators: BTreeMap<String, Json>,
    /// What the last change has left of each item; null = nothing.
    items: BTreeMap<String, Json>,
    writes: BTreeSet<usize>,
}

impl Consumer {
    /// Runs until the clients stop.
    pub async fn run(&mut self, gateway: &TaskGateway, notes: &Notes) {
        gateway.rest([MS, 5 * SEC][gateway.draw(2) as usize]).await;
        let enable = json!({
            "TableName": TABLE,
            "StreamSpecification": { "StreamEnabled": true, "StreamViewType": "NEW_AND_OLD_IMAGES" },
        });
        change(gateway, "UpdateTable", &enable, |it| !it.streams.is_empty()).await;
        let mut table = insist(gateway, "DescribeTable", &json!({ "TableName": TABLE })).await;
        self.arn = table["Table"]["LatestStreamArn"].take();
        self.first = usize::MAX;
        while !notes.stop.get() {
            self.poll(gateway, notes).await;
            gateway.rest(100 * MS).await;
        }
    }

    /// Reads the rest, and compares it with the table's `items`.
    pub async fn end(mut self, gateway: &TaskGateway, notes: &Notes, items: &[Json]) {
        while self.poll(gateway, notes).await {}
        let items: BTreeMap<_, _> = items
            .iter()
            .map(|item| (key_of(item).to_string(), item))
            .collect();
        for (key, last) in &self.items {
            assert_eq!(
                last,
                *items.get(key).unwrap_or(&&Json::Null),
                "the stream lacks the last change of {key}"
            );
        }
        for (at, write) in notes.writes.borrow_mut().iter_mut().enumerate() {
            let is_there = self.writes.contains(&at);
            assert!(
                is_there || at < self.first || write.outcome != Some(true),
                "the stream lacks write {at}: {write:?}"
            );
            write.is_seen |= is_there;
        }
        notes.changes.set(self.writes.len() as u64);
        notes
            .shards
            .set(self.iterators.values().filter(|i| i.is_null()).count() as u64);
    }

    /// Asks each shard that may be read. Returns whether there were records, or a shard has ended.
    async fn poll(&mut self, gateway: &TaskGateway, notes: &Notes) -> bool {
        let stream = &insist(gateway, "DescribeStream", &json!({ "StreamArn": self.arn })).await["StreamDescription"];
        if stream["StreamStatus"] == "ENABLED" {
            self.first = self.first.min(notes.writes.borrow().len());
        }
        let mut has_updates = false;
        for shard in stream["Shards"].as_array().expect("a list") {
            let has_ended = |id: &str| self.iterators.get(id).is_some_and(Json::is_null);
            let id = shard["ShardId"].as_str().expect("an id");
            if has_ended(id) || !shard["ParentShardId"].as_str().is_none_or(has_ended) {
                continue;
            }
            let begin = json!({ "StreamArn": self.arn, "ShardId": id, "ShardIteratorType": "TRIM_HORIZON" });
            let mut request = match self.iterators.get(id) {
                Some(iterator) => json!({ "ShardIterator": iterator }),
                None => insist(gateway, "GetShardIterator", &begin).await,
            };
            request["Limit"] = json!([2, 1_000][gateway.draw(2) as usize]);
            let mut page = insist(gateway, "GetRecords", &request).await;
            for record in page["Records"].as_array().expect("a list") {
                self.take(&record["dynamodb"]);
                has_updates = true;
            }
            has_updates |= page["NextShardIterator"].is_null();
            self.iterators
                .insert(id.into(), page["NextShardIterator"].take());
        }
        has_updates
    }

    fn take(&mut self, change: &Json) {
        let (key, new) = (key_of(&change["Keys"]).to_string(), &change["NewImage"]);
        if let Some(last) = self.items.insert(key, new.clone()) {
            assert!(
                last == change["OldImage"],
                "{change} does not follow {last}"
            );
        }
        assert!(
            new.is_null() || self.writes.insert(integer(&new["w"]) as usize),
            "{change} comes twice"
        );
    }
}
