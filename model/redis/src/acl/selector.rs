//! One set of rules about commands, keys, channels and databases.
//!
//! The rules about commands are kept in order, and the last one that names a command decides.

use super::required_rights::{CommandToAuthorize, READ, WRITE};
use super::{AllowedDatabases, MissingRight};
use crate::glob;
use crate::table::command_docs::{self, CATEGORIES};
use crate::table::spec::{self, ChannelArguments, CommandFlags};
use crate::table::subcommands;

pub(super) const SYNTAX: &str = "Syntax error";
const UNKNOWN: &str = "Unknown command or category name in ACL";
const AFTER_ALL_KEYS: &str = "Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not \
                              have any effect. Try 'resetkeys' to start with an empty list of patterns";
const AFTER_ALL_CHANNELS: &str = "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and \
                                  does not have any effect. Try 'resetchannels' to start with an empty list of channels";

/// Commands that only Redis has. Rules that were written for Redis may name them.
const ABSENT: [&str; 2] = ["pfdebug", "pfselftest"];

/// One set of ACL rules about commands, keys, channels and databases. The default allows nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AclSelector {
    /// Whether a command is allowed that no rule names.
    all_commands: bool,
    /// Each with whether it is allowed.
    commands: Vec<(AclRuleTarget, bool)>,
    all_keys: bool,
    /// Patterns, each with the bits of its rights.
    keys: Vec<(Vec<u8>, u8)>,
    all_channels: bool,
    channels: Vec<Vec<u8>>,
    /// The databases in which the other rules apply.
    pub databases: AllowedDatabases,
}

/// The commands that a rule names.
#[derive(Clone, Debug, PartialEq, Eq)]
enum AclRuleTarget {
    /// By its index in [`CATEGORIES`].
    Category(usize),
    /// One command, with all its subcommands.
    Whole(&'static str),
    /// One command, if its subcommand or first argument is this word, in lower case.
    With(&'static str, Vec<u8>),
}

/// Whether a name or pattern has a byte that would end it in a list of rules.
pub fn has_blank(word: &[u8]) -> bool {
    word.iter()
        .any(|byte| matches!(byte, 0 | b' ' | b'\t'..=b'\r'))
}

impl AclSelector {
    /// The rules about commands, as `ACL GETUSER` shows them.
    pub fn command_rules(&self) -> Vec<Vec<u8>> {
        let sign = |allows| if allows { &b"+"[..] } else { b"-" };
        let rules = self.commands.iter().map(|(commands, allows)| {
            let parts: &[&[u8]] = match commands {
                AclRuleTarget::Category(index) => &[b"@", CATEGORIES[*index].as_bytes()],
                AclRuleTarget::Whole(name) => &[name.as_bytes()],
                AclRuleTarget::With(name, word) => &[name.as_bytes(), b"|", word],
            };
            [sign(*allows), &parts.concat()].concat()
        });
        let first = [sign(self.all_commands), b"@all"].concat();
        std::iter::once(first).chain(rules).collect()
    }

    /// The rules about keys, as `ACL GETUSER` shows them.
    pub fn key_rules(&self) -> Vec<Vec<u8>> {
        self.key_rules_with(b"~")
    }

    /// The rules about channels, as `ACL GETUSER` shows them.
    pub fn channel_rules(&self) -> Vec<Vec<u8>> {
        let rules = self.channels.iter().map(|it| [b"&", &it[..]].concat());
        let all = self.all_channels.then(|| b"&*".to_vec());
        rules.chain(all).collect()
    }

    /// All rules, as `ACL LIST` shows them.
    pub fn describe(&self) -> Vec<u8> {
        let mut rules = self.key_rules();
        rules.extend((!self.all_channels).then(|| b"resetchannels".to_vec()));
        rules.extend(self.channel_rules());
        rules.extend(self.databases.rule());
        rules.extend(self.command_rules());
        rules.join(&b' ')
    }

    /// Rules that make this selector again. `%RW~*` is not shortened: no pattern could follow `~*`.
    pub(super) fn rules(&self) -> Vec<Vec<u8>> {
        let mut rules = self.key_rules_with(b"%RW~");
        rules.extend(self.channel_rules());
        rules.extend(self.databases.rule());
        rules.extend(self.command_rules());
        rules
    }

    fn key_rules_with(&self, both: &[u8]) -> Vec<Vec<u8>> {
        let rules = self.keys.iter().map(|(pattern, rights)| match *rights {
            READ => [b"%R~", &pattern[..]].concat(),
            WRITE => [b"%W~", &pattern[..]].concat(),
            _ => [both, pattern].concat(),
        });
        rules.chain(self.all_keys.then(|| b"~*".to_vec())).collect()
    }

    pub(super) fn apply(&mut self, rule: &[u8]) -> Result<(), &'static str> {
        match &rule.to_ascii_lowercase()[..] {
            b"" => {}
            b"allkeys" | b"~*" => (self.all_keys, self.keys) = (true, Vec::new()),
            b"resetkeys" => (self.all_keys, self.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (self.all_channels, self.channels) = (true, Vec::new()),
            b"resetchannels" => (self.all_channels, self.channels) = (false, Vec::new()),
            b"alldbs" => self.databases = AllowedDatabases::ALL,
            b"resetdbs" => self.databases = AllowedDatabases::NONE,
            [b'd', b'b', b'=', list @ ..] => self.databases = AllowedDatabases::parse(list)?,
            b"allcommands" | b"+@all" => (self.all_commands, self.commands) = (true, Vec::new()),
            b"nocommands" | b"-@all" => (self.all_commands, self.commands) = (false, Vec::new()),
            [b'~' | b'%', ..] if self.all_keys => return Err(AFTER_ALL_KEYS),
            [b'&', ..] if self.all_channels => return Err(AFTER_ALL_CHANNELS),
            [b'~' | b'%' | b'&', ..] if has_blank(rule) => return Err(SYNTAX),
            [b'~' | b'%', ..] => self.add_keys(rule)?,
            [b'&', ..] if self.channels.iter().any(|known| known[..] == rule[1..]) => {}
            [b'&', ..] => self.channels.push(rule[1..].to_vec()),
            [sign @ (b'+' | b'-'), name @ ..] => {
                let allows = *sign == b'+';
                let named = AclRuleTarget::parse(name, allows)?;
                self.commands
                    .retain(|(earlier, _)| !named.replaces(earlier));
                self.commands.push((named, allows));
            }
            _ => return Err(SYNTAX),
        }
        Ok(())
    }

    fn add_keys(&mut self, rule: &[u8]) -> Result<(), &'static str> {
        let mut parts = rule.splitn(2, |byte| *byte == b'~');
        let rights = match &parts.next().unwrap_or_default().to_ascii_uppercase()[..] {
            b"" | b"%RW" | b"%WR" => READ | WRITE,
            b"%R" => READ,
            b"%W" => WRITE,
            _ => return Err(SYNTAX),
        };
        let pattern = parts.next().unwrap_or_default();
        match self.keys.iter_mut().find(|(known, _)| known == pattern) {
            Some((_, known)) => *known |= rights,
            None => self.keys.push((pattern.to_vec(), rights)),
        }
        Ok(())
    }

    pub(super) fn allows_everything(&self) -> bool {
        self.all_commands
            && self.commands.is_empty()
            && self.all_keys
            && self.all_channels
            && self.databases == AllowedDatabases::ALL
    }

    pub(super) fn reads_all(&self) -> bool {
        let mut keys = self.keys.iter();
        self.all_keys || keys.any(|(pattern, rights)| pattern == b"*" && rights & READ != 0)
    }

    /// Whether the selector gives all rights of the bits `needed` to this key. With no bits, any right is enough.
    pub(super) fn allows_key(&self, key: &[u8], needed: u8) -> bool {
        let mut keys = self.keys.iter();
        self.all_keys
            || keys
                .any(|(pattern, rights)| rights & needed == needed && glob::matches(pattern, key))
    }

    /// As [`allows_key`](Self::allows_key), for every key that begins with `prefix`.
    pub(super) fn allows_prefix(&self, prefix: &[u8], needed: u8, spend: fn(u64)) -> bool {
        self.all_keys
            || self.keys.iter().any(|(pattern, rights)| {
                spend(((1 + pattern.len() / 64) * (1 + prefix.len() / 64)) as u64);
                rights & needed == needed && glob::covers(pattern, prefix)
            })
    }

    /// A pattern is allowed only by a rule with the very same pattern. Its messages are filtered by database later.
    pub(super) fn allows_channel(&self, name: &[u8], is_pattern: bool) -> bool {
        let allows = |rule: &Vec<u8>| {
            if is_pattern {
                rule == name
            } else {
                glob::matches(rule, name)
            }
        };
        (self.all_channels || self.channels.iter().any(allows))
            && (is_pattern || self.databases.cover_channel(name))
    }

    /// The error has the index of the argument that is not allowed.
    pub(super) fn check(
        &self,
        needs: &CommandToAuthorize<'_>,
        db: u8,
    ) -> Result<(), (MissingRight, usize)> {
        if let Some(at) = needs.refused_database(self.databases, db) {
            return Err((MissingRight::Database, at));
        }
        let rule = self.commands.iter().rfind(|(it, _)| it.include(needs));
        let may_run = rule.map_or(self.all_commands, |(_, allows)| *allows);
        if !may_run && !needs.spec.flags.contains(CommandFlags::NO_AUTH) {
            return Err((MissingRight::Command, 0));
        }
        if !self.all_keys {
            let refused = needs.refused_key(|key, needed| self.allows_key(key, needed));
            if let Some(at) = refused {
                return Err((MissingRight::Key, at));
            }
        }
        let is_pattern = needs.spec.channels == ChannelArguments::Patterns;
        let is_refused = |at: &usize| !self.allows_channel(&needs.args[*at], is_pattern);
        let refused = needs.channels().find(is_refused);
        refused.map_or(Ok(()), |at| Err((MissingRight::Channel, at)))
    }
}

impl AclRuleTarget {
    /// `name` is a rule in lower case without its sign.
    fn parse(name: &[u8], allows: bool) -> Result<Self, &'static str> {
        if let Some(category) = name.strip_prefix(b"@") {
            let index = CATEGORIES.iter().position(|it| it.as_bytes() == category);
            return index.map(AclRuleTarget::Category).ok_or(UNKNOWN);
        }
        let Some(bar) = name.iter().rposition(|byte| *byte == b'|') else {
            let absent = ABSENT.into_iter().find(|absent| absent.as_bytes() == name);
            let known = spec::lookup(name).map(|spec| spec.name).or(absent);
            return known.map(AclRuleTarget::Whole).ok_or(UNKNOWN);
        };
        let (command, word) = (&name[..bar], &name[bar + 1..]);
        if allows && subcommands::lookup(command).is_some() {
            return Err("Allowing first-arg of a subcommand is not supported");
        }
        let spec = spec::lookup(command).ok_or(UNKNOWN)?;
        if allows && (word.is_empty() || has_blank(word)) {
            return Err(SYNTAX);
        }
        // A first argument can be allowed, and not forbidden.
        let is_first_argument = allows && subcommands::all_of(spec).is_empty();
        if !is_first_argument && subcommands::lookup(name).is_none() {
            return Err(UNKNOWN);
        }
        Ok(AclRuleTarget::With(spec.name, word.to_vec()))
    }

    /// Whether a rule about these commands takes the place of an earlier rule.
    fn replaces(&self, earlier: &AclRuleTarget) -> bool {
        match (self, earlier) {
            (AclRuleTarget::Whole(name), AclRuleTarget::With(other, _)) => name == other,
            _ => self == earlier,
        }
    }

    fn include(&self, needs: &CommandToAuthorize<'_>) -> bool {
        match self {
            AclRuleTarget::Category(index) => command_docs::is_in_category(needs.name(), *index),
            AclRuleTarget::Whole(name) => *name == needs.spec.name,
            AclRuleTarget::With(name, word) => {
                let first = needs.args.get(1);
                *name == needs.spec.name && first.is_some_and(|arg| arg.eq_ignore_ascii_case(word))
            }
        }
    }
}
