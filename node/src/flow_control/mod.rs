//! Flow control: delays the writes that make a debt while the background work that pays it is behind (`docs/design/flow-control.md`).
//!
//! Each [kind](kinds) of work [reports](Node::report_debt) its debt for each tenant. A [controller] turns that into a delay, which the store
//! tells all others. A gateway [paces](rangekv_router::write_pacer) each client's writes by the longest delay of its tenant.
//!
//! Invariants:
//! - **debts-refuse-nothing**: a debt only delays replies. It causes no error, and holds no lock.
//! - **stuck-debts-delay-nobody**: a delay ends when its debt is no longer paid or reported, or its store falls silent. A health check
//!   names such a debt instead.

mod controller;
pub mod kinds;
mod reports;

use crate::Node;
use bytes::Bytes;
use controller::DelayController;
use kinds::DebtKind;
use parking_lot::Mutex;
use prost::Message;
use rangekv_proto::internal::WriteDelays;
use rangekv_proto::{PeerCall, RequestError, Response};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;

/// The time between two messages to the other stores, while this store asks for a delay.
const SEND_EVERY: Duration = Duration::from_millis(50);
/// Another store's delays count for so many such intervals.
const VALID_INTERVALS: u32 = 20;
/// A debt is forgotten when it has not been reported for so many of its windows, and at least so many milliseconds. A report may wait for a
/// store that hangs.
const FORGET_AFTER: (u64, u64) = (2, 5_000);

/// The writers that cause a debt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Tenant {
    /// All clients of the cluster.
    All,
    /// The clients of a Redis database.
    Database(u8),
    /// The clients of the DynamoDB table with this name.
    Table(String),
}

impl fmt::Display for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Tenant::All => f.write_str("all"),
            Tenant::Database(number) => write!(f, "database {number}"),
            Tenant::Table(name) => write!(f, "table {name}"),
        }
    }
}

/// One measurement of a debt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DebtReading {
    /// In the [unit](DebtKind::unit) of its kind.
    pub size: u64,
    /// The size beyond which writes are delayed; above 0.
    pub bound: u64,
    /// An amount that writes raise and payments lower, in any unit. Only its changes count. For expiry it is the number of
    /// records, so that a write counts when it is made, and not when its key is due.
    pub balance: u64,
    /// The payments since the last reading, in the unit of `balance`; `None` = its decrease, which suits work that pays in large steps.
    pub paid: Option<u64>,
}

impl DebtReading {
    /// The reading of a debt whose balance is its size.
    pub fn of_size(size: u64, bound: u64) -> DebtReading {
        DebtReading {
            size,
            bound,
            balance: size,
            paid: None,
        }
    }

    /// The size as a multiple of the bound.
    pub fn pressure(&self) -> f64 {
        self.size as f64 / self.bound as f64
    }
}

/// A debt of this store.
#[derive(Clone, Debug)]
pub struct Debt {
    pub kind: &'static DebtKind,
    pub tenant: Tenant,
    pub reading: DebtReading,
    /// The delay that it asks of each unit of a write's cost; 0 = none.
    pub delay_ns: u64,
}

/// A store's debts, and the delays that all stores ask for.
pub struct FlowControl {
    state: Mutex<FlowControlState>,
    /// The longest delay of each Redis database. Each write reads one.
    database_ns: [AtomicU64; 256],
    /// A delay may have begun.
    changed: Notify,
}

#[derive(Default)]
struct FlowControlState {
    debts: BTreeMap<(&'static DebtKind, Tenant), DelayController>,
    /// The last message of each other store, and for how many more intervals it counts.
    received: BTreeMap<u64, (WriteDelays, u32)>,
    /// The longest delays of all stores.
    merged: WriteDelays,
}

impl Default for FlowControl {
    fn default() -> FlowControl {
        FlowControl {
            state: Mutex::default(),
            database_ns: std::array::from_fn(|_| AtomicU64::new(0)),
            changed: Notify::new(),
        }
    }
}

impl FlowControlState {
    fn forget_old(&mut self, now_ms: u64) {
        self.debts.retain(|(kind, _), it| {
            now_ms <= it.read_at_ms + (FORGET_AFTER.0 * kind.window_ms).max(FORGET_AFTER.1)
        });
    }

    /// The delays that this store asks for.
    fn own_delays(&self) -> WriteDelays {
        let mut delays = WriteDelays::default();
        for ((_, tenant), debt) in self.debts.iter().filter(|it| it.1.delay_ns > 0) {
            let longest = match tenant {
                Tenant::All => &mut delays.all_ns,
                Tenant::Database(number) => delays.database_ns.entry((*number).into()).or_default(),
                Tenant::Table(name) => delays.table_ns.entry(name.clone()).or_default(),
            };
            *longest = debt.delay_ns.max(*longest);
        }
        delays
    }
}

fn keep_longest<K: Ord + Clone>(all: &mut BTreeMap<K, u64>, more: &BTreeMap<K, u64>) {
    for (key, delay_ns) in more {
        let longest = all.entry(key.clone()).or_default();
        *longest = (*delay_ns).max(*longest);
    }
}

impl FlowControl {
    /// The time that each unit of a write's cost must take in a Redis database; 0 = none. It takes no lock.
    #[inline]
    pub fn database_delay_ns(&self, db: u8) -> u64 {
        self.database_ns[usize::from(db)].load(Relaxed)
    }

    /// As [`database_delay_ns`](Self::database_delay_ns), for a DynamoDB table.
    pub fn table_delay_ns(&self, name: &str) -> u64 {
        let merged = &self.state.lock().merged;
        merged
            .table_ns
            .get(name)
            .map_or(merged.all_ns, |own| merged.all_ns.max(*own))
    }

    /// Answers a [`PeerCall::WriteDelays`].
    pub fn answer(&self, message: &Bytes) -> Response {
        let delays = WriteDelays::decode(&message[..])
            .map_err(|error| RequestError::Invalid(error.to_string()))?;
        let mut state = self.state.lock();
        state
            .received
            .insert(delays.store, (delays, VALID_INTERVALS));
        self.publish(&mut state);
        self.changed.notify_one();
        Ok(Bytes::new())
    }

    fn publish(&self, state: &mut FlowControlState) {
        let mut merged = state.own_delays();
        for (delays, _) in state.received.values() {
            merged.all_ns = merged.all_ns.max(delays.all_ns);
            keep_longest(&mut merged.database_ns, &delays.database_ns);
            keep_longest(&mut merged.table_ns, &delays.table_ns);
        }
        for (number, published) in (0..).zip(&self.database_ns) {
            let own = merged.database_ns.get(&number).copied().unwrap_or(0);
            published.store(own.max(merged.all_ns), Relaxed);
        }
        state.merged = merged;
    }
}

impl Node {
    /// Takes in the present state of a debt. Its work must call this at least once in each [window](DebtKind::window_ms) for as long as
    /// it has a debt, also while it waits.
    pub fn report_debt(&self, kind: &'static DebtKind, tenant: Tenant, reading: DebtReading) {
        let (now_ms, mut state) = (self.world.now_ms(), self.flow_control.state.lock());
        let new = || DelayController::new(kind, reading, now_ms);
        let debt = state.debts.entry((kind, tenant)).or_insert_with(new);
        debt.update(reading, now_ms);
        if debt.delay_ns > 0 {
            self.flow_control.changed.notify_one();
        }
    }

    /// The debts that this store has reported lately, by kind and tenant.
    pub fn debts(&self) -> Vec<Debt> {
        let mut state = self.flow_control.state.lock();
        state.forget_old(self.world.now_ms());
        let debt = |((kind, tenant), it): (&(&'static DebtKind, Tenant), &DelayController)| Debt {
            kind,
            tenant: tenant.clone(),
            reading: it.reading,
            delay_ns: it.delay_ns,
        };
        state.debts.iter().map(debt).collect()
    }
}

/// Tells the other stores this store's delays, and ends old ones, for as long as the process lives. It sleeps while there are none.
pub(crate) async fn run(node: Arc<Node>) {
    let (flow_control, mut sent) = (&node.flow_control, WriteDelays::default());
    loop {
        let (own, is_idle) = {
            let mut state = flow_control.state.lock();
            state.forget_old(node.world.now_ms());
            state
                .received
                .retain(|_, (_, left)| std::mem::replace(left, left.saturating_sub(1)) > 0);
            flow_control.publish(&mut state);
            (state.own_delays(), state.merged == WriteDelays::default())
        };
        if own != WriteDelays::default() || own != sent {
            sent = own.clone();
            let store = node.identity.store;
            node.broadcast(&PeerCall::WriteDelays(
                WriteDelays { store, ..own }.encode_to_vec().into(),
            ));
        }
        node.world.sleep(SEND_EVERY).await;
        if is_idle {
            flow_control.changed.notified().await;
        }
    }
}
