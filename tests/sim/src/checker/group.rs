//! Checks a stream and one of its consumer groups.
//!
//! - **Ids never go back**, whatever clocks do: an entry that is added after another one has a higher id.
//! - **No entry is lost**: what was added is in the stream, once. In the end, each entry is pending or acknowledged.
//! - **One consumer for an entry**: it is delivered as new once, and in the order of ids. Only a claim gives it to another
//!   consumer. What is pending for a consumer was given to it, or may have been by a command of unknown outcome.
//! - **Acknowledged is over**: an entry is acknowledged once, and nobody gets it later.

use super::order::Ended;
use std::collections::{BTreeMap, BTreeSet};

/// Milliseconds and a number.
pub type Id = (u64, u64);

/// An entry that is added.
#[derive(Clone, Debug)]
pub struct Add {
    /// Position in the history at which the command began.
    pub began: u64,
    /// Position at which its reply arrived; `u64::MAX` if none has.
    pub ended: u64,
    /// How it ended.
    pub outcome: Ended,
    /// What the entry holds. No other one has it.
    pub value: u32,
    /// The entry's id, if it is known.
    pub id: Option<Id>,
}

/// A command that gives entries to a consumer.
#[derive(Clone, Debug)]
pub struct Gift {
    /// As in [`Add`].
    pub began: u64,
    /// As in [`Add`].
    pub ended: u64,
    /// As in [`Add`].
    pub outcome: Ended,
    /// Who gets them.
    pub consumer: u64,
    /// It takes pending entries from other consumers.
    pub claims: bool,
    /// It gives so many at most.
    pub most: usize,
    /// What it has given: ids and values.
    pub entries: Vec<(Id, u32)>,
}

/// An acknowledgement of one entry.
#[derive(Clone, Debug)]
pub struct Ack {
    /// As in [`Add`].
    pub began: u64,
    /// As in [`Add`].
    pub ended: u64,
    /// As in [`Add`].
    pub outcome: Ended,
    /// The entry.
    pub id: Id,
    /// It was pending before.
    pub was_pending: bool,
}

/// All that is known of a stream.
#[derive(Clone, Debug, Default)]
pub struct Stream {
    /// What was added.
    pub adds: Vec<Add>,
    /// What consumers got.
    pub gifts: Vec<Gift>,
    /// What they have acknowledged.
    pub acks: Vec<Ack>,
    /// The entries after the end. All of them have been delivered by then.
    pub entries: Vec<(Id, u32)>,
    /// Those that are pending, with their consumers.
    pub pending: BTreeMap<Id, u64>,
}

impl Stream {
    /// Returns what is wrong.
    pub fn check(&self) -> Result<(), String> {
        let ids = self.entries_are_those_added()?;
        self.ids_grow(&ids)?;
        self.delivered_once()?;
        self.acknowledged_once()?;
        self.none_forgotten()?;
        self.owners_are_known()
    }

    /// Returns the id of each value.
    fn entries_are_those_added(&self) -> Result<BTreeMap<u32, Id>, String> {
        let mut ids = BTreeMap::new();
        let adds: BTreeMap<u32, &Add> = self.adds.iter().map(|add| (add.value, add)).collect();
        for (id, value) in &self.entries {
            let Some(add) = adds.get(value) else {
                return Err(format!("entry {id:?} has {value}, which nobody added"));
            };
            if add.outcome == Ended::No {
                return Err(format!("a command had failed, and took effect: {add:?}"));
            }
            if let Some(other) = ids.insert(*value, *id) {
                return Err(format!("{add:?} was added twice, as {other:?} and {id:?}"));
            }
        }
        let lost = |add: &&Add| add.outcome == Ended::Yes && ids.get(&add.value) != add.id.as_ref();
        if let Some(add) = self.adds.iter().find(lost) {
            let found = ids.get(&add.value);
            return Err(format!("an entry is lost: {add:?} is now {found:?}"));
        }
        let wrong = |(id, value): &&(Id, u32)| ids.get(value) != Some(id);
        let given = self.gifts.iter().flat_map(|gift| &gift.entries);
        match given.into_iter().find(wrong) {
            Some(entry) => Err(format!(
                "a consumer got {entry:?}, which is not in the stream"
            )),
            None => Ok(ids),
        }
    }

    fn ids_grow(&self, ids: &BTreeMap<u32, Id>) -> Result<(), String> {
        let there = self.adds.iter();
        let there = there.filter_map(|add| Some((add, *ids.get(&add.value)?)));
        let there: Vec<(&Add, Id)> = there.collect();
        grows(
            there
                .iter()
                .map(|(add, id)| (add.began, add.ended, *id, *id)),
        )
        .map_err(|(a, b)| format!("ids go back: {b:?} was added after {a:?} was there"))
    }

    fn delivered_once(&self) -> Result<(), String> {
        let first_deliveries = || self.gifts.iter().filter(|gift| !gift.claims);
        let mut given: BTreeMap<Id, &Gift> = BTreeMap::new();
        for gift in first_deliveries() {
            for (id, _) in &gift.entries {
                if let Some(other) = given.insert(*id, gift) {
                    return Err(format!(
                        "entry {id:?} is given to two consumers without a claim:\n  {other:?}\n  {gift:?}"
                    ));
                }
            }
        }
        let spans = first_deliveries().filter_map(|gift| {
            let ids = gift.entries.iter().map(|(id, _)| *id);
            Some((gift.began, gift.ended, ids.clone().min()?, ids.max()?))
        });
        grows(spans).map_err(|(a, b)| format!("entry {b:?} is delivered after {a:?}"))
    }

    fn acknowledged_once(&self) -> Result<(), String> {
        let mut over: BTreeMap<Id, &Ack> = BTreeMap::new();
        for ack in self.acks.iter().filter(|ack| ack.was_pending) {
            if let Some(other) = over.insert(ack.id, ack) {
                return Err(format!(
                    "an entry is acknowledged twice: {other:?}, {ack:?}"
                ));
            }
        }
        for ack in &self.acks {
            // Somebody else may have acknowledged it before, or at the same time.
            let other = |other: &Ack| {
                let may = other.was_pending || other.outcome == Ended::Unknown;
                other.id == ack.id && may && other.began < ack.ended
            };
            let is_late = ack.outcome == Ended::Yes && !ack.was_pending;
            if is_late && !self.acks.iter().any(other) {
                return Err(format!(
                    "an entry was not pending, and nobody has acknowledged it: {ack:?}"
                ));
            }
        }
        for gift in &self.gifts {
            let is_over = |(id, _): &&(Id, u32)| over.get(id).is_some_and(|a| a.ended < gift.began);
            if let Some(entry) = gift.entries.iter().find(is_over) {
                return Err(format!(
                    "entry {entry:?} is given after it was acknowledged: {gift:?}"
                ));
            }
        }
        match self.pending.keys().find(|id| over.contains_key(id)) {
            Some(id) => Err(format!("entry {id:?} was acknowledged, and is pending")),
            None => Ok(()),
        }
    }

    fn none_forgotten(&self) -> Result<(), String> {
        let may = |ack: &&Ack| ack.was_pending || ack.outcome == Ended::Unknown;
        let over: BTreeSet<Id> = self.acks.iter().filter(may).map(|ack| ack.id).collect();
        let is_known = |id: &Id| self.pending.contains_key(id) || over.contains(id);
        match self.entries.iter().find(|(id, _)| !is_known(id)) {
            Some(entry) => Err(format!(
                "entry {entry:?} is neither pending nor acknowledged:{}",
                self.about(entry.0)
            )),
            None => Ok(()),
        }
    }

    /// Each pending entry has the consumer that got it last.
    fn owners_are_known(&self) -> Result<(), String> {
        let mut strange: BTreeMap<u64, usize> = BTreeMap::new();
        for (id, owner) in &self.pending {
            let has = |gift: &&Gift| gift.entries.iter().any(|(given, _)| given == id);
            let (own, others): (Vec<&Gift>, Vec<&Gift>) = self
                .gifts
                .iter()
                .filter(has)
                .partition(|gift| gift.consumer == *owner);
            let until = own.iter().map(|gift| gift.ended).max();
            let is_later = |gift: &&Gift| until.is_none_or(|until| gift.began > until);
            if until.is_none() || others.iter().any(is_later) {
                *strange.entry(*owner).or_default() += 1;
            }
            let open = self.gifts.iter();
            let open = open.filter(|g| g.consumer == *owner && g.outcome == Ended::Unknown);
            let open: usize = open.map(|gift| gift.most).sum();
            let count = strange.get(owner).copied().unwrap_or(0);
            if count > open {
                return Err(format!(
                    "entry {id:?} is pending for {owner}, which has not got it last: {count} such entries, and commands \
                     of unknown outcome may explain {open}{}",
                    self.about(*id)
                ));
            }
        }
        Ok(())
    }

    fn about(&self, id: Id) -> String {
        let gifts = self.gifts.iter();
        let gifts = gifts.filter(|gift| gift.entries.iter().any(|(given, _)| *given == id));
        gifts.map(|gift| format!("\n  {gift:?}")).collect()
    }
}

/// Whether ids grow with time. Each element: when a command began and ended, its lowest and its highest id. The error has
/// two ids that are in the wrong order.
fn grows(commands: impl Iterator<Item = (u64, u64, Id, Id)>) -> Result<(), (Id, Id)> {
    let all: Vec<(u64, u64, Id, Id)> = commands.collect();
    let mut by_end: Vec<(u64, Id)> = all
        .iter()
        .map(|(_, ended, _, high)| (*ended, *high))
        .collect();
    by_end.sort_unstable();
    for n in 1..by_end.len() {
        by_end[n].1 = by_end[n].1.max(by_end[n - 1].1);
    }
    for (began, _, low, _) in all {
        let earlier = by_end.partition_point(|(ended, _)| *ended < began);
        match by_end[..earlier].last() {
            Some((_, high)) if *high >= low => return Err((*high, low)),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(began: u64, value: u32, id: Id) -> Add {
        Add {
            began,
            ended: began + 1,
            outcome: Ended::Yes,
            value,
            id: Some(id),
        }
    }

    fn gift(began: u64, consumer: u64, entries: &[(Id, u32)]) -> Gift {
        Gift {
            began,
            ended: began + 1,
            outcome: Ended::Yes,
            consumer,
            claims: false,
            most: 5,
            entries: entries.to_vec(),
        }
    }

    fn ack(began: u64, id: Id, was_pending: bool) -> Ack {
        Ack {
            began,
            ended: began + 1,
            outcome: Ended::Yes,
            id,
            was_pending,
        }
    }

    const ONE: (Id, u32) = ((5, 0), 1);
    const TWO: (Id, u32) = ((5, 1), 2);

    /// One consumer has got both entries, and acknowledged the first.
    fn usual() -> Stream {
        Stream {
            adds: vec![add(1, 1, ONE.0), add(3, 2, TWO.0)],
            gifts: vec![gift(5, 7, &[ONE, TWO])],
            acks: vec![ack(7, ONE.0, true)],
            entries: vec![ONE, TWO],
            pending: BTreeMap::from([(TWO.0, 7)]),
        }
    }

    #[test]
    fn what_is_right() {
        assert_eq!(usual().check(), Ok(()));
        let claim = Gift {
            claims: true,
            ..gift(9, 8, &[TWO])
        };
        let mut claimed = usual();
        claimed.gifts.push(claim.clone());
        claimed.pending.insert(TWO.0, 8);
        assert_eq!(claimed.check(), Ok(()));
        // The reply to the claim was lost.
        claimed.gifts[1] = Gift {
            ended: u64::MAX,
            outcome: Ended::Unknown,
            entries: Vec::new(),
            ..claim
        };
        assert_eq!(claimed.check(), Ok(()));
        let mut twice = usual();
        twice.acks.push(ack(9, ONE.0, false));
        assert_eq!(twice.check(), Ok(()));
    }

    #[test]
    fn what_is_wrong() {
        type Change = fn(&mut Stream);
        let changes: [(&str, Change); 14] = [
            ("nobody added", |s| s.entries.push(((9, 0), 3))),
            ("had failed", |s| s.adds[1].outcome = Ended::No),
            ("added twice", |s| s.entries.push(((9, 0), 2))),
            ("an entry is lost", |s| s.entries.truncate(1)),
            ("not in the stream", |s| {
                s.gifts[0].entries.push(((9, 0), 2))
            }),
            ("ids go back", |s| {
                (s.adds[0].began, s.adds[0].ended) = (5, 6)
            }),
            ("without a claim", |s| s.gifts.push(gift(8, 8, &[TWO]))),
            ("is delivered after", |s| {
                s.gifts = vec![gift(5, 7, &[TWO]), gift(7, 7, &[ONE])]
            }),
            ("acknowledged twice", |s| s.acks.push(ack(9, ONE.0, true))),
            ("was not pending", |s| s.acks.push(ack(9, TWO.0, false))),
            ("after it was acknowledged", |s| {
                let claims = true;
                s.gifts.push(Gift {
                    claims,
                    ..gift(9, 8, &[ONE])
                });
            }),
            ("and is pending", |s| s.pending.extend([(ONE.0, 7)])),
            ("neither pending", |s| s.pending.clear()),
            ("has not got it last", |s| s.pending.extend([(TWO.0, 8)])),
        ];
        for (expected, change) in changes {
            let mut stream = usual();
            change(&mut stream);
            let found = stream.check().expect_err(expected);
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
