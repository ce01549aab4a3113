//! The rights that a command needs.
//!
//! Invariant: every key that the command's arguments name is checked. They are found as for routing.

use super::AllowedDatabases;
use crate::layout::keys::DatabaseLayout;
use crate::number;
use crate::table::action::{BroadcastCommand, ConnectionCommand, RouterAction};
use crate::table::key_specs::{self, MovableKeys};
use crate::table::spec::{
    self, ChannelArguments, CommandFlags, CommandGroup, CommandScope, CommandSpec,
};
use crate::table::subcommands::{self, SubcommandSpec};
use crate::types::generic::keyspace;
use bytes::Bytes;
use std::ops::Range;

/// Bit of the right to learn a key's value.
pub(super) const READ: u8 = 1;
/// Bit of the right to change a key.
pub(super) const WRITE: u8 = 2;

/// A command that is checked. It may have too few arguments.
pub(super) struct CommandToAuthorize<'a> {
    pub spec: &'static CommandSpec,
    sub: Option<&'static SubcommandSpec>,
    pub args: &'a [Bytes],
}

impl<'a> CommandToAuthorize<'a> {
    pub fn of(spec: &'static CommandSpec, args: &'a [Bytes]) -> Self {
        let is_container = spec.flags.contains(CommandFlags::CONTAINER);
        let sub = is_container
            .then(|| subcommands::named(spec, args))
            .flatten();
        CommandToAuthorize { spec, sub, args }
    }

    /// Such as `get`, or `config|get`.
    pub fn name(&self) -> &'static str {
        self.sub.map_or(self.spec.name, |sub| sub.name)
    }

    /// The index of an argument that names a database outside `allowed`. It is 0 if the command itself needs such a database.
    pub fn refused_database(&self, allowed: AllowedDatabases, selected: u8) -> Option<usize> {
        if allowed == AllowedDatabases::ALL {
            return None;
        }
        let CommandToAuthorize { spec, sub, args } = *self;
        let has = |flag| sub.map_or(spec.flags, |sub| sub.flags).contains(flag);
        let needs_all = has(CommandFlags::ALL_DATABASES)
            || has(CommandFlags::ADMIN) && !has(CommandFlags::ANY_DATABASE);
        let needs_selected = match sub {
            Some(sub) => sub.has_key() || has(CommandFlags::READS_DATABASE),
            None => matches!(spec.scope, CommandScope::Data | CommandScope::Keyspace),
        } || spec.group == CommandGroup::Search;
        if needs_all || needs_selected && !allowed.contains(selected) {
            return Some(0);
        }
        // A number that no cluster has as a database gets the command's own error.
        let layout = DatabaseLayout::WIDEST;
        let (at, named) = match (spec.action, spec.movable) {
            (RouterAction::Local(ConnectionCommand::Select), _) => {
                (1, keyspace::parse_database(layout, args.get(1)?).ok()?)
            }
            (_, MovableKeys::SameInDatabase) => (2, keyspace::move_destination(layout, args)?),
            (_, MovableKeys::DatabaseOption) => (0, keyspace::copy_destination(layout, args)?),
            (RouterAction::Broadcast(BroadcastCommand::Subscribers), _) => {
                return args.iter().position(|arg| !allowed.cover_channel(arg));
            }
            _ => return None,
        };
        (!allowed.contains(named.number)).then_some(at)
    }

    /// The index of the first key that `allows` refuses. It is given a key and the bits of the rights needed.
    pub fn refused_key(&self, allows: impl Fn(&[u8], u8) -> bool) -> Option<usize> {
        let CommandToAuthorize { spec, sub, args } = *self;
        if !spec.has_keys() || sub.is_some_and(|sub| !sub.has_key()) {
            return None;
        }
        if spec.movable == MovableKeys::KeysOption {
            return migrated(args).find(|at| !allows(&args[*at], READ | WRITE));
        }
        spec::keys(spec, args).enumerate().find_map(|(n, at)| {
            let uses = sub.and_then(|sub| sub.key);
            let uses = uses.unwrap_or_else(|| key_specs::use_of(spec, args, n));
            let needed = uses.split(' ').fold(0, |needed, word| match word {
                "access" => needed | READ,
                "update" | "insert" | "delete" => needed | WRITE,
                _ => needed,
            });
            (!allows(&args[at], needed)).then_some(at)
        })
    }

    /// The indexes of the channels.
    pub fn channels(&self) -> Range<usize> {
        match self.spec.channels {
            ChannelArguments::None => 0..0,
            ChannelArguments::First => 1..self.args.len().min(2),
            ChannelArguments::All | ChannelArguments::Patterns => 1..self.args.len(),
        }
    }

    /// The first option of a `SORT` that may read other keys. `None` also if a wrong option comes first.
    pub fn sort_pattern(&self) -> Option<&'static str> {
        let mut rest = self.args.get(2..)?;
        loop {
            let (option, behind) = rest.split_first()?;
            rest = match (&option.to_ascii_lowercase()[..], behind) {
                (b"get", [_, ..]) => return Some("GET"),
                (b"by", [pattern, ..]) if pattern.contains(&b'*') => return Some("BY"),
                (b"by" | b"store", [_, behind @ ..]) | (b"asc" | b"desc" | b"alpha", behind) => {
                    behind
                }
                (b"limit", [offset, count, behind @ ..]) => {
                    number::integer(offset).and(number::integer(count)).ok()?;
                    behind
                }
                _ => return None,
            };
        }
    }
}

/// The indexes of the keys of a `MIGRATE`. A password may be the word `KEYS`.
fn migrated(args: &[Bytes]) -> Range<usize> {
    let mut at = 6;
    while let Some(option) = args.get(at) {
        at += match &option.to_ascii_lowercase()[..] {
            b"keys" => return at + 1..args.len(),
            b"auth" => 2,
            b"auth2" => 3,
            _ => 1,
        };
    }
    3..args.len().min(4)
}
