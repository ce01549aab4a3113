//! The functions that make the rows of the [table](super::commands).
//!
//! Invariant: a row that has keys says how the command uses them. A row that may have several keys also names its
//! [`Plan`]. Neither has a default, so a row without them does not compile.

use super::action::Action;
use super::key_specs::{Movable, Use, Uses, NOT_KEY};
use super::plan::Plan;
use super::spec::{Channels, Flags, Group, InScript, Scope, Spec};
use crate::call::{Call, Outcome};
use crate::error::CommandError;
use bytes::Bytes;

/// Carries out a command whose number of arguments fits its arity.
pub(crate) type Handler = fn(&mut Call<'_, '_>) -> Outcome;

/// Chapter of the documentation, first Redis version, and one sentence.
type Docs = (Group, &'static str, &'static str);

/// Index of the first key, of the last one, and the distance between keys, as in [`Spec`].
pub(crate) type Positions = (u8, i8, u8);

pub(crate) const NOWHERE: Positions = (0, 0, 0);
pub(crate) const FIRST: Positions = (1, 1, 1);
pub(crate) const TWO: Positions = (1, 2, 1);
pub(crate) const MANY: Positions = (1, -1, 1);
pub(crate) const PAIRS: Positions = (1, -1, 2);
pub(crate) const TRIPLES: Positions = (1, -1, 3);
pub(crate) const ALL_BUT_LAST: Positions = (1, -2, 1);

/// All that a row says about its keys.
#[derive(Clone, Copy)]
pub(crate) struct Keys {
    positions: Positions,
    movable: Movable,
    uses: Uses,
    plan: Plan,
}

/// No keys.
pub(crate) const NONE: Keys = several(NOWHERE, Uses::All(NOT_KEY), Plan::OneKey);

/// One key, in the first argument.
pub(crate) const fn one(uses: Use) -> Keys {
    several(FIRST, Uses::All(uses), Plan::OneKey)
}

/// As [`one`], if the options decide how the key is used.
pub(crate) const fn one_by_options(shown: Use, uses: fn(&[Bytes]) -> Use) -> Keys {
    several(FIRST, Uses::ByOptions(shown, uses), Plan::OneKey)
}

/// One key, behind the name of a subcommand. The subcommand's own row may name another use.
pub(crate) const fn after_subcommand(uses: Use) -> Keys {
    several((2, 2, 1), Uses::All(uses), Plan::OneKey)
}

/// Keys at fixed positions.
pub(crate) const fn several(positions: Positions, uses: Uses, plan: Plan) -> Keys {
    movable(positions, Movable::No, uses, plan)
}

/// Keys at fixed positions, if any, and others that depend on the arguments.
pub(crate) const fn movable(
    positions: Positions,
    movable: Movable,
    uses: Uses,
    plan: Plan,
) -> Keys {
    let is_one = positions.0 as i8 == positions.1 && matches!(movable, Movable::No);
    assert!(
        is_one || !matches!(plan, Plan::OneKey),
        "a command with several keys needs a plan across ranges"
    );
    Keys {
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
    flags: Flags,
    keys: Keys,
    evaluate: Handler,
    docs: Docs,
) -> Spec {
    Spec {
        name,
        arity,
        flags: flags.and(keys.movable.flags()),
        first_key: keys.positions.0,
        last_key: keys.positions.1,
        key_step: keys.positions.2,
        count_at: match keys.movable {
            Movable::Counted(at) | Movable::CountedPairs(at) => at,
            _ => 0,
        },
        movable: keys.movable,
        uses: keys.uses,
        plan: keys.plan,
        group: docs.0,
        since: docs.1,
        scope: Scope::Data,
        action: Action::Forward,
        summary: docs.2,
        evaluate,
        only_reads: |_| false,
        channels: Channels::None,
        in_script: InScript::ByScope,
    }
}

/// A command that the router answers.
pub(crate) const fn in_router(
    name: &'static str,
    arity: i8,
    flags: Flags,
    keys: Keys,
    action: Action,
    docs: Docs,
) -> Spec {
    let evaluate: Handler = match action.scope() {
        // In a transaction or a script. The router then visits all ranges.
        Scope::Keyspace => |call| {
            call.outside = true;
            Err(CommandError::OutsideRange)
        },
        _ => |call| Err(CommandError::NotEvaluated(call.name)),
    };
    let mut spec = in_range(name, arity, flags, keys, evaluate, docs).with_action(action);
    spec.scope = action.scope();
    spec
}

impl Spec {
    /// For a command on data that the router does more for than to forward it.
    pub(crate) const fn with_action(mut self, action: Action) -> Self {
        self.action = action;
        self
    }

    /// For a write command that only reads if it has certain arguments.
    pub(super) const fn only_reads_if(mut self, only_reads: fn(&[Bytes]) -> bool) -> Self {
        self.only_reads = only_reads;
        self
    }

    /// For a command that needs the right to channels.
    pub(super) const fn on_channels(mut self, channels: Channels) -> Self {
        self.channels = channels;
        self
    }

    /// For a command of the router that a script may call.
    pub(super) const fn in_scripts(mut self, in_script: InScript) -> Self {
        self.in_script = in_script;
        self
    }
}
