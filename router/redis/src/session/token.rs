//! Tokens by which responses of nodes find their commands.
//!
//! The dispatcher's tokens count from 1, and never reach the two highest bits. Those of transactions across ranges have both.

/// Bit in the tokens of requests to this process.
pub(super) const NODE_REQUEST: u64 = 1 << 63;
/// Bit in the tokens of questions to other nodes.
pub(super) const QUESTION: u64 = 1 << 62;

/// The lower bits of both kinds hold the command's place in its transaction, which has fewer than 2^18 commands, and the low
/// bits of the command's number. Fewer than 2^44 commands are unanswered.
const NUMBER_BITS: u32 = 44;
const NUMBER_MASK: u64 = (1 << NUMBER_BITS) - 1;
pub(super) const PLACE_MAX: usize = (1 << 18) - 1;

const _: () = assert!(rangekv_router::txn::run::TOKENS == NODE_REQUEST | QUESTION);

/// A token of this kind for command `number`. In a transaction, `place` is the position of the queued command that asks.
pub(super) fn new(kind: u64, number: u64, place: usize) -> u64 {
    kind | ((place & PLACE_MAX) as u64) << NUMBER_BITS | number & NUMBER_MASK
}

/// The command's number and the place in a token. `first` is the number of the first unanswered command. The token of an
/// earlier command gives a number that no command has.
pub(super) fn command(token: u64, first: u64) -> (u64, usize) {
    let ahead = token.wrapping_sub(first) & NUMBER_MASK;
    (first + ahead, (token >> NUMBER_BITS) as usize & PLACE_MAX)
}
