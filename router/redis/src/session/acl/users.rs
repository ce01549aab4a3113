//! `ACL`: shows and changes the [users](crate::users).

use crate::pubsub::PubSubRequest;
use crate::session::Session;
use crate::session::commands::cluster::LocalNodeTask;
use crate::session::commands::pubsub::{QuestionOrReply, ReplyFormat};
use crate::session::commands::{help, integer, unknown_subcommand};
use crate::session::pipeline::PendingCommand;
use crate::users::{AclChange, User};
use bytes::Bytes;
use rangekv_model_redis::acl::AclSelector;
use rangekv_model_redis::error::CommandError;
use rangekv_model_redis::reply::{self, ReplyWriter};
use rangekv_model_redis::table::action::{CrossNodeCommand, RouterAction};
use rangekv_model_redis::table::{command_docs, spec, subcommands};

const HELP: &[&str] = &[
    "CAT [<category>]",
    "    Answers the categories of commands, or the commands of one.",
    "DELUSER <username> [<username> ...]",
    "    Deletes users, and closes their connections on all nodes.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Answers whether a user may run a command, without running it.",
    "GENPASS [<bits>]",
    "    Answers random bits, 256 by default, as hexadecimal digits.",
    "GETUSER <username>",
    "    Describes a user.",
    "LIST",
    "    Answers the users with their rights.",
    "LOG [<count> | RESET]",
    "    Answers the commands and logins that the nodes have refused, or forgets them.",
    "SETUSER <username> [<rule> ...]",
    "    Creates or changes a user, on all nodes.",
    "USERS",
    "    Answers the names of the users.",
    "WHOAMI",
    "    Answers the name of the connection's user.",
    "LOAD, SAVE",
    "    Refused: there is no file of users. Each change is stored at once.",
];

const NO_FILE: &str = "ERR This Redis instance is not configured to use an ACL file. Users are replicated, and each \
                       change is on disk before it is answered.";

/// Entries that `ACL LOG` answers without a count.
const LOG_DEFAULT: i64 = 10;

/// The most bits of a generated password.
const PASSWORD_BITS_MAX: i64 = 4096;

impl Session {
    pub(crate) fn acl_command(&self, args: &[Bytes]) -> Result<Bytes, Bytes> {
        let (users, protocol) = (&self.login.users, self.state.protocol);
        let mut reply = ReplyWriter::new(protocol);
        let wrong = || Err(CommandError::subcommand_syntax("ACL", &args[1]).to_reply());
        match (&args[1].to_ascii_lowercase()[..], &args[2..]) {
            (b"whoami", _) => reply.bulk(&self.login.user.name),
            (b"users", _) => reply.bulks(users.all().map(|user| &user.name)),
            (b"list", _) => reply.bulks(users.all().map(|user| user.describe())),
            (b"getuser", [name]) => match users.get(name) {
                Some(user) => describe(&mut reply, user),
                None => reply.nil(),
            },
            (b"cat", []) => reply.bulks(command_docs::CATEGORIES.iter()),
            (b"cat", [category]) => {
                let found = command_docs::in_category(category);
                if found.is_empty() {
                    let category = String::from_utf8_lossy(category);
                    let text = format!("ERR Unknown category '{category}'");
                    return Err(reply::error(&text));
                }
                reply.bulks(found.iter())
            }
            (b"genpass", []) => return self.password(256),
            (b"genpass", [bits]) => return self.password(integer(bits)?),
            (b"dryrun", [name, command @ ..]) => {
                let text = format!("ERR User '{}' not found", String::from_utf8_lossy(name));
                let user = users.get(name).ok_or_else(|| reply::error(&text))?;
                return dry_run(user, self.state.db.number, command);
            }
            (b"load" | b"save", _) => return Err(reply::error(NO_FILE)),
            (b"help", _) => return Ok(help(protocol, "ACL", HELP)),
            (b"cat" | b"genpass", _) => return wrong(),
            _ => return Err(unknown_subcommand("ACL", &args[1])),
        };
        Ok(reply.finish())
    }

    /// The question of `ACL LOG` to all nodes.
    pub(crate) fn acl_log_question(&self, args: &[Bytes]) -> QuestionOrReply {
        let count = match &args[2..] {
            [] => LOG_DEFAULT,
            [reset] if reset.eq_ignore_ascii_case(b"reset") => {
                return Ok((PubSubRequest::ResetAclLog, ReplyFormat::Flushed));
            }
            [count] => integer(count)?.max(0),
            _ => return Err(CommandError::subcommand_syntax("ACL", &args[1]).to_reply()),
        };
        let format = ReplyFormat::AclLog(count as usize, self.frontend.node.unix_micros() / 1000);
        Ok((PubSubRequest::AclLog(count as u64), format))
    }

    /// The node request of `ACL SETUSER` or `ACL DELUSER`. The error is the reply.
    pub(crate) fn change_users(
        &mut self,
        command: &PendingCommand,
        args: &[Bytes],
    ) -> Result<LocalNodeTask, Bytes> {
        self.login.changing = Some(command.number);
        let users = &self.login.users;
        let change = if args[1].eq_ignore_ascii_case(b"deluser") {
            AclChange::delete(&args[2..])
        } else {
            let incarnation = self.seed.wrapping_mul(command.number + 1);
            AclChange::set(users, &args[2], &args[3..], incarnation)
        };
        change.map(LocalNodeTask::Users)
    }

    fn password(&self, bits: i64) -> Result<Bytes, Bytes> {
        if !(1..=PASSWORD_BITS_MAX).contains(&bits) {
            return Err(reply::error(
                "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number \
                 up to 4096",
            ));
        }
        let random = self.frontend.node.secret();
        let random = random.ok_or_else(|| reply::error("ERR there is no source of randomness"))?;
        let mut digits = random.map(|byte| format!("{byte:02x}")).concat();
        digits.truncate((bits as usize).div_ceil(4));
        Ok(reply::bulk(digits.as_bytes()))
    }
}

/// Whether a command that is carried out by this [row](subcommands::row) changes the users.
pub(crate) fn changes_users(row: &spec::CommandSpec, args: &[Bytes]) -> bool {
    match row.action {
        RouterAction::Node(CrossNodeCommand::ConfigSet) => {
            subcommands::required_password(args).is_some()
        }
        action => action == RouterAction::Node(CrossNodeCommand::ChangeUsers),
    }
}

/// `ACL GETUSER`.
fn describe<'a>(reply: &'a mut ReplyWriter, user: &User) -> &'a mut ReplyWriter {
    // Redis has no such field, so only confined users show it.
    let has_databases = user.rights.are_confined();
    let rules = |reply: &mut ReplyWriter, selector: &AclSelector| {
        let mut field = |name: &[u8], value: &[u8]| _ = reply.bulk(name).bulk(value);
        field(b"commands", &selector.command_rules().join(&b' '));
        field(b"keys", &selector.key_rules().join(&b' '));
        field(b"channels", &selector.channel_rules().join(&b' '));
        if has_databases {
            let rule = selector.databases.rule();
            field(b"databases", rule.as_deref().unwrap_or(b"alldbs"));
        }
    };
    let flags = user.flags();
    reply.map(6 + usize::from(has_databases));
    reply.bulk(b"flags").set(flags.len());
    for flag in flags {
        reply.bulk(flag.as_bytes());
    }
    let hashes = user.passwords.iter().map(|hash| &hash.0);
    reply.bulk(b"passwords").bulks(hashes);
    rules(reply, &user.rights.root);
    reply.bulk(b"selectors").array(user.rights.others.len());
    for other in &user.rights.others {
        rules(reply.map(3 + usize::from(has_databases)), other);
    }
    reply
}

fn dry_run(user: &User, db: u8, command: &[Bytes]) -> Result<Bytes, Bytes> {
    let not_found = || {
        let name = String::from_utf8_lossy(&command[0]);
        reply::error(&format!("ERR Command '{name}' not found"))
    };
    let spec = spec::lookup(&command[0]).ok_or_else(not_found)?;
    if !spec.accepts(command.len()) {
        return Err(CommandError::Arity(spec.name.to_owned()).to_reply());
    }
    subcommands::check(spec, command).map_err(|error| match error {
        CommandError::UnknownSubcommand { .. } | CommandError::Unsupported { .. } => not_found(),
        error => error.to_reply(),
    })?;
    Ok(match user.rights.check(spec, db, command) {
        Ok(()) => reply::ok(),
        Err(denial) => reply::bulk(denial.full_text(&user.name).as_bytes()),
    })
}
