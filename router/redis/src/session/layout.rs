//! Follows the [`Layout`] of the databases, so that clients see their migration only as a short pause (`docs/design/databases.md`).
//!
//! Invariants:
//! - A command starts in the layout of that moment, however long it has waited.
//! - The pause and the layout are read in one step. So no command leaves the pause in the layout that has just ended.
//!
//! The pause only spares clients errors. Safety rests on the leaders, which refuse commands on frozen records.

use super::jobs::cross_range::is_exec;
use super::pipeline::Pending;
use super::{Door, Session};
use crate::users::Records;
use parking_lot::Mutex;
use rangekv_model_redis::codec::{encode_command, Command};
use rangekv_model_redis::exec;
use rangekv_model_redis::layout::keys::{Database, Layout};
use rangekv_model_redis::table::action::{Action, NodeCommand};
use rangekv_proto::migration::{self, Phase};
use rangekv_proto::ClusterVersion;
use std::sync::atomic::{AtomicU16, Ordering};

/// The longest pause, in milliseconds. Then database 0 is served again, even if the migration is stuck.
const PAUSE_MS_MAX: u64 = 10_000;

/// A job that the migration holds up looks again after so many milliseconds.
pub(super) const LOOK_AGAIN_MS: u64 = 50;

const PAUSED: u16 = 1 << 8;
const SWITCHED: u16 = 1 << 9;

/// What a door has read from the cluster metadata. Each command reads it, so it has a cache line of its own.
#[repr(align(128))]
pub(super) struct KnownLayout {
    /// The last database in the low byte, with [`PAUSED`] or [`SWITCHED`].
    state: AtomicU16,
    /// The latest end of the pause by the clock of the sessions; `None` = none has looked yet.
    pause_end_ms: Mutex<Option<u64>>,
}

impl Default for KnownLayout {
    fn default() -> Self {
        KnownLayout {
            state: AtomicU16::new(Layout::DEFAULT.last().into()),
            pause_end_ms: Mutex::default(),
        }
    }
}

fn layout_of(state: u16, cluster: impl FnOnce() -> ClusterVersion) -> Layout {
    if state & SWITCHED == 0 && cluster() < ClusterVersion::SEPARATE_DATABASES {
        return Layout::Interleaved;
    }
    Layout::Separate { last: state as u8 }
}

impl Door {
    /// Takes the migration's phase and the number of databases from the cluster metadata.
    pub fn follow_migration(&self, records: &Records) {
        let phase = migration::phase(records, self.node.cluster_version());
        self.set_migration(phase, migration::last_database(records));
    }

    /// Sets the migration's phase and the highest number of a database.
    pub fn set_migration(&self, phase: Phase, last: u8) {
        let flag = match phase {
            Phase::Waiting | Phase::Copying => 0,
            Phase::Paused | Phase::Frozen => PAUSED,
            Phase::Switched | Phase::Done => SWITCHED,
        };
        let (known, state) = (&self.known_layout, flag | u16::from(last));
        let mut pause_end_ms = known.pause_end_ms.lock();
        if known.state.swap(state, Ordering::Release) != state {
            *pause_end_ms = None;
            drop(pause_end_ms);
            for client in self.clients.all() {
                client.thread().wake();
            }
        }
    }

    /// The layout in which commands start now, in a cluster of this version.
    pub fn layout(&self, cluster: ClusterVersion) -> Layout {
        layout_of(self.known_layout.state.load(Ordering::Acquire), || cluster)
    }

    /// The layout, and the latest end of the migration's pause if that holds commands now.
    #[inline]
    pub(super) fn layout_and_pause(&self, now_ms: u64) -> (Layout, Option<u64>) {
        let state = self.known_layout.state.load(Ordering::Acquire);
        let layout = layout_of(state, || self.node.cluster_version());
        if state & PAUSED == 0 || layout != Layout::Interleaved {
            return (layout, None);
        }
        let mut end_ms = self.known_layout.pause_end_ms.lock();
        let end_ms = *end_ms.get_or_insert(now_ms + PAUSE_MS_MAX);
        (layout, (now_ms < end_ms).then_some(end_ms))
    }
}

impl Session {
    /// Takes in the door's layout and pause.
    #[inline]
    pub(super) fn follow_layout(&mut self, now_ms: u64) {
        (self.state.db.layout, self.migration_pause_end_ms) = self.door.layout_and_pause(now_ms);
    }

    /// Whether the migration's pause holds a command. If so, no waiting command times out meanwhile.
    #[inline]
    pub(super) fn awaits_migration(&mut self, command: &Pending) -> bool {
        let end_ms = self.migration_pause_end_ms.filter(|_| command.uses_data());
        if let Some(end_ms) = end_ms {
            self.pipeline.pause(end_ms);
        }
        end_ms.is_some()
    }
}

impl Pending {
    fn uses_data(&self) -> bool {
        match self.spec.action {
            Action::Forward | Action::Get | Action::Multi(_) | Action::Keyspace(_) => true,
            Action::Node(NodeCommand::Search(_) | NodeCommand::Migrate | NodeCommand::Sync) => true,
            // Some of their subcommands read the selected database.
            Action::Node(_) => self.context.db.is_interleaved(),
            Action::Local(_)
            | Action::Upkeep(_)
            | Action::Broadcast(_)
            | Action::Subscription(_) => false,
        }
    }

    /// Whether the command was taken in before the switch to `layout`.
    #[inline]
    pub(super) fn predates(&self, layout: Layout) -> bool {
        self.context.db.layout == Layout::Interleaved && layout != Layout::Interleaved
    }

    /// Moves a command that has had no effect to the new layout.
    pub(super) fn switch_to(&mut self, layout: Layout) {
        if let Some(state) = self
            .state
            .as_mut()
            .filter(|_| self.context.db.is_interleaved())
        {
            // Its wait queue is that of the old record keys.
            state.ticket = None;
        }
        self.context.db.layout = layout;
        if !is_exec(self.spec) {
            return;
        }
        if let Some((watched, commands)) = exec::watched(&self.args).zip(exec::commands(&self.args))
        {
            let encode =
                |it: &Command| encode_command(it.protocol, Database { layout, ..it.db }, &it.args);
            self.args = exec::arguments(&watched, commands.iter().map(encode).collect());
        }
    }

    /// Whether it is an `EXEC` with a watched key that has migrated since. No leader knows whether that key was written.
    #[inline]
    pub(super) fn watches_migrated_key(&self) -> bool {
        let layout = self.context.db.layout;
        let has_migrated =
            |key: &[u8]| Database::of_key(key).is_some_and(|(_, db)| !layout.serves(db));
        is_exec(self.spec)
            && exec::watched(&self.args)
                .is_some_and(|all| all.iter().any(|(key, _)| has_migrated(key)))
    }
}
