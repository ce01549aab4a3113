//! `CLIENT KILL` and `CLIENT UNBLOCK`: they reach a connection on whichever node it is.
//!
//! A command that names ids asks their nodes. Any other `CLIENT KILL` asks all nodes.

use super::client_filter::{ClientFilter, FilterCommand};
use super::clients::{ClientRegistry, may_own, owners};
use super::integer;
use super::pubsub::{QuestionOrReply, ReplyFormat};
use crate::pubsub::PubSubRequest;
use crate::session::Session;
use bytes::Bytes;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply;
use rangekv_proto::StoreId;

/// The rule that makes the reply from the number of connections that the nodes have reached.
pub(crate) struct KillReplyRule {
    /// The connection that asks is closed too.
    is_own: bool,
    /// The command names one connection.
    is_single: bool,
    /// `CLIENT KILL address`, which answers `OK`.
    is_old_form: bool,
}

impl ClientRegistry {
    /// Closes the connections that match the options of a `CLIENT KILL`, except `asker`. Returns how many.
    pub(crate) fn kill(&self, options: &[Bytes], asker: u64) -> u64 {
        // The asker's node has checked the options. One that this version does not know matches nothing.
        let Ok(filter) = ClientFilter::parse(options, FilterCommand::Kill, u8::MAX, |_| true)
        else {
            return 0;
        };
        let mut doomed = self.all();
        doomed.retain(|client| client.id != asker && filter.matches(client, self.now_ms()));
        doomed.iter().for_each(|client| client.control.hang_up());
        doomed.len() as u64
    }
}

impl KillReplyRule {
    /// The reply. `is_complete`: all nodes that were asked have answered.
    pub(crate) fn reply(&self, count: u64, is_complete: bool) -> Bytes {
        match count + u64::from(self.is_own) {
            0 if self.is_single && !is_complete => reply::error(
                "UNKNOWN outcome unknown: a node that may have this client did not answer",
            ),
            0 if self.is_old_form => reply::error("ERR No such client"),
            _ if self.is_old_form => reply::ok(),
            count => reply::int(count as i64),
        }
    }
}

impl Session {
    /// What `CLIENT KILL` asks. Leaves in `others` the nodes to ask. `Err` is the reply if the command is wrong.
    pub(crate) fn kill_question(
        &mut self,
        args: &[Bytes],
        others: &mut Vec<StoreId>,
        now_ms: u64,
    ) -> QuestionOrReply {
        let is_old_form = args.len() == 3;
        let options = if is_old_form {
            vec!["addr".into(), args[2].clone(), "skipme".into(), "no".into()]
        } else {
            args[2..].to_vec()
        };
        let is_user = |name: &[u8]| self.login.users.get(name).is_some();
        let last_db = self.state.db.layout.last();
        let filter = ClientFilter::parse(&options, FilterCommand::Kill, last_db, is_user)?;
        self.client.update(&self.state, self.holdings(), now_ms);
        self.frontend.clients.note_time(now_ms);
        let is_own = filter.includes_asker && filter.matches(&self.client, now_ms);
        // It still gets the reply.
        self.ending.is_closing |= is_own;
        if let Some(ids) = filter.ids() {
            others.retain(|store| ids.iter().any(|id| may_own(*store, *id as u64)));
        }
        let reply_format = ReplyFormat::KillCount(KillReplyRule {
            is_own,
            is_single: filter.is_single(),
            is_old_form,
        });
        let (asker, filter) = (self.client.id, options);
        Ok((PubSubRequest::Kill { asker, filter }, reply_format))
    }
}

/// As [`Session::kill_question`], for `CLIENT UNBLOCK id [TIMEOUT|ERROR]`.
pub(crate) fn unblock_question(args: &[Bytes], others: &mut Vec<StoreId>) -> QuestionOrReply {
    let with_error = match &args[3..] {
        [] => false,
        [how] if how.eq_ignore_ascii_case(b"timeout") => false,
        [how] if how.eq_ignore_ascii_case(b"error") => true,
        [_] => {
            let text = "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR";
            return Err(reply::error(text));
        }
        _ => return Err(CommandError::subcommand_syntax("CLIENT", &args[1]).to_reply()),
    };
    // No connection has the id 0.
    let client = u64::try_from(integer(&args[2])?).unwrap_or(0);
    *others = owners(client, std::mem::take(others));
    let reply_format = ReplyFormat::KillCount(KillReplyRule {
        is_own: false,
        is_single: true,
        is_old_form: false,
    });
    Ok((PubSubRequest::Unblock { client, with_error }, reply_format))
}
