//! Tells a client that keys have changed which it [tracks](super::commands::tracking), or tells the target of its `REDIRECT`.
//!
//! Every change passes through the session of the connection that tracks, and then through that of the target, which may
//! be on another node. So each is judged by the latest rights of both users.
//!
//! Invariants:
//! - In every mode, a change is passed on after the replies to all commands on data that were under way when it arrived.
//!   Otherwise a client might keep an old value for ever. A command that waits reads again, so it holds nothing back.
//! - No connection learns the name of a key to which its user has no right.
//! - If another node may have missed a change, its target is told that all keys have changed.

use super::commands::clients::{ClientHandle, owners};
use super::pipeline::{CommandStage, PipelineEntry};
use super::{Session, token};
use crate::pubsub::invalidation_queue::{InvalidatedKeys, InvalidationQueue};
use crate::pubsub::wire::{bulk, header};
use crate::pubsub::{PubSubRequest, PubSubResponse};
use bytes::{Bytes, BytesMut};
use rangekv_model_redis::command_codec::RespVersion;
use rangekv_model_redis::table::spec;
use rangekv_model_redis::{number, reply};
use rangekv_proto::{PeerCall, Response, StoreId};
use rangekv_router::stores::StoreSender;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

/// Where clients that speak RESP2 hear of changed keys.
const CHANNEL: &[u8] = b"__redis__:invalidate";

/// The place in the tokens of this module's questions. No transaction has so many commands.
pub(super) const PLACE: usize = token::PLACE_MAX;

/// Changes on their way through a session.
#[derive(Default)]
pub(super) struct Invalidations {
    /// Changes that wait for the replies to commands before this number.
    held: Option<(u64, Vec<InvalidatedKeys>)>,
    /// `None` = the connection itself hears of changes.
    target: Option<RedirectTarget>,
    /// A command that waits until another node has said whether its target exists.
    lookup: Option<RedirectLookup>,
    /// The nodes of the targets that the current command or transaction names. `Err` is the reply to the command.
    found: BTreeMap<u64, Result<StoreId, Bytes>>,
    /// Counts the questions to other nodes, so that a late answer is not taken for another one.
    questions: u64,
}

/// The connection that hears of changes in the place of this one.
pub(super) enum RedirectTarget {
    Here(Weak<ClientHandle>),
    There(Box<RemoteRedirect>),
}

/// A target on another node. One message to it is under way at a time.
pub(super) struct RemoteRedirect {
    id: u64,
    store: StoreId,
    unsent: InvalidationQueue,
    /// The token of the message that is under way.
    token: Option<u64>,
    /// When that message counts as lost; or when to send again after a loss.
    due_ms: Option<u64>,
    /// The node has said that the target is gone.
    is_gone: bool,
}

struct RedirectLookup {
    id: u64,
    store: StoreId,
    token: u64,
    until_ms: u64,
    args: Vec<Bytes>,
}

impl Invalidations {
    /// Whether a command waits for another node. The connection takes in nothing meanwhile.
    pub(super) fn looks_up(&self) -> bool {
        self.lookup.is_some()
    }

    /// The latest time for the next call of [`Session::pump`].
    pub(super) fn next_timer(&self) -> Option<u64> {
        let due_ms = match &self.target {
            Some(RedirectTarget::There(remote)) => remote.due_ms,
            _ => None,
        };
        let until_ms = self.lookup.as_ref().map(|lookup| lookup.until_ms);
        due_ms.into_iter().chain(until_ms).min()
    }

    /// Forgets what other nodes have said about the targets of earlier commands.
    pub(super) fn forget_targets(&mut self) {
        self.found.clear();
    }

    /// Sets where changes go from now on.
    pub(super) fn set_target(&mut self, target: Option<RedirectTarget>) {
        match (&self.target, &target) {
            // What has not reached it yet is still owed.
            (Some(RedirectTarget::There(old)), Some(RedirectTarget::There(new)))
                if old.id == new.id => {}
            _ => self.target = target,
        }
    }
}

/// The token of the next question.
fn next_token(questions: &mut u64) -> u64 {
    *questions += 1;
    token::new(token::QUESTION, *questions, PLACE)
}

/// The id behind `REDIRECT`, if this is a `CLIENT TRACKING` with one.
fn named_target(args: &[Bytes]) -> Option<u64> {
    let is = |arg: &Bytes, word: &[u8]| arg.eq_ignore_ascii_case(word);
    args.get(1).filter(|sub| is(sub, b"tracking"))?;
    let mut options = args.iter().skip(3);
    while let Some(option) = options.next() {
        if is(option, b"redirect") {
            return number::parse_int(options.next()?)?.try_into().ok();
        } else if is(option, b"prefix") {
            options.next();
        }
    }
    None
}

fn no_target() -> Bytes {
    reply::error("ERR The client ID you want redirect to does not exist")
}

fn no_answer() -> Bytes {
    reply::error("TRYAGAIN The node of the client that you want to redirect to did not answer")
}

/// Whether the reply to a command may show a value from before a change that has arrived.
fn is_under_way(entry: &PipelineEntry) -> bool {
    entry.context.is_tracked
        && match entry.stage() {
            CommandStage::Waiting => false,
            CommandStage::Running(job) => !job.only_waits(),
            _ => true,
        }
}

impl Session {
    /// Keeps a `CLIENT` command back until another node has said whether its target exists. Returns whether it does.
    pub(super) fn look_up_target(
        &mut self,
        args: &mut Vec<Bytes>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) -> bool {
        let Some(id) = named_target(args).filter(|_| !self.is_unauthenticated()) else {
            return false;
        };
        if self.transaction.queued().is_none() {
            self.invalidations.forget_targets();
        }
        let Some(&store) = owners(id, stores.others()).first() else {
            return false;
        };
        let token = next_token(&mut self.invalidations.questions);
        self.invalidations.lookup = Some(RedirectLookup {
            id,
            store,
            token,
            until_ms: now_ms + self.frontend.config.others_ms,
            args: std::mem::take(args),
        });
        let (client, changes) = (id, Vec::new());
        let ask = PubSubRequest::Redirect { client, changes }.encode();
        stores.call(store, PeerCall::PubSub(ask), &self.sink, token);
        true
    }

    /// Takes in the command that [was kept back](Self::look_up_target). `exists` is `None` without an answer.
    fn end_lookup(&mut self, exists: Option<bool>, now_ms: u64, stores: &dyn StoreSender) {
        let Some(mut lookup) = self.invalidations.lookup.take() else {
            return;
        };
        let found = match exists {
            Some(true) => Ok(lookup.store),
            Some(false) => Err(no_target()),
            None => Err(no_answer()),
        };
        self.invalidations.found.insert(lookup.id, found);
        self.follow_users();
        if !self.ending.is_closing {
            let found = spec::lookup(&lookup.args[0]);
            self.execute_as(found, &mut lookup.args, now_ms, stores);
        }
    }

    /// The connection with this id, as a target. The error is the reply.
    pub(super) fn find_target(&self, id: u64) -> Result<RedirectTarget, Bytes> {
        if let Some(client) = self.frontend.clients.get(id) {
            return Ok(RedirectTarget::Here(Arc::downgrade(&client)));
        }
        let found = self.invalidations.found.get(&id).ok_or_else(no_target)?;
        Ok(RedirectTarget::There(Box::new(RemoteRedirect {
            id,
            store: found.clone()?,
            unsent: InvalidationQueue::default(),
            token: None,
            due_ms: None,
            is_gone: false,
        })))
    }

    /// Ends tracking. Changes that were not passed on yet are dropped.
    pub(super) fn end_tracking(&mut self) {
        self.tracking.end();
        self.client.changes.take();
        (self.invalidations.held, self.invalidations.target) = (None, None);
    }

    /// Passes on the changes that need not wait, and those that others have redirected to this connection.
    pub(super) fn release_changes(&mut self) {
        if self.tracking.is_on() {
            self.end_script_if_answered();
            self.release_own();
        }
        let redirected = self.client.redirected.take();
        if redirected.is_empty() || self.is_unauthenticated() {
            return;
        }
        // RESP2 has messages only for subscribers.
        if self.state.protocol == RespVersion::Resp3 || !self.pubsub.is_empty() {
            let rights = &self.login.user.rights;
            for change in redirected {
                // The other connection may have such a key in its cache. So all keys count as changed.
                self.show_change(change.filter(|keys| keys.iter().all(|k| rights.cover_key(k))));
            }
        }
    }

    fn release_own(&mut self) {
        if let Some((until, _)) = self.invalidations.held {
            let before = until.saturating_sub(self.pipeline.first()) as usize;
            let mut earlier = self.pipeline.entries().iter().take(before);
            if earlier.any(is_under_way) {
                return;
            }
        }
        if let Some((_, changes)) = self.invalidations.held.take() {
            self.pass_on(changes);
        }
        let changes = self.client.changes.take();
        if changes.is_empty() {
            return;
        }
        match self.pipeline.entries().iter().rposition(is_under_way) {
            Some(last) => {
                self.invalidations.held = Some((self.pipeline.first() + last as u64 + 1, changes))
            }
            None => self.pass_on(changes),
        }
    }

    fn pass_on(&mut self, mut changes: Vec<InvalidatedKeys>) {
        let rights = &self.login.user.rights;
        changes.retain_mut(|change| {
            change.as_mut().is_none_or(|keys| {
                keys.retain(|key| rights.cover_key(key));
                !keys.is_empty()
            })
        });
        if changes.is_empty() {
            return;
        }
        match &self.invalidations.target {
            None if self.state.protocol == RespVersion::Resp2 => {}
            None => changes.into_iter().for_each(|it| self.show_change(it)),
            Some(RedirectTarget::Here(client)) => match client.upgrade() {
                Some(client) => client.leave_redirected(changes),
                None => self.show_broken_redirect(),
            },
            Some(RedirectTarget::There(remote)) if remote.is_gone => self.show_broken_redirect(),
            Some(RedirectTarget::There(remote)) => {
                for change in changes {
                    remote.unsent.push(change);
                }
            }
        }
    }

    /// Goes on without an answer about a target if the time is over.
    pub(super) fn expire_lookup(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let lookup = self.invalidations.lookup.as_ref();
        if lookup.is_some_and(|lookup| lookup.until_ms <= now_ms) {
            self.end_lookup(None, now_ms, stores);
        }
    }

    /// Sends changes to a target on another node, or gives up on a message that is unanswered for too long.
    pub(super) fn redirect_changes(&mut self, now_ms: u64, stores: &dyn StoreSender) {
        let Some(RedirectTarget::There(remote)) = &mut self.invalidations.target else {
            return;
        };
        if remote.due_ms.is_some_and(|due_ms| due_ms > now_ms) {
            return;
        }
        if let Some(token) = remote.token {
            return self.on_redirect(token, None, now_ms, stores);
        }
        remote.due_ms = None;
        let (client, store, changes) = (remote.id, remote.store, remote.unsent.take());
        if changes.is_empty() {
            return;
        }
        let token = next_token(&mut self.invalidations.questions);
        remote.token = Some(token);
        remote.due_ms = Some(now_ms + self.frontend.config.deadline_ms);
        let ask = PubSubRequest::Redirect { client, changes }.encode();
        stores.call(store, PeerCall::PubSub(ask), &self.sink, token);
    }

    /// Takes in the answer of a target's node; `None` = its time is over.
    pub(super) fn on_redirect(
        &mut self,
        token: u64,
        response: Option<Response>,
        now_ms: u64,
        stores: &dyn StoreSender,
    ) {
        let answer = response.and_then(|response| PubSubResponse::decode(&response.ok()?));
        let exists = answer.map(|answer| answer == PubSubResponse::Count(1));
        let lookup = self.invalidations.lookup.as_ref();
        if lookup.is_some_and(|lookup| lookup.token == token) {
            return self.end_lookup(exists, now_ms, stores);
        }
        let Some(RedirectTarget::There(remote)) = &mut self.invalidations.target else {
            return;
        };
        if remote.token.take_if(|sent| *sent == token).is_none() {
            return;
        }
        remote.due_ms = None;
        match exists {
            Some(true) => self.client.gauges.lost_redirect.store(false, Relaxed),
            Some(false) => {
                remote.is_gone = true;
                remote.unsent.take();
                self.show_broken_redirect();
            }
            None => {
                remote.unsent.take();
                remote.unsent.push(None);
                remote.due_ms = Some(now_ms + self.frontend.config.others_ms);
                if !self.client.gauges.lost_redirect.load(Relaxed) {
                    self.show_broken_redirect();
                }
            }
        }
    }

    fn show_change(&self, change: InvalidatedKeys) {
        self.leave_message(message(self.state.protocol, change));
    }

    fn show_broken_redirect(&self) {
        self.client.gauges.lost_redirect.store(true, Relaxed);
        if self.state.protocol == RespVersion::Resp3 {
            let mut broken = BytesMut::new();
            header(&mut broken, b'>', 2);
            bulk(&mut broken, b"tracking-redir-broken");
            let id = self.tracking.redirect().unwrap_or(0);
            header(&mut broken, b':', id as usize);
            self.leave_message(broken.freeze());
        }
    }

    /// Through the outbox, whose limits then hold.
    fn leave_message(&self, message: Bytes) {
        self.client.outbox(&self.frontend).push(&message);
    }
}

/// The message to a client.
fn message(protocol: RespVersion, change: InvalidatedKeys) -> Bytes {
    let mut out = BytesMut::new();
    if protocol == RespVersion::Resp3 {
        header(&mut out, b'>', 2);
        bulk(&mut out, b"invalidate");
    } else {
        header(&mut out, b'>', 3);
        bulk(&mut out, b"message");
        bulk(&mut out, CHANNEL);
    }
    match change {
        Some(keys) => {
            header(&mut out, b'*', keys.len());
            keys.iter().for_each(|key| bulk(&mut out, key));
        }
        None => out.extend_from_slice(&reply::nil(protocol)),
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_those_of_redis() {
        let keys = |count| Some(vec![Bytes::from_static(b"a"); count]);
        for (protocol, change, expected) in [
            (RespVersion::Resp3, keys(1), ">2 $10 invalidate *1 $1 a "),
            (RespVersion::Resp3, None, ">2 $10 invalidate _ "),
            (
                RespVersion::Resp2,
                keys(2),
                ">3 $7 message $20 __redis__:invalidate *2 $1 a $1 a ",
            ),
            (
                RespVersion::Resp2,
                None,
                ">3 $7 message $20 __redis__:invalidate $-1 ",
            ),
        ] {
            let message = message(protocol, change);
            let text = String::from_utf8_lossy(&message).replace("\r\n", " ");
            assert_eq!(text, expected);
        }
    }
}
