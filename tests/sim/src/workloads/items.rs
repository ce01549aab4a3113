//! Items of a DynamoDB table, used as counters. Clients increase them with `ADD`, with a put on the condition that
//! the count has not changed, and with a transaction that has a client token.
//!
//! - An `ADD` or a put is not sent again if its outcome is unknown. A transaction with a token is sent again
//!   unchanged: it counts once, however often it arrives.
//! - A put whose condition fails returns the present count, like a read at that moment.
//! - Counts only increase. So an increment that is lost or counted twice contradicts some reply.
//!
//! Ranges are split at items and merged again while transactions are repeated. The record of a token lies in a range of
//! its own most of the time, so that the transaction goes across ranges ([`crate::frontend`]).

use crate::history::{Op, Reply};
use bytes::Bytes;
use rangekv_model::eval::{EvalContext, Evaluator, Txn, View};
use rangekv_model_dynamo::command::{
    self, DynamoCommand, ItemAction, ItemOperation, OperationExpressions, OperationResult,
    TableInfo,
};
use rangekv_model_dynamo::idempotency::IdempotencyToken;
use rangekv_model_dynamo::number::Number;
use rangekv_model_dynamo::schema::{KeyAttribute, KeySchema, KeyType};
use rangekv_model_dynamo::value::{DynamoValue, Item};
use rangekv_model_dynamo::{DynamoModel, keys};
use rangekv_router::txn::work::TxnWork;
use rangekv_router_dynamo::ItemTransaction as Transaction;
use std::sync::Arc;

/// The table of all items.
const TABLE: u32 = 100_000;
/// The attribute that holds the count.
const COUNT: &str = "n";

/// An operation on an item.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum ItemOp {
    /// GetItem
    Get,
    /// UpdateItem, `ADD n :by`
    Add(i64),
    /// The same in a TransactWriteItems with a client token.
    Once(i64, String),
    /// PutItem of a new count, on the condition that the count has not changed, or that the item is still absent.
    Swap {
        /// The last known count; `None` = no item.
        from: Option<i64>,
        /// The new count.
        to: i64,
    },
}

fn table() -> TableInfo {
    let partition = KeyAttribute {
        name: "pk".into(),
        kind: KeyType::S,
    };
    TableInfo {
        id: TABLE,
        schema: KeySchema {
            partition,
            sort: None,
        },
    }
}

fn text(name: &Bytes) -> DynamoValue {
    DynamoValue::S(String::from_utf8_lossy(name).into_owned())
}

fn number(n: i64) -> DynamoValue {
    DynamoValue::N(Number::parse(&n.to_string()).expect("an integer"))
}

/// The key of an item's record.
pub fn record(name: &Bytes) -> Bytes {
    keys::item(TABLE, &text(name), None)
}

impl ItemOp {
    /// Whether the operation may be sent again when its outcome is unknown.
    pub fn is_repeatable(&self) -> bool {
        matches!(self, ItemOp::Get | ItemOp::Once(..))
    }

    /// The transaction, if the operation has a token.
    pub fn once(&self, name: &Bytes) -> Option<Once> {
        let ItemOp::Once(_, token) = self else {
            return None;
        };
        let operation = self.operation(name);
        let token = IdempotencyToken::of(token, std::slice::from_ref(&operation));
        Some(Once { operation, token })
    }

    /// The encoded command, for the range that holds all that it touches.
    pub fn command(&self, name: &Bytes) -> Bytes {
        let command = match self.once(name) {
            Some(once) => DynamoCommand::Claim(vec![once.operation], once.token),
            None => DynamoCommand::One(self.operation(name)),
        };
        command.encode()
    }

    fn operation(&self, name: &Bytes) -> ItemOperation {
        let mut operation = ItemOperation {
            verb: ItemAction::Get,
            table: table(),
            item: Item::from([("pk".into(), text(name))]),
            expressions: OperationExpressions::default(),
            want_old: false,
            want_new: true,
            want_failed: true,
        };
        let e = &mut operation.expressions;
        match self {
            ItemOp::Get => operation.want_new = false,
            ItemOp::Add(by) | ItemOp::Once(by, _) => {
                operation.verb = ItemAction::Update;
                e.update = Some(format!("ADD {COUNT} :by"));
                e.values.insert(":by".into(), number(*by));
            }
            ItemOp::Swap { from, to } => {
                operation.verb = ItemAction::Put;
                operation.item.insert(COUNT.into(), number(*to));
                match from {
                    None => e.condition = Some(format!("attribute_not_exists({COUNT})")),
                    Some(from) => {
                        e.condition = Some(format!("{COUNT} = :seen"));
                        e.values.insert(":seen".into(), number(*from));
                    }
                }
            }
        }
        operation
    }

    /// Decodes a reply; `None` if the operation can't have this reply.
    pub fn reply(&self, encoded: &[u8]) -> Option<Reply> {
        let ended = match command::DynamoReply::decode(encoded)? {
            command::DynamoReply::Ended(mut ended) if ended.len() == 1 => ended.pop()?,
            command::DynamoReply::Repeated if matches!(self, ItemOp::Once(..)) => {
                return Some(Reply::Any);
            }
            _ => return None,
        };
        match (self, ended) {
            (ItemOp::Get, OperationResult::Done(done)) => bulk(done.old),
            (ItemOp::Swap { .. }, OperationResult::ConditionFailed(item)) => bulk(item),
            (ItemOp::Swap { .. }, OperationResult::Done(_)) => Some(Reply::Ok),
            (_, OperationResult::Done(done)) => Some(Reply::Int(count(&done.new?)?)),
            _ => None,
        }
    }
}

/// A transaction with a token.
#[derive(Debug)]
pub struct Once {
    operation: ItemOperation,
    token: IdempotencyToken,
}

impl Once {
    /// The key of the token's record.
    pub fn claimed(&self) -> Bytes {
        keys::token(&self.token.text)
    }

    /// The transaction across ranges.
    pub fn work(&self) -> Box<dyn TxnWork> {
        let (operations, token) = (vec![self.operation.clone()], self.token.clone());
        Box::new(Transaction::new(operations, Some(token), false))
    }
}

fn count(item: &Item) -> Option<i64> {
    match item.get(COUNT)? {
        DynamoValue::N(n) => n.to_string().parse().ok(),
        _ => None,
    }
}

fn bulk(item: Option<Item>) -> Option<Reply> {
    Some(match item {
        None => Reply::Nil,
        Some(item) => Reply::Bulk(count(&item)?.to_string().into()),
    })
}

/// The count that a reply shows, if any; `Some(None)` = there is no item.
pub fn shown(op: &Op, reply: &Reply) -> Option<Option<i64>> {
    match (op, reply) {
        (Op::Item(_), Reply::Nil) => Some(None),
        (Op::Item(_), Reply::Int(n)) => Some(Some(*n)),
        (Op::Item(_), Reply::Bulk(text)) => std::str::from_utf8(text).ok()?.parse().ok().map(Some),
        (Op::Item(ItemOp::Swap { to, .. }), Reply::Ok) => Some(Some(*to)),
        _ => None,
    }
}

/// The product's DynamoDB model, changed only by planted bugs.
pub struct Items<V>(pub Arc<V>);

impl<V: View + Send + Sync> Evaluator for Items<V> {
    fn evaluate(&self, context: &EvalContext<'_>, command: &Bytes, txn: &mut Txn<'_>) -> Bytes {
        if crate::bugs::is_planted("condition_below_pending_writes") {
            // The bug: see only applied writes, not those that are proposed but not applied.
            let mut blind = Txn::new(&*self.0);
            let reply = DynamoModel.evaluate(context, command, &mut blind);
            txn.extend(blind.into_writes());
            return reply;
        }
        if crate::bugs::is_planted("token_forgotten")
            && let Some(DynamoCommand::Claim(all, _)) = DynamoCommand::decode(command)
        {
            let command = DynamoCommand::All(all).encode();
            return DynamoModel.evaluate(context, &command, txn);
        }
        DynamoModel.evaluate(context, command, txn)
    }

    fn lock_key<'k>(&self, record: &'k [u8]) -> &'k [u8] {
        DynamoModel.lock_key(record)
    }

    fn split_key(&self, start: &[u8], end: &[u8], near: &[u8]) -> Option<Bytes> {
        DynamoModel.split_key(start, end, near)
    }

    fn before_split(
        &self,
        context: &EvalContext<'_>,
        cut: &[u8],
        txn: &mut Txn<'_>,
    ) -> Result<(), String> {
        if crate::bugs::is_planted("plan_not_copied") {
            return Ok(());
        }
        DynamoModel.before_split(context, cut, txn)
    }

    fn guard(&self, start: &[u8], lock_key: &[u8]) -> Option<Bytes> {
        DynamoModel.guard(start, lock_key)
    }

    fn named(&self, command: &Bytes) -> Vec<Bytes> {
        DynamoModel.named(command)
    }

    fn may_grow(&self, command: &Bytes) -> bool {
        DynamoModel.may_grow(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn operations_are_commands_and_replies_are_read() {
        let mut records = BTreeMap::<Bytes, Bytes>::new();
        let name = Bytes::from_static(b"counter");
        let once = || ItemOp::Once(1, "t".into());
        let swap = |from, to| ItemOp::Swap { from, to };
        let bulk = |text: &'static str| Reply::Bulk(text.into());
        for (op, expected) in [
            (ItemOp::Get, Reply::Nil),
            (swap(None, 1), Reply::Ok),
            (swap(None, 2), bulk("1")),
            (swap(Some(1), 2), Reply::Ok),
            (ItemOp::Add(1), Reply::Int(3)),
            (once(), Reply::Int(4)),
            (once(), Reply::Any),
            (swap(Some(3), 4), bulk("4")),
            (ItemOp::Get, bulk("4")),
        ] {
            let before = records.clone();
            let mut txn = Txn::new(&before);
            let context = EvalContext {
                now_ms: 1,
                uncertainty_ms: 0,
                latest_ms: 1,
                seed: 0,
                start: b"",
                end: b"",
                cluster: rangekv_proto::ClusterVersion::CURRENT,
                cache: None,
            };
            let model = Items(Arc::new(before.clone()));
            let reply = model.evaluate(&context, &op.command(&name), &mut txn);
            assert_eq!(op.reply(&reply), Some(expected), "{op:?}");
            for (key, value) in txn.into_writes() {
                assert!(key == record(&name) || key == keys::token("t"));
                records.insert(key, value.expect("nothing is deleted"));
            }
        }
    }
}
