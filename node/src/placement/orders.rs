//! Carries out the placement driver's orders to the ranges that this store leads: those of its schedulers,
//! and those of people.
//!
//! An order becomes an admin request to this store's own replica, with ids from range 1 if it needs any. The
//! replica compares epochs, and refuses an order that has been overtaken.

use super::majority;
use crate::Node;
use bytes::Bytes;
use prost::Message;
use rangekv_model_dynamo::DynamoModel;
use rangekv_model_redis::RedisModel;
use rangekv_pd::operator::{PlannedStep, StepCommand};
use rangekv_proto::internal::HeartbeatReply;
use rangekv_proto::internal::placement_command::{AllocateIds, BumpCatalog, Kind};
use rangekv_proto::{RangeDescriptor, Request, TraceMark};
use rangekv_store::measure::size::split_key;
use std::time::Duration;

/// Range 1 has this long to give out ids.
const IDS_TIME_MAX: Duration = Duration::from_secs(5);

impl Node {
    /// Under `mark` the request is traced. The error says why nothing, or perhaps nothing, was done.
    pub(super) async fn carry_out(
        &self,
        mut order: StepCommand,
        mark: TraceMark,
    ) -> Result<(), String> {
        let cell = self.shared.cell(order.range);
        let route = cell.and_then(|cell| cell.route());
        let range = &route.ok_or("this store has no replica of the range")?.range;
        if let PlannedStep::Split(key) = &mut order.step
            && key.is_empty()
        {
            *key = self.middle(range).await?;
        }
        if let PlannedStep::Change(changes) = &order.step {
            majority::prove_change(self, order.range, changes).await?;
        }
        let replicas = range.replicas.len();
        let first_id = match order.ids_needed(replicas) {
            None => 0,
            Some(ids) => self.allocate(ids).await?,
        };

        let request = Request {
            mark,
            ..order.request(first_id, replicas)
        };
        let response = self.machine.ask(request);
        let reply = response.await.map_err(|e| e.to_string())?;
        if matches!(order.step, PlannedStep::Split(_) | PlannedStep::Merge(..)) {
            self.tell_of_bounds(reply).await;
        }
        Ok(())
    }

    /// A key that divides the range's bytes; found by reading, so not on this thread.
    async fn middle(&self, range: &RangeDescriptor) -> Result<Bytes, String> {
        let (engine, range) = (self.engine.clone(), range.clone());
        // Redis's model would answer a table's key with the end of its slots, and cut off nothing.
        let find = move || split_key(&*engine, &range, &[&DynamoModel, &RedisModel], 0);
        let found = self.world.blocking(find).await;
        let key = found.map_err(|e| e.to_string())?;
        key.ok_or_else(|| "no key divides the range".into())
    }

    async fn allocate(&self, ids: AllocateIds) -> Result<u64, String> {
        let allocate = Kind::AllocateIds(ids);
        let reply = self.client.placement(allocate, IDS_TIME_MAX).await;
        match reply {
            Ok(reply) if reply.error.is_empty() => Ok(reply.first_id),
            Ok(reply) => Err(reply.error),
            Err(error) => Err(format!("no ids from the placement driver: {error}")),
        }
    }

    /// Bounds have changed: who routes by the old ones, or watches the catalog, hears of it.
    async fn tell_of_bounds(&self, reply: Bytes) {
        let routes = HeartbeatReply::decode(reply).map_or_default(|r| r.routes);
        let routes = routes.iter().filter_map(|route| route.try_into().ok());
        self.cache.apply_routes(routes);
        let bump = Kind::BumpCatalog(BumpCatalog { expected: 0 });
        if let Err(error) = self.client.placement(bump, IDS_TIME_MAX).await {
            tracing::warn!(%error, "the catalog version was not raised after a split or merge");
        }
    }
}
