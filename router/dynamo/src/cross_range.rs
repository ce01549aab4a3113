//! Transactions over items in several ranges, as the work of a [`TxnCoordinator`](rangekv_router::txn::TxnCoordinator).
//!
//! A try with *remote effects* has two rounds. In a step, the leaders of the items evaluate the operations and answer their
//! effects in other ranges. The commit brings the effects there. A try without remote effects is only a commit, which
//! leaders refuse if it has such effects. Each kind of try is followed by the other when it turns out to be the wrong one.
//!
//! As a member of a [batch](rangekv_router::txn::batch), a transaction always has the two rounds. Nothing is predicted.

use super::backend::Backend;
use super::error::{DynamoError, Exception, Result};
use crate::api::items::key_of;
use crate::api::transact::cancelled;
use bytes::Bytes;
use rangekv_model_dynamo::command::{
    DynamoCommand, DynamoReply, ItemAction, ItemOperation, OperationOutput, OperationResult,
};
use rangekv_model_dynamo::derived_writes::DerivedWrite;
use rangekv_model_dynamo::idempotency::IdempotencyToken;
use rangekv_model_dynamo::keys;
use rangekv_model_dynamo::stream::StreamShard;
use rangekv_proto::{EvaluatorId, RangeId};
use rangekv_router::cache::Routes;
use rangekv_router::txn::TxnFailure;
use rangekv_router::txn::work::{
    BatchMember, ForwardedTxn, OPTIMISTIC_READS_MAX, SubRequest, TxnNextStep, TxnProperties,
    TxnWork, Vote,
};
use std::collections::BTreeMap;

/// A transaction with a longer encoding is not forwarded to a sequencer.
const FORWARDED_BYTES_MAX: usize = 1 << 20;

/// Carries out a transaction whose items lie in several ranges.
pub(super) async fn run<B: Backend>(backend: &B, items: ItemTransaction) -> Result<DynamoReply> {
    let (has_token, independent) = (items.token.is_some(), items.independent);
    let keys = items.keys.clone();
    match backend.transact(Box::new(items)).await {
        Ok(reply) => Ok(DynamoReply::decode(&reply).unwrap_or(DynamoReply::OutsideRange)),
        Err(TxnFailure::Router(error)) => Err(error.into()),
        // The client has asked for no transaction. SDKs try again after this error.
        Err(TxnFailure::Conflict(_)) if independent => Err(DynamoError::new(
            Exception::Throttling,
            "other writes have held an item for too long",
        )),
        Err(TxnFailure::Conflict(lock_key)) => match keys.iter().position(|key| *key == lock_key) {
            None if has_token => Err(DynamoError::new(
                Exception::TransactionInProgress,
                "Transaction from previous request is still in progress",
            )),
            held => {
                let fine = vec![OperationResult::Done(OperationOutput::default()); keys.len()];
                Err(cancelled(&fine, Some(held.unwrap_or(0))))
            }
        },
    }
}

/// Carries out independent operations, as [`DynamoCommand::Each`] does, wherever their items and effects lie.
pub(super) async fn each<B: Backend>(
    backend: &B,
    operations: Vec<ItemOperation>,
) -> Result<DynamoReply> {
    let read_only = operations.iter().all(|one| one.verb == ItemAction::Get);
    let mut items = ItemTransaction::new(operations, None, read_only);
    items.independent = true;
    run(backend, items.with_remote_effects(!read_only)).await
}

/// A transaction over any items.
#[derive(Default)]
pub struct ItemTransaction {
    operations: Vec<ItemOperation>,
    /// The keys of the items.
    keys: Vec<Bytes>,
    token: Option<IdempotencyToken>,
    read_only: bool,
    /// Whether the other operations are carried out if one fails.
    independent: bool,
    // Of the current try:
    has_remote_effects: bool,
    is_optimistic: bool,
    /// It is a member of a batch, where it hears the votes of all ranges on its step.
    is_member: bool,
    /// The operations that each range has got, in the request's order.
    groups: Vec<(Option<RangeId>, Vec<usize>)>,
    ended: Option<DynamoReply>,
}

impl ItemTransaction {
    /// A transaction with these operations, of which no two are about the same item.
    pub fn new(
        operations: Vec<ItemOperation>,
        token: Option<IdempotencyToken>,
        read_only: bool,
    ) -> Self {
        ItemTransaction {
            keys: operations.iter().map(key_of).collect(),
            operations,
            token,
            read_only,
            ..ItemTransaction::default()
        }
    }

    /// The [decoder](rangekv_router::txn::sequencer::MemberDecoder) of DynamoDB's transactions.
    pub fn decode(encoded: &Bytes, _unix_us: u64) -> Option<Box<dyn BatchMember>> {
        let (operations, token, independent) = match DynamoCommand::decode(encoded)? {
            DynamoCommand::Each(operations) => (operations, None, true),
            DynamoCommand::All(operations) => (operations, None, false),
            DynamoCommand::Claim(operations, token) => (operations, Some(token), false),
            _ => return None,
        };
        let mut items = Self::new(operations, token, false);
        items.independent = independent;
        Some(Box::new(items))
    }

    /// Says whether the first try has remote effects.
    pub(super) fn with_remote_effects(mut self, has_remote_effects: bool) -> Self {
        self.has_remote_effects = has_remote_effects;
        self
    }

    fn encode(&self, command: DynamoCommand) -> Bytes {
        if self.has_remote_effects {
            DynamoCommand::WithEffects(Box::new(command)).encode()
        } else {
            command.encode()
        }
    }

    fn sub_requests(&mut self, routes: &Routes) -> Vec<SubRequest> {
        self.groups.clear();
        for (index, key) in self.keys.iter().enumerate() {
            let range = routes.lookup(key).map(|route| route.range.id);
            match self.groups.iter_mut().find(|(other, _)| *other == range) {
                Some((_, of)) => of.push(index),
                None => self.groups.push((range, vec![index])),
            }
        }
        let items = self.groups.iter().map(|(_, of)| self.sub_request(of));
        self.claim().into_iter().chain(items).collect()
    }

    /// The first command of a transaction with a token. Even if its range refuses a later command as well, it answers this
    /// one.
    fn claim(&self) -> Option<SubRequest> {
        let token = self.token.as_ref()?;
        Some(SubRequest {
            lock_keys: vec![(keys::token(&token.text), true)],
            command: self.encode(DynamoCommand::Claim(Vec::new(), token.clone())),
        })
    }

    /// What a range with these operations gets.
    fn sub_request(&self, of: &[usize]) -> SubRequest {
        let operations: Vec<_> = of.iter().map(|i| self.operations[*i].clone()).collect();
        use ItemAction::{Check, Fill, Get};
        let writes = |i: usize| !matches!(self.operations[i].verb, Get | Check | Fill);
        let lock_keys = of.iter().map(|i| (self.keys[*i].clone(), writes(*i)));
        let lock_keys = lock_keys.collect();
        let command = if self.is_optimistic {
            DynamoCommand::OptimisticRead(operations)
        } else if self.independent {
            DynamoCommand::Each(operations)
        } else {
            DynamoCommand::All(operations)
        };
        let command = self.encode(command);
        SubRequest { lock_keys, command }
    }

    /// Puts the results of the ranges into the order of the request. What is missing counts as fine.
    fn merged(&self, replies: Vec<Option<Vec<OperationResult>>>) -> Vec<OperationResult> {
        let mut all =
            vec![OperationResult::Done(OperationOutput::default()); self.operations.len()];
        for ((_, of), ended) in self.groups.iter().zip(replies) {
            for (index, one) in of.iter().zip(ended.into_iter().flatten()) {
                all[*index] = one;
            }
        }
        all
    }

    /// Brings the effects that the step has found to their ranges.
    fn route_effects(&mut self, replies: &[Bytes], routes: &Routes) -> TxnNextStep {
        let mut all = Vec::new();
        let mut groups = BTreeMap::<_, Vec<DerivedWrite>>::new();
        for reply in &replies[usize::from(self.token.is_some())..] {
            let Some(DynamoReply::WithEffects(ended, effects)) = DynamoReply::decode(reply) else {
                let why = "a range has not answered the effects of a write";
                return TxnNextStep::GiveUp(DynamoReply::Failed(why.into()).encode());
            };
            all.push(Some(ended));
            for effect in effects {
                let range = routes.lookup(&effect.lock_key().0).map(|it| it.range.id);
                groups.entry(range).or_default().push(effect);
            }
        }
        self.ended = Some(DynamoReply::Ended(self.merged(all)));
        let sub_request = |effects: Vec<DerivedWrite>| SubRequest {
            lock_keys: effects.iter().map(DerivedWrite::lock_key).collect(),
            command: DynamoCommand::Apply(effects).encode(),
        };
        TxnNextStep::Commit(groups.into_values().map(sub_request).collect())
    }

    /// What follows when a try with remote effects is refused.
    fn refused_with_remote_effects(&mut self, votes: Vec<Vote>) -> TxnNextStep {
        // A step ends at its first refusal. A commit collects the reasons of all ranges.
        self.has_remote_effects = self.ended.is_some();
        let has_failed =
            |it: &[u8]| matches!(DynamoReply::decode(it), Some(DynamoReply::Failed(_)));
        let failure = votes.into_iter().find_map(|vote| match vote {
            Vote::No(reply) if has_failed(&reply) => Some(reply),
            _ => None,
        });
        failure.map_or(TxnNextStep::Again, TxnNextStep::Reply)
    }

    /// Asks whether the items are as they were read.
    fn confirm(&mut self, replies: &[Bytes]) -> TxnNextStep {
        let (mut all, mut sub_requests) = (Vec::new(), Vec::new());
        for ((_, of), reply) in self.groups.iter().zip(replies) {
            let (stamp, ended) = match DynamoReply::decode(reply) {
                Some(DynamoReply::Stamped(stamp, ended)) => (stamp, ended),
                Some(DynamoReply::OutsideRange) => return TxnNextStep::Again,
                _ => return TxnNextStep::Reply(reply.clone()),
            };
            let items = of.iter().map(|i| (self.keys[*i].clone(), stamp.clone()));
            sub_requests.push(SubRequest {
                lock_keys: of.iter().map(|i| (self.keys[*i].clone(), false)).collect(),
                command: DynamoCommand::AreUnchanged(items.collect()).encode(),
            });
            all.push(Some(ended));
        }
        self.ended = Some(DynamoReply::Ended(self.merged(all)));
        TxnNextStep::OptimisticRead(sub_requests)
    }
}

impl TxnWork for ItemTransaction {
    fn profile(&self) -> TxnProperties {
        TxnProperties {
            is_read_only: self.read_only,
            wants_all_votes: true,
            ..TxnProperties::of(EvaluatorId::DYNAMO)
        }
    }

    fn begin(&mut self, repeats: u32) {
        self.is_optimistic = self.read_only && repeats < OPTIMISTIC_READS_MAX;
        self.groups.clear();
        self.ended = None;
    }

    fn next(&mut self, replies: Vec<Bytes>, routes: &Routes) -> TxnNextStep {
        if self.groups.is_empty() {
            let sub_requests = self.sub_requests(routes);
            return if self.is_optimistic {
                TxnNextStep::OptimisticRead(sub_requests)
            } else if self.has_remote_effects {
                TxnNextStep::Step(sub_requests)
            } else {
                TxnNextStep::Commit(sub_requests)
            };
        }
        if let Some(ended) = self.ended.take() {
            let same = DynamoReply::Unchanged(true).encode();
            return if self.has_remote_effects || replies.iter().all(|reply| *reply == same) {
                TxnNextStep::Reply(ended.encode())
            } else {
                TxnNextStep::Again
            };
        }
        if self.is_optimistic {
            return self.confirm(&replies);
        }
        if self.has_remote_effects {
            return self.route_effects(&replies, routes);
        }
        let ended = |reply: &Bytes| match DynamoReply::decode(reply) {
            Some(DynamoReply::Ended(ended)) => Some(ended),
            _ => None,
        };
        let claims = usize::from(self.token.is_some());
        let all = replies[claims..].iter().map(ended).collect();
        TxnNextStep::Reply(DynamoReply::Ended(self.merged(all)).encode())
    }

    /// That the transaction was carried out before outweighs what else is wrong: the first time has changed the items.
    fn refused(&mut self, votes: Vec<Vote>) -> TxnNextStep {
        if self.has_remote_effects && !self.is_member {
            return self.refused_with_remote_effects(votes);
        }
        let mut has_remote_effects = false;
        let mut all = Vec::with_capacity(votes.len());
        let mut whole = None;
        let claims = usize::from(self.token.is_some());
        // Where there may be a record of the token, the answer counts.
        let is_known = votes[..claims].iter().all(|v| *v != Vote::Missing);
        for vote in votes {
            let reply = match &vote {
                Vote::Yes(reply) | Vote::No(reply) => DynamoReply::decode(reply),
                Vote::Missing => None,
            };
            all.push(match reply {
                Some(
                    DynamoReply::Ended(ended)
                    | DynamoReply::Cancelled(ended)
                    | DynamoReply::WithEffects(ended, _),
                ) => Some(ended),
                Some(DynamoReply::OutsideRange) => return TxnNextStep::Again,
                Some(reply @ (DynamoReply::Repeated | DynamoReply::OtherContent)) => {
                    return TxnNextStep::Reply(reply.encode());
                }
                Some(DynamoReply::NeedsOtherRanges) => {
                    has_remote_effects = true;
                    None
                }
                Some(other) => {
                    whole = Some(other);
                    None
                }
                None => None,
            });
        }
        if !is_known {
            return TxnNextStep::Again;
        }
        let ended = self.merged(all.split_off(claims));
        let is_fine = self.independent || ended.iter().all(OperationResult::is_done);
        if has_remote_effects && is_fine && whole.is_none() {
            self.has_remote_effects = true;
            return TxnNextStep::Again;
        }
        let whole = whole.unwrap_or(DynamoReply::Cancelled(ended));
        TxnNextStep::Reply(whole.encode())
    }

    /// After a step the results are known. With a token it is answered like a repetition.
    fn without_replies(&self) -> Option<Bytes> {
        let repeated = self.token.as_ref().map(|_| &DynamoReply::Repeated);
        self.ended.as_ref().or(repeated).map(DynamoReply::encode)
    }

    fn only_reads(&self, lock_key: &[u8]) -> bool {
        keys::is_plan(lock_key)
            || StreamShard::of(lock_key).is_some_and(|shard| shard.seal() == lock_key)
    }

    fn for_sequencer(&self) -> Option<ForwardedTxn> {
        let operations = (!self.read_only).then(|| self.operations.clone())?;
        let command = match &self.token {
            Some(token) => DynamoCommand::Claim(operations, token.clone()),
            None if self.independent => DynamoCommand::Each(operations),
            None => DynamoCommand::All(operations),
        };
        Some(ForwardedTxn {
            encoded: Some(command.encode()).filter(|it| it.len() <= FORWARDED_BYTES_MAX)?,
            lock_keys: self.keys.clone(),
        })
    }
}

impl BatchMember for ItemTransaction {
    fn begin_in_batch(&mut self) {
        self.begin(OPTIMISTIC_READS_MAX);
        (self.has_remote_effects, self.is_member) = (true, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rangekv_model_dynamo::command::{OperationExpressions, TableInfo};
    use rangekv_model_dynamo::schema::{KeyAttribute, KeySchema, KeyType};
    use rangekv_model_dynamo::value::{DynamoValue, Item};

    fn put() -> ItemOperation {
        let partition = KeyAttribute {
            name: "pk".into(),
            kind: KeyType::S,
        };
        ItemOperation {
            verb: ItemAction::Put,
            table: TableInfo {
                id: 1,
                schema: KeySchema {
                    partition,
                    sort: None,
                },
            },
            item: Item::from([("pk".into(), DynamoValue::S("a".into()))]),
            expressions: OperationExpressions::default(),
            want_old: false,
            want_new: false,
            want_failed: false,
        }
    }

    /// The first time may have changed the items, so that their conditions fail.
    #[test]
    fn what_is_known_of_the_token_comes_before_the_items() {
        let failed = DynamoReply::Cancelled(vec![OperationResult::ConditionFailed(None)]).encode();
        let unclaimed = DynamoReply::Ended(Vec::new()).encode();
        let repeated = DynamoReply::Repeated.encode();
        let mut items = ItemTransaction::new(
            vec![put()],
            Some(IdempotencyToken::of("t", &[put()])),
            false,
        );
        items.begin(0);
        let TxnNextStep::Commit(sub_requests) = items.next(Vec::new(), &Routes::default()) else {
            panic!("no commit")
        };
        assert_eq!(sub_requests.len(), 2);
        for (claim, expected) in [
            (
                Vote::Yes(unclaimed.clone()),
                TxnNextStep::Reply(failed.clone()),
            ),
            (
                Vote::No(repeated.clone()),
                TxnNextStep::Reply(repeated.clone()),
            ),
            (Vote::Missing, TxnNextStep::Again),
        ] {
            let votes = vec![claim, Vote::No(failed.clone())];
            assert_eq!(items.refused(votes), expected);
        }
    }
}
