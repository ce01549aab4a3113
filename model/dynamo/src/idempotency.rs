//! Tokens of transactions. A range remembers them, so that a repeated transaction is answered and
//! not carried out again ("TransactWriteItems: Idempotency", Amazon DynamoDB Developer Guide).
//!
//! The place of a token's record follows from the token alone ([`keys::token`]). So it is found
//! whatever items a repetition names. If some of the items lie in another range, the record is one
//! more participant of the cross-range transaction (`DynamoCommand::Claim`). It counts for [`WINDOW_MS`];
//! `DynamoCommand::Gc` removes it later.
//!
//! A record is the format byte 0x02, then time, token and digest.

use super::command::ItemOperation;
use super::item_codec::DecodeCursor;
use super::keys;
use super::wire::{Wire, put_fields, put_list};

const FORMAT: u8 = 2;

/// How long a transaction is remembered, in milliseconds.
pub const WINDOW_MS: u64 = 10 * 60 * 1000;

/// `ClientRequestToken` of a transaction, and the digest of its operations.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IdempotencyToken {
    /// As the client sent it.
    pub text: String,
    /// Digest of the transaction's operations.
    pub digest: u128,
}

impl IdempotencyToken {
    /// The token `text` of a transaction that consists of `operations`.
    pub fn of(text: &str, operations: &[ItemOperation]) -> IdempotencyToken {
        let mut encoded = Vec::new();
        put_list(&mut encoded, operations);
        IdempotencyToken {
            text: text.to_owned(),
            digest: keys::digest(&encoded),
        }
    }

    /// The record of a transaction that is carried out at `now_ms`.
    pub fn record(&self, now_ms: u64) -> Vec<u8> {
        let mut out = vec![FORMAT];
        put_fields(&mut out, &[&now_ms, self]);
        out
    }
}

impl Wire for IdempotencyToken {
    fn put(&self, out: &mut Vec<u8>) {
        self.text.put(out);
        out.extend(self.digest.to_be_bytes());
    }

    fn get(input: &mut DecodeCursor<'_>) -> Option<IdempotencyToken> {
        let text = input.text()?;
        let digest = u128::from_be_bytes(input.0.split_off(..16)?.try_into().ok()?);
        Some(IdempotencyToken { text, digest })
    }
}

/// When the transaction was carried out, and its token; `None` if the record is damaged.
pub fn read(record: &[u8]) -> Option<(u64, IdempotencyToken)> {
    let mut input = DecodeCursor(record.strip_prefix(&[FORMAT])?);
    input.field().filter(|_| input.0.is_empty())
}

/// Whether a transaction that was carried out at `at_ms` no longer counts.
pub fn is_over(at_ms: u64, now_ms: u64) -> bool {
    now_ms >= at_ms.saturating_add(WINDOW_MS)
}
