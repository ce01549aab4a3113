//! Checks commands against the rights of the connection's user, at the moments at which Redis 7.4 does.
//!
//! - A command is checked when it is taken in, also between `MULTI` and `EXEC`.
//! - `EXEC` checks the queued commands again.
//! - A command that has waited, such as a `BLPOP`, is checked again before it starts if the rights have changed.
//! - A script [carries](script_rights) the rights along, and its commands are checked where it runs.
//!
//! Beyond Redis: subscriptions, `MONITOR` and tracking go on only as long as the user [has those commands](Session::may_listen).

use crate::pubsub::ChannelKind;
use crate::session::Session;
use crate::session::jobs::cross_range::is_exec;
use crate::session::pipeline::CommandContext;
use crate::users::acl_log::AclDenial;
use bytes::Bytes;
use rangekv_model_redis::acl::{AllowedDatabases, MissingRight, PermissionDenial, script_rights};
use rangekv_model_redis::command_codec::encode_command;
use rangekv_model_redis::table::action::{RouterAction, TransactionCommand};
use rangekv_model_redis::table::spec::{self, CommandFlags, CommandSpec};
use rangekv_model_redis::table::subcommands;
use rangekv_model_redis::{exec, reply};

/// Stands in a transaction for a refused command, with the error as its argument. No command has this name, so ranges
/// leave its place to the frontend.
pub(crate) const REFUSED: &[u8] = b"-refused";

impl Session {
    /// The reply to a command that is taken in and not allowed. A malformed command passes: its own error comes first.
    pub(crate) fn refuse(&mut self, spec: &'static CommandSpec, args: &[Bytes]) -> Option<Bytes> {
        if !spec.accepts(args.len()) || subcommands::check(spec, args).is_err() {
            return None;
        }
        let db = self.transaction.selected.unwrap_or(self.state.db.number);
        let Some(error) = self.not_allowed(spec, db, args) else {
            let runs_now = self.transaction.queued().is_none();
            let refusal = self.login.user.rights.sort_refusal(spec, db, args);
            return refusal.filter(|_| runs_now);
        };
        if spec.action == RouterAction::Multi(TransactionCommand::Exec) {
            self.transaction.reset();
            return Some(aborted(&error));
        }
        self.transaction.fail();
        Some(error)
    }

    /// The error if the client may not send this command. The refusal is logged.
    pub(crate) fn not_allowed(
        &mut self,
        spec: &'static CommandSpec,
        db: u8,
        args: &[Bytes],
    ) -> Option<Bytes> {
        if let Some(error) = self.unconfirmed(spec, args) {
            return Some(error);
        }
        if self.is_unauthenticated() && !spec.flags.contains(CommandFlags::NO_AUTH) {
            self.audit_refusal(b"", spec.name, b"", "not logged in");
            return Some(reply::error("NOAUTH Authentication required."));
        }
        let denial = self.login.user.rights.check(spec, db, args).err()?;
        self.state.note_command(spec, args);
        self.note_denial(&denial, self.log_context(), spec.name);
        let text = denial.text(&self.login.user.name);
        Some(reply::error(&format!("NOPERM {text}")))
    }

    /// The error that takes the place of a queued command when its transaction is executed.
    pub(crate) fn refuse_queued(
        &self,
        spec: &'static CommandSpec,
        db: u8,
        args: &[Bytes],
    ) -> Option<Bytes> {
        if self.login.is_free {
            return None;
        }
        let rights = &self.login.user.rights;
        let Err(denial) = rights.check(spec, db, args) else {
            return rights.sort_refusal(spec, db, args);
        };
        self.note_denial(&denial, "multi", spec.name);
        let what = match denial.lack {
            MissingRight::Command => "execute the command or subcommand",
            MissingRight::Key => "touch the specified keys",
            MissingRight::Channel => "access one of the channels used as arguments",
            MissingRight::Database => "access the database",
        };
        Some(reply::error(&format!(
            "NOPERM ACLs rules changed between the moment the transaction was accumulated and the EXEC call. This \
             command is no longer allowed for the following reason: no permission to {what}"
        )))
    }

    /// Appends the user's rights to a command if it runs a script.
    pub(crate) fn attach_rights(&self, args: &mut Vec<Bytes>) {
        let user = &self.login.user;
        let full = self.frontend.node.full_databases();
        let follows_reads = self.tracking.follows_reads();
        script_rights::attach(args, &user.name, &user.rights, follows_reads, full);
    }

    /// The databases that the reply to a command such as `INFO` may show.
    pub(crate) fn visible_databases(&self, args: &[Bytes]) -> AllowedDatabases {
        // A `RESET` behind a waiting command makes `default` the user, without its password.
        if self.is_unauthenticated() {
            return AllowedDatabases::NONE;
        }
        self.login.user.rights.visible_databases(args)
    }

    /// Whether the user may send all the commands by which this connection receives messages.
    pub(crate) fn may_listen(&self) -> bool {
        let rights = &self.login.user.rights;
        let allows = |args: &[Bytes]| {
            let is_allowed = |spec| rights.check(spec, self.state.db.number, args).is_ok();
            !self.is_unauthenticated() && spec::lookup(&args[0]).is_some_and(is_allowed)
        };
        let subscribes = |(space, name): (ChannelKind, &Bytes)| {
            let command = match space {
                ChannelKind::Channel => "subscribe",
                ChannelKind::Pattern => "psubscribe",
                ChannelKind::Shard => "ssubscribe",
            };
            // As in Redis, any selector may allow the channel.
            allows(&[command.into()]) && rights.allow_channel(name, space == ChannelKind::Pattern)
        };
        let hub = &self.frontend.pubsub;
        let monitors = || hub.monitors.lock().contains_key(&self.client.id);
        self.login.is_free
            || self.pubsub.all().all(subscribes)
                && (!monitors() || allows(&["monitor".into()]))
                && (!self.tracking.is_on()
                    || allows(&["client", "tracking", "on"].map(Bytes::from)))
    }

    /// Ends the connection because of its user's rights. It gets the replies that it is owed, but no further message.
    pub(crate) fn revoke(&mut self) {
        self.frontend.pubsub.monitors.lock().remove(&self.client.id);
        self.end_tracking();
        self.pubsub.end();
        self.close(None);
    }

    /// Checks a command that has waited while the rights changed, and gives its scripts the new rights. `sent_as` is the
    /// row by which it is carried out. The error is the reply.
    #[cold]
    pub(crate) fn check_again(
        &mut self,
        sent_as: &CommandSpec,
        context: CommandContext,
        args: &mut Vec<Bytes>,
    ) -> Result<(), Bytes> {
        if !is_exec(sent_as) {
            return self.check_one_again(&spec::all()[context.command], context.db.number, args);
        }
        let mut commands = Vec::new();
        for command in exec::commands(args).unwrap_or_default() {
            let mut args = command.args.to_vec();
            if let Some(spec) = spec::lookup(&args[0]) {
                self.check_one_again(spec, command.db.number, &mut args)
                    .map_err(|error| aborted(&error))?;
            }
            commands.push(encode_command(command.protocol, command.db, &args));
        }
        *args = exec::arguments(&exec::watched(args).unwrap_or_default(), commands);
        Ok(())
    }

    fn check_one_again(
        &mut self,
        spec: &'static CommandSpec,
        db: u8,
        args: &mut Vec<Bytes>,
    ) -> Result<(), Bytes> {
        args.truncate(script_rights::typed(args).len());
        let error = self.not_allowed(spec, db, args);
        let error = error.or_else(|| self.login.user.rights.sort_refusal(spec, db, args));
        self.attach_rights(args);
        error.map_or(Ok(()), Err)
    }

    /// Writes a denial to `ACL LOG` and to the audit log.
    pub(crate) fn note_denial(
        &self,
        denial: &PermissionDenial,
        context: &'static str,
        command: &str,
    ) {
        let (user, kind) = (&self.login.user.name, denial.lack.name());
        self.note_refusal(AclDenial::new(kind, context, &denial.object, user));
        let why = format!("no permission for this {kind}");
        self.audit_refusal(user, command, &denial.object, &why);
    }

    /// Writes a failed login to `ACL LOG` and to the audit log.
    pub(crate) fn note_wrong_password(&self, command: &[u8], name: &[u8]) {
        self.note_refusal(AclDenial::new("auth", self.log_context(), command, name));
        // A name that no user has may be a password in the wrong place.
        match self.login.users.get(name) {
            Some(user) if user.is_on => self.audit_refusal(name, "auth", b"", "wrong password"),
            Some(_) => self.audit_refusal(name, "auth", b"", "the user is switched off"),
            None => self.audit_refusal(b"", "auth", b"", "no such user"),
        }
    }

    fn note_refusal(&self, refusal: AclDenial) {
        let (frontend, now_ms) = (&self.frontend, self.telemetry.tally.turn_us / 1000);
        self.client.update(&self.state, self.holdings(), now_ms);
        let (client, unix_ms) = (self.client.line(now_ms), frontend.node.unix_micros() / 1000);
        let entries_max = frontend.settings.refusals_max();
        frontend
            .pubsub
            .refusals
            .add(refusal, client, unix_ms, entries_max);
    }

    fn log_context(&self) -> &'static str {
        self.transaction.queued().map_or("toplevel", |_| "multi")
    }
}

/// The reply to an `EXEC` that is refused with `error`.
fn aborted(error: &[u8]) -> Bytes {
    let heading = b"-EXECABORT Transaction discarded because of: ";
    [heading, &error[1..]].concat().into()
}
