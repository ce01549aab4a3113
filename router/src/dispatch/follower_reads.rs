//! Serves reads from this store's follower. Such a read sends its leader a [question](rangekv_proto::read_index) instead of the command.
//!
//! Invariants:
//! - asked-after-arrival: a read uses only the answer to a question that was sent after the read had arrived.
//! - follower-keeps-order: the calls of a request stream either all wait for answers, or are all at the leader. Those that wait are
//!   evaluated in their order. If one of them can't be, or another kind of call follows, all go to the leader, in order.

use super::{CallOutcome, Dispatcher, RangeCall, note};
use crate::stores::StoreSender;
use rangekv_proto::read_index::ReadIndex;
use rangekv_proto::{RangeId, Response};

impl Dispatcher {
    /// Takes in the leader's answer for a call that is no longer in flight.
    pub(super) fn on_read_index(
        &mut self,
        call: RangeCall,
        response: Response,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> Option<CallOutcome> {
        let (range, token) = (
            call.attempts.last.expect("it was sent").range,
            call.attempts.token,
        );
        let stream = self.streams.get_mut(&range).expect("it has a call");
        let leader = response.map(|it| ReadIndex::decode(&it));
        let leader = leader
            .ok()
            .filter(|_| stream.asking.front() == Some(&token));
        let (place, command) = ((range, stream.route.range.epoch.version), &call.command);
        let read = |leader| stores.read_as_follower(place, &leader, call.evaluator, command);
        let Some(reply) = leader.and_then(read) else {
            self.forward(range, Some(call), now_ms);
            return None;
        };
        stream.asking.pop_front();
        note(&mut self.traced, call.id.command, range, stores.local());
        Some(self.end(call, Ok(reply)))
    }

    /// Sends the calls of a request stream that wait for answers to the leader, `taken` among them. Their answers are then ignored.
    pub(super) fn forward(&mut self, range: RangeId, mut taken: Option<RangeCall>, now_ms: u64) {
        let stream = self.streams.get_mut(&range).expect("it has calls");
        let tokens = std::mem::take(&mut stream.asking);
        let take = |token| {
            taken
                .take_if(|it| it.attempts.token == token)
                .or_else(|| self.take(token))
        };
        let calls = Vec::from_iter(tokens.into_iter().filter_map(take));
        self.streams.get_mut(&range).expect("just seen").in_flight -= calls.len();
        for mut call in calls {
            call.attempts.tries -= 1;
            self.send(call, range, false, now_ms);
        }
    }
}
