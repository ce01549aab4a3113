//! What a log shipper has around it in the simulation: a clock, the stores, and a target that fails and loses answers.

use super::Answer;
use super::mischief::Mischief;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use bytes::Bytes;
use futures::channel::oneshot::{Sender, channel};
use futures::future::{LocalBoxFuture, ready};
use rand::RngExt;
use rand::rngs::SmallRng;
use rangekv_backup::environment::{self, ArchiveStorage, BackupEnvironment, SourceCluster};
use rangekv_proto::backup::{Description, answer, question};
use rangekv_proto::internal::StoreAddress;
use rangekv_proto::{ClusterVersion, StoreId};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// The time of restore points when the run begins, ms since the Unix epoch.
pub(super) const EPOCH_MS: u64 = 1_700_000_000_000;

/// What a task waits for.
pub(super) enum Call {
    Sleep(Time),
    /// A sleep of the log shipper itself, which may end early.
    Pause(Time),
    /// With the name of the log shipper.
    Ask(Rc<str>, StoreId, question::Kind),
}

/// What all log shippers share with the cluster.
pub(super) struct OutsideState {
    pub now: Time,
    pub is_healed: bool,
    /// The ids of all stores that were ever members.
    pub stores: Vec<u64>,
    pub calls: Vec<(Call, Sender<Answer>)>,
    pub rng: SmallRng,
    /// The objects of the target.
    pub objects: BTreeMap<String, Bytes>,
    /// Also those that were removed.
    pub ever: BTreeMap<String, Bytes>,
    /// The target is down until this time.
    down_until: Time,
    /// Steps that have made a gap.
    pub breaks: u64,
    /// Log shippers that have stopped because another one was faster.
    pub lost_races: u64,
    pub mischief: Option<Mischief>,
    /// Those of the next log shipper, as letters.
    pub keys: &'static str,
    /// Those of the last one.
    pub used_keys: &'static str,
    pub has_rival: bool,
    /// How far all clocks are ahead.
    pub ahead_ms: u64,
}

pub(super) type Shared = Rc<RefCell<OutsideState>>;

pub(super) fn shared(seed: u64) -> Shared {
    let mischief = Mischief::of(seed);
    Rc::new(RefCell::new(OutsideState {
        now: 0,
        is_healed: false,
        stores: Vec::new(),
        calls: Vec::new(),
        rng: stream(seed, "backups"),
        objects: BTreeMap::new(),
        ever: BTreeMap::new(),
        down_until: 0,
        breaks: 0,
        lost_races: 0,
        mischief,
        keys: if mischief == Some(Mischief::DroppedKey) {
            "ab"
        } else {
            "b"
        },
        used_keys: "ab",
        has_rival: false,
        ahead_ms: 0,
    }))
}

/// The surroundings of one log shipper.
#[derive(Clone)]
pub(super) struct Outside {
    shared: Shared,
    log_shipper: Rc<str>,
}

impl Outside {
    pub fn new(shared: Shared, log_shipper: &str) -> Outside {
        Outside {
            shared,
            log_shipper: log_shipper.into(),
        }
    }

    /// Waits for a random time below `bound`.
    pub fn rest(&self, bound: Time) -> LocalBoxFuture<'static, ()> {
        let over = self.call(Call::Sleep(self.random() as u64 % bound / 1_000 * 1_000));
        Box::pin(async { drop(over.await) })
    }

    fn call(&self, call: Call) -> environment::CallFuture<answer::Kind> {
        let (sender, answer) = channel();
        self.shared.borrow_mut().calls.push((call, sender));
        Box::pin(async { answer.await.expect("each call is answered") })
    }

    /// Does `work` in the target after a while. The call may fail before that, or afterwards.
    fn in_target<T>(
        &self,
        work: impl FnOnce(&mut OutsideState) -> T + 'static,
    ) -> environment::CallFuture<T> {
        let this = self.clone();
        Box::pin(async move {
            this.rest(20 * MS).await;
            let state = &mut *this.shared.borrow_mut();
            match state.rng.random_range(0..100) {
                _ if state.is_healed => return Ok(work(state)),
                _ if state.now < state.down_until => {}
                0..2 => state.down_until = state.now + state.rng.random_range(0..4 * SEC),
                2..7 => drop(work(state)),
                _ => return Ok(work(state)),
            }
            Err("the target does not answer".into())
        })
    }
}

impl BackupEnvironment for Outside {
    fn now_us(&self) -> u64 {
        self.shared.borrow().now / 1_000
    }

    fn sleep(&self, us: u64) -> LocalBoxFuture<'static, ()> {
        let over = self.call(Call::Pause(us * 1_000));
        Box::pin(async { drop(over.await) })
    }

    fn random(&self) -> u128 {
        self.shared.borrow_mut().rng.random()
    }
}

impl SourceCluster for Outside {
    fn describe(&self) -> environment::CallFuture<Description> {
        let address = |store| StoreAddress {
            store,
            ..StoreAddress::default()
        };
        Box::pin(ready(Ok(Description {
            cluster: 1,
            cluster_version: ClusterVersion::CURRENT.0,
            stores: self
                .shared
                .borrow()
                .stores
                .iter()
                .copied()
                .map(address)
                .collect(),
            ..Description::default()
        })))
    }

    fn ask(
        &self,
        store: StoreId,
        question: question::Kind,
    ) -> environment::CallFuture<answer::Kind> {
        self.call(Call::Ask(self.log_shipper.clone(), store, question))
    }
}

/// Names and sizes of the objects behind `after`.
pub(crate) fn listing(objects: &BTreeMap<String, Bytes>, after: &str) -> Vec<(String, u64)> {
    let later = objects.iter().filter(|(name, _)| &name[..] > after);
    later
        .map(|(name, bytes)| (name.clone(), bytes.len() as u64))
        .collect()
}

impl ArchiveStorage for Outside {
    fn name(&self) -> &str {
        "the target"
    }

    fn create(&self, name: &str, bytes: Bytes) -> environment::CallFuture<bool> {
        let name = name.to_owned();
        self.in_target(move |state| {
            let is_free = !state.objects.contains_key(&name);
            state.ever.entry(name.clone()).or_insert(bytes.clone());
            state.objects.entry(name).or_insert(bytes);
            is_free
        })
    }

    fn get(&self, name: &str) -> environment::CallFuture<Option<Bytes>> {
        let name = name.to_owned();
        self.in_target(move |state| state.objects.get(&name).cloned())
    }

    fn list(&self, after: &str) -> environment::CallFuture<Vec<(String, u64)>> {
        let after = after.to_owned();
        self.in_target(move |state| listing(&state.objects, &after))
    }

    fn delete(&self, name: &str) -> environment::CallFuture<()> {
        let name = name.to_owned();
        self.in_target(move |state| drop(state.objects.remove(&name)))
    }
}

/// Objects that are only read, at once.
pub(super) struct Frozen(pub BTreeMap<String, Bytes>);

impl ArchiveStorage for Frozen {
    fn name(&self) -> &str {
        "the target"
    }

    fn get(&self, name: &str) -> environment::CallFuture<Option<Bytes>> {
        Box::pin(ready(Ok(self.0.get(name).cloned())))
    }

    fn list(&self, after: &str) -> environment::CallFuture<Vec<(String, u64)>> {
        Box::pin(ready(Ok(listing(&self.0, after))))
    }

    fn create(&self, name: &str, _: Bytes) -> environment::CallFuture<bool> {
        panic!("a reader creates {name}")
    }

    fn delete(&self, name: &str) -> environment::CallFuture<()> {
        panic!("a reader removes {name}")
    }
}
