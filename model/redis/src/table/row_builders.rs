//! The functions that make the rows of the [table](super::commands).
//!
//! Invariant: a row that has keys says how the command uses them. A row that may have several keys also names its
//! [`CrossRangePlan`]. Neither has a default, so a row without them does not compile.

use super::action::RouterAction;
use super::cross_range_plan::CrossRangePlan;
use super::key_specs::{KeyAccessModes, KeyUseFlags, MovableKeys, NOT_KEY};
use super::spec::{
    ChannelArguments, CommandFlags, CommandGroup, CommandScope, CommandSpec, InScriptPolicy,
};
use crate::call::{CommandCall, CommandResult};
use crate::error::CommandError;
use bytes::Bytes;

/// Carries out a command whose number of arguments fits its arity.
pub(crate) type Handler = fn(&mut CommandCall) -> CommandResult;

/// Chapter of the documentation, first Redis version, and one sentence.
type Docs = (CommandGroup, &'static str, &'static str);

/// Index of the first key, of the last one, and the distance between keys, as in [`CommandSpec`].
pub(crate) type KeyPositions = (u8, i8, u8);

pub(crate) const NOWHERE: KeyPositions = (0, 0, 0);
pub(crate) const FIRST: KeyPositions = (1, 1, 1);
pub(crate) const TWO: KeyPositions = (1, 2, 1);
pub(crate) const MANY: KeyPositions = (1, -1, 1);
pub(crate) const PAIRS: KeyPositions = (1, -1, 2);
pub(crate) const TRIPLES: KeyPositions = (1, -1, 3);
pub(crate) const ALL_BUT_LAST: KeyPositions = (1, -2, 1);

/// All that a row says about its keys.
#[derive(Clone, Copy)]
pub(crate) struct KeyDeclaration {
    positions: KeyPositions,
    movable: MovableKeys,
    uses: KeyAccessModes,
    plan: CrossRangePlan,
}

/// No keys.
pub(crate) const NONE: KeyDeclaration = several(
    NOWHERE,
    KeyAccessModes::All(NOT_KEY),
    CrossRangePlan::OneKey,
);

/// One key, in the first argument.
pub(crate) const fn one(uses: KeyUseFlags) -> KeyDeclaration {
    several(FIRST, KeyAccessModes::All(uses), CrossRangePlan::OneKey)
}

/// As [`one`], if the options decide how the key is used.
pub(crate) const fn one_by_options(
    shown: KeyUseFlags,
    uses: fn(&[Bytes]) -> KeyUseFlags,
) -> KeyDeclaration {
    let uses = KeyAccessModes::ByOptions(shown, uses);
    several(FIRST, uses, CrossRangePlan::OneKey)
}

/// One key, behind the name of a subcommand. The subcommand's own row may name another use.
pub(crate) const fn after_subcommand(uses: KeyUseFlags) -> KeyDeclaration {
    several((2, 2, 1), KeyAccessModes::All(uses), CrossRangePlan::OneKey)
}

/// Keys at fixed positions.
pub(crate) const fn several(
    positions: KeyPositions,
    uses: KeyAccessModes,
    plan: CrossRangePlan,
) -> KeyDeclaration {
    movable(positions, MovableKeys::No, uses, plan)
}

/// Keys at fixed positions, if any, and others that depend on the arguments.
pub(crate) const fn movable(
    positions: KeyPositions,
    movable: MovableKeys,
    uses: KeyAccessModes,
    plan: CrossRangePlan,
) -> KeyDeclaration {
    let is_one = positions.0 as i8 == positions.1 && matches!(movable, MovableKeys::No);
    assert!(
        is_one || !matches!(plan, CrossRangePlan::OneKey),
        "a command with several keys needs a plan across ranges"
    );
    KeyDeclaration {
        positions,
        movable,
        uses,
        plan,
    }
}

/// A command on data, which `evaluate` carries out in the range of its keys.
pub(crate) const fn in_range(
    name: &'static str,
    arity: i8,
    flags: CommandFlags,
    keys: KeyDeclaration,
    evaluate: Handler,
    docs: Docs,
) -> CommandSpec {
    CommandSpec {
        name,
        arity,
        flags: flags.and(keys.movable.flags()),
        first_key: keys.positions.0,
        last_key: keys.positions.1,
        key_step: keys.positions.2,
        count_at: match keys.movable {
            MovableKeys::Counted(at) | MovableKeys::CountedPairs(at) => at,
            _ => 0,
        },
        movable: keys.movable,
        uses: keys.uses,
        plan: keys.plan,
        group: docs.0,
        since: docs.1,
        scope: CommandScope::Data,
        action: RouterAction::Forward,
        summary: docs.2,
        evaluate,
        only_reads: |_| false,
        channels: ChannelArguments::None,
        in_script: InScriptPolicy::ByScope,
    }
}

/// A command that the router answers.
pub(crate) const fn in_router(
    name: &'static str,
    arity: i8,
    flags: CommandFlags,
    keys: KeyDeclaration,
    action: RouterAction,
    docs: Docs,
) -> CommandSpec {
    let evaluate: Handler = match action.scope() {
        // In a transaction or a script. The router then visits all ranges.
        CommandScope::Keyspace => |call| {
            call.outside = true;
            Err(CommandError::OutsideRange)
        },
        _ => |call| {
            let text = format!("ERR '{}' is not evaluated within a range", call.name);
            Err(CommandError::Text(text))
        },
    };
    let mut spec = in_range(name, arity, flags, keys, evaluate, docs).with_action(action);
    spec.scope = action.scope();
    spec
}

impl CommandSpec {
    /// For a command on data that the router does more for than to forward it.
    pub(crate) const fn with_action(mut self, action: RouterAction) -> Self {
        self.action = action;
        self
    }

    /// For a write command that only reads if it has certain arguments.
    pub(super) const fn only_reads_if(mut self, only_reads: fn(&[Bytes]) -> bool) -> Self {
        self.only_reads = only_reads;
        self
    }

    /// For a command that needs the right to channels.
    pub(super) const fn on_channels(mut self, channels: ChannelArguments) -> Self {
        self.channels = channels;
        self
    }

    /// For a command of the router that a script may call.
    pub(super) const fn in_scripts(mut self, in_script: InScriptPolicy) -> Self {
        self.in_script = in_script;
        self
    }
}
