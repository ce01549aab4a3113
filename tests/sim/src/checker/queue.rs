//! Checks queues: lists that elements enter at the end and leave at the front, and sorted sets whose lowest element leaves.
//!
//! Each element is unique. So it is known which command added it, and which one took it. Then the following must hold:
//!
//! - **Once**: nobody gets an element that another one has got, or that was not added.
//! - **Nothing is lost**: what was added is taken, or still there. A command of unknown outcome may have taken one element.
//! - **Order**: of two elements of a list, the one that came first leaves first. Of two in a sorted set, the lower one does.
//! - **Nobody is sent away**: a command that gets nothing has found its queues empty at some moment.
//!
//! "First" is what is certain: one command has ended before the other one began. For queues with unique elements, these
//! conditions are all that an order of the commands needs (Henzinger, Sezgin and Vafeiadis, CONCUR 2013).

use super::order::Ended;
use std::collections::{BTreeMap, BTreeSet};

/// A command that adds elements, takes one, or moves one to another queue.
#[derive(Clone, Debug)]
pub struct Use {
    /// Position in the history at which it began.
    pub began: u64,
    /// Position at which its reply arrived; `u64::MAX` if none has.
    pub ended: u64,
    /// How it ended.
    pub outcome: Ended,
    /// What it adds: queues and elements.
    pub adds: Vec<(u8, u32)>,
    /// The queues from which it takes an element: from the first that has one.
    pub sources: Vec<u8>,
    /// The queue that gets what it takes; `None`: the client gets it.
    pub to: Option<u8>,
    /// What it has taken, and where.
    pub taken: Option<(u8, u32)>,
}

/// What is there after the end: the elements of each queue in their order, and the scores of those in sorted sets.
#[derive(Clone, Debug, Default)]
pub struct Last {
    /// By queue.
    pub queues: BTreeMap<u8, Vec<u32>>,
    /// By element.
    pub scores: BTreeMap<u32, u32>,
}

/// When something happened: at some moment between these positions.
type When = (u64, u64);

/// Nothing is known.
const SOMETIME: When = (0, u64::MAX);
/// Elements that are there after the end leave from this position on, in their order.
const AFTER: u64 = u64::MAX / 2;

/// An element's time in a queue.
#[derive(Clone, Copy, Debug)]
struct Stay {
    came: When,
    left: When,
    /// It is known how it left.
    is_over: bool,
}

type Stays = BTreeMap<u8, BTreeMap<u32, Stay>>;

/// Returns what is wrong.
pub fn check(history: &[Use], last: &Last) -> Result<(), String> {
    let mut stays = arrivals(history);
    let gone = departures(history, &mut stays)?;
    let there = remains(history, last, &mut stays, &gone)?;
    nothing_lost(history, &gone, &there)?;
    for (queue, of) in &stays {
        in_order(*queue, of, &last.scores)?;
        nobody_sent_away(history, *queue, of)?;
    }
    Ok(())
}

fn whole(command: &Use) -> When {
    (command.began, command.ended)
}

/// Which elements have come where, as far as replies tell.
fn arrivals(history: &[Use]) -> Stays {
    let mut stays = Stays::new();
    let mut come = |queue: u8, element: u32, came: When| {
        let stay = Stay {
            came,
            left: SOMETIME,
            is_over: false,
        };
        stays.entry(queue).or_default().insert(element, stay);
    };
    for command in history {
        for (queue, element) in &command.adds {
            come(*queue, *element, whole(command));
        }
        if let (Some(to), Some((_, element))) = (command.to, command.taken) {
            come(to, element, whole(command));
        }
    }
    stays
}

/// Whether an element may have come to a queue by a command of unknown outcome.
fn may_have_moved(history: &[Use], to: u8) -> bool {
    let moves = |command: &Use| command.outcome == Ended::Unknown && command.to == Some(to);
    history.iter().any(moves)
}

/// Notes how elements have left, and returns those that clients have got.
fn departures(history: &[Use], stays: &mut Stays) -> Result<BTreeSet<u32>, String> {
    let mut gone = BTreeSet::new();
    for command in history {
        let Some((queue, element)) = command.taken else {
            continue;
        };
        let stay = stay_of(history, stays, queue, element)?;
        if std::mem::replace(&mut stay.is_over, true) {
            return Err(format!(
                "element {element} is taken twice from queue {queue}{}",
                about(history, element)
            ));
        }
        stay.left = whole(command);
        if command.to.is_none() && !gone.insert(element) {
            return Err(format!(
                "element {element} is given twice{}",
                about(history, element)
            ));
        }
    }
    Ok(gone)
}

/// An element was seen in a queue. Returns its stay there.
fn stay_of<'s>(
    history: &[Use],
    stays: &'s mut Stays,
    queue: u8,
    element: u32,
) -> Result<&'s mut Stay, String> {
    let adds = |command: &&Use| command.adds.iter().any(|(_, added)| *added == element);
    let Some(by) = history.iter().find(adds) else {
        return Err(format!("queue {queue} has {element}, which nobody added"));
    };
    if by.outcome == Ended::No {
        return Err(format!(
            "a command had failed, and took effect{}",
            about(history, element)
        ));
    }
    let of = stays.entry(queue).or_default();
    if !of.contains_key(&element) && !may_have_moved(history, queue) {
        return Err(format!(
            "element {element} is in queue {queue}, where nobody put it{}",
            about(history, element)
        ));
    }
    Ok(of.entry(element).or_insert(Stay {
        came: SOMETIME,
        left: SOMETIME,
        is_over: false,
    }))
}

/// Notes which elements are still there, and returns them.
fn remains(
    history: &[Use],
    last: &Last,
    stays: &mut Stays,
    gone: &BTreeSet<u32>,
) -> Result<BTreeSet<u32>, String> {
    let mut there = BTreeSet::new();
    for (queue, elements) in &last.queues {
        for (place, element) in elements.iter().enumerate() {
            let stay = stay_of(history, stays, *queue, *element)?;
            if stay.is_over || gone.contains(element) || !there.insert(*element) {
                return Err(format!(
                    "element {element} was taken, and is still in queue {queue}{}",
                    about(history, *element)
                ));
            }
            let leaves = AFTER + place as u64;
            stay.left = (leaves, leaves);
        }
    }
    Ok(there)
}

/// Each command of unknown outcome that takes something explains one missing element of its queues.
fn nothing_lost(
    history: &[Use],
    gone: &BTreeSet<u32>,
    there: &BTreeSet<u32>,
) -> Result<(), String> {
    let is_seen = |element: &u32| gone.contains(element) || there.contains(element);
    let mut missing: Vec<(BTreeSet<u8>, u32)> = Vec::new();
    for command in history {
        // A command takes effect as a whole.
        let happened =
            command.outcome == Ended::Yes || command.adds.iter().any(|(_, e)| is_seen(e));
        let lacks = command.adds.iter().filter(|(_, e)| happened && !is_seen(e));
        missing.extend(lacks.map(|(queue, e)| (places(history, *queue, *e), *e)));
    }
    let open = |command: &&Use| command.outcome == Ended::Unknown && command.to.is_none();
    let open: Vec<&Use> = history.iter().filter(open).collect();
    for (places, element) in &missing {
        let same = missing.iter().filter(|(of, _)| of.is_subset(places));
        let may = open
            .iter()
            .filter(|c| c.sources.iter().any(|q| places.contains(q)));
        let (same, may) = (same.count(), may.count());
        if same > may {
            return Err(format!(
                "element {element} is lost: {same} are missing in queues {places:?}, and {may} commands may have taken \
                 one{}",
                about(history, *element)
            ));
        }
    }
    Ok(())
}

/// The queues where an element may have been last.
fn places(history: &[Use], queue: u8, element: u32) -> BTreeSet<u8> {
    let moved = |command: &&Use| command.taken == Some((queue, element));
    if let Some(to) = history.iter().find(moved).and_then(|command| command.to) {
        return BTreeSet::from([to]);
    }
    let may_move = |c: &&Use| c.outcome == Ended::Unknown && c.sources.contains(&queue);
    let to = history.iter().filter(may_move).filter_map(|c| c.to);
    to.chain([queue]).collect()
}

fn in_order(
    queue: u8,
    of: &BTreeMap<u32, Stay>,
    scores: &BTreeMap<u32, u32>,
) -> Result<(), String> {
    let wrong = |first: u32, then: u32| {
        Err(format!(
            "queue {queue} gives {then} before {first}: {:?}, {:?}",
            of[&then], of[&first]
        ))
    };
    if of.keys().any(|element| scores.contains_key(element)) {
        for (then, taken) in of.iter().filter(|(_, stay)| stay.left.0 < AFTER) {
            // Lower ones that were there all the time.
            let stayed = |stay: &Stay| stay.came.1 < taken.left.0 && stay.left.0 > taken.left.1;
            let mut lower = of.iter().filter(|(e, _)| scores[*e] < scores[then]);
            if let Some((first, _)) = lower.find(|(_, stay)| stayed(stay)) {
                return wrong(*first, *then);
            }
        }
        return Ok(());
    }
    // For each end of an arrival: the element that leaves last, of all that had come by then.
    let mut by_end: Vec<(u64, u64, u32)> = of
        .iter()
        .map(|(element, stay)| (stay.came.1, stay.left.0, *element))
        .collect();
    by_end.sort_unstable();
    for n in 1..by_end.len() {
        let (before, this) = (by_end[n - 1], &mut by_end[n]);
        if before.1 > this.1 {
            (this.1, this.2) = (before.1, before.2);
        }
    }
    for (then, stay) in of {
        let earlier = by_end.partition_point(|(end, ..)| *end < stay.came.0);
        match by_end[..earlier].last() {
            Some((_, left, first)) if *left > stay.left.1 => return wrong(*first, *then),
            _ => {}
        }
    }
    Ok(())
}

fn nobody_sent_away(history: &[Use], queue: u8, of: &BTreeMap<u32, Stay>) -> Result<(), String> {
    // When the queue certainly had an element.
    let sure = of.values().map(|stay| (stay.came.1, stay.left.0));
    let mut sure: Vec<(u64, u64)> = sure.filter(|(from, to)| from < to).collect();
    sure.sort_unstable();
    let mut spans: Vec<(u64, u64)> = Vec::with_capacity(sure.len());
    for (from, to) in sure {
        match spans.last_mut() {
            Some(span) if from < span.1 => span.1 = span.1.max(to),
            _ => spans.push((from, to)),
        }
    }
    for command in history.iter().filter(|c| c.outcome == Ended::Yes) {
        let from = command.taken.map(|(from, _)| from);
        let mut passed = command.sources.iter().take_while(|q| Some(**q) != from);
        if !passed.any(|passed| *passed == queue) {
            continue;
        }
        let before = spans.partition_point(|(from, _)| *from < command.began);
        if spans[..before]
            .last()
            .is_some_and(|(_, to)| *to > command.ended)
        {
            return Err(format!(
                "queue {queue} was never empty, and a command found nothing there: {command:?}"
            ));
        }
    }
    Ok(())
}

/// The commands that concern an element.
fn about(history: &[Use], element: u32) -> String {
    let concerns = |command: &&Use| {
        let adds = command.adds.iter().any(|(_, added)| *added == element);
        adds || command.taken.is_some_and(|(_, taken)| taken == element)
    };
    let lines = history.iter().filter(concerns);
    lines.map(|command| format!("\n  {command:?}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDS: Use = Use {
        began: 0,
        ended: u64::MAX,
        outcome: Ended::Yes,
        adds: Vec::new(),
        sources: Vec::new(),
        to: None,
        taken: None,
    };

    fn add(began: u64, ended: u64, queue: u8, element: u32) -> Use {
        let adds = vec![(queue, element)];
        Use {
            began,
            ended,
            adds,
            ..ADDS
        }
    }

    fn take(began: u64, ended: u64, sources: &[u8], taken: Option<(u8, u32)>) -> Use {
        let sources = sources.to_vec();
        Use {
            began,
            ended,
            sources,
            taken,
            ..ADDS
        }
    }

    fn unknown(command: Use) -> Use {
        Use {
            ended: u64::MAX,
            outcome: Ended::Unknown,
            ..command
        }
    }

    fn moved(command: Use, to: u8) -> Use {
        Use {
            to: Some(to),
            ..command
        }
    }

    fn last(queues: &[(u8, &[u32])], scores: &[(u32, u32)]) -> Last {
        Last {
            queues: queues.iter().map(|(q, all)| (*q, all.to_vec())).collect(),
            scores: scores.iter().copied().collect(),
        }
    }

    #[test]
    fn what_queues_may_do() {
        for (history, last) in [
            (
                vec![
                    take(1, 2, &[0], None),
                    add(3, 4, 0, 1),
                    add(5, 6, 0, 2),
                    take(7, 8, &[1, 0], Some((0, 1))),
                ],
                last(&[(0, &[2])], &[]),
            ),
            // They overlap, so either may be first.
            (
                vec![
                    add(1, 4, 0, 1),
                    add(2, 3, 0, 2),
                    take(5, 8, &[0], Some((0, 1))),
                    take(6, 7, &[0], Some((0, 2))),
                    take(5, 8, &[0], None),
                ],
                last(&[], &[]),
            ),
            // One was taken by nobody knows whom, the other one was moved so.
            (
                vec![
                    add(1, 2, 0, 1),
                    add(3, 4, 0, 2),
                    unknown(take(5, 0, &[0], None)),
                    unknown(moved(take(5, 0, &[0], None), 1)),
                ],
                last(&[(1, &[2])], &[]),
            ),
            (
                vec![
                    add(1, 2, 0, 1),
                    moved(take(3, 4, &[0], Some((0, 1))), 1),
                    take(5, 6, &[0, 1], Some((1, 1))),
                ],
                last(&[], &[]),
            ),
            (
                vec![
                    add(1, 2, 0, 1),
                    add(3, 4, 0, 2),
                    take(5, 6, &[0], Some((0, 2))),
                ],
                last(&[(0, &[1])], &[(1, 9), (2, 5)]),
            ),
        ] {
            assert_eq!(check(&history, &last), Ok(()), "{history:?}");
        }
    }

    #[test]
    fn what_queues_must_not_do() {
        let two = || vec![add(1, 2, 0, 1), add(3, 4, 0, 2)];
        let with = |more: &[Use]| [two(), more.to_vec()].concat();
        let first = take(5, 6, &[0], Some((0, 1)));
        let failed = Use {
            outcome: Ended::No,
            ..add(1, 2, 0, 1)
        };
        let both = Use {
            adds: vec![(0, 1), (1, 2)],
            ..unknown(add(1, 2, 0, 1))
        };
        for (expected, history, last) in [
            (
                "taken twice",
                with(&[first.clone(), first.clone()]),
                last(&[(0, &[2])], &[]),
            ),
            (
                "still in queue",
                with(std::slice::from_ref(&first)),
                last(&[(0, &[1, 2])], &[]),
            ),
            (
                "is lost",
                with(std::slice::from_ref(&first)),
                last(&[], &[]),
            ),
            ("is lost", vec![both], last(&[(1, &[2])], &[])),
            (
                "is lost",
                with(&[unknown(take(5, 0, &[1], None))]),
                last(&[(0, &[2])], &[]),
            ),
            ("which nobody added", vec![], last(&[(0, &[1])], &[])),
            ("had failed", vec![failed], last(&[(0, &[1])], &[])),
            ("nobody put it", two(), last(&[(0, &[1]), (1, &[2])], &[])),
            (
                "gives 2 before 1",
                with(&[take(5, 6, &[0], Some((0, 2)))]),
                last(&[(0, &[1])], &[]),
            ),
            ("gives 2 before 1", two(), last(&[(0, &[2, 1])], &[])),
            (
                "gives 1 before 2",
                with(std::slice::from_ref(&first)),
                last(&[(0, &[2])], &[(1, 9), (2, 5)]),
            ),
            (
                "never empty",
                with(&[take(5, 6, &[0], None)]),
                last(&[(0, &[1, 2])], &[]),
            ),
            (
                "never empty",
                with(&[add(1, 2, 1, 3), take(5, 6, &[0, 1], Some((1, 3)))]),
                last(&[(0, &[1, 2])], &[]),
            ),
            (
                "given twice",
                vec![
                    add(1, 2, 0, 1),
                    unknown(moved(take(3, 0, &[0], None), 1)),
                    take(5, 6, &[0], Some((0, 1))),
                    take(7, 8, &[1], Some((1, 1))),
                ],
                last(&[], &[]),
            ),
        ] {
            let found = check(&history, &last).expect_err(expected);
            assert!(found.contains(expected), "{expected}: {found}");
        }
    }
}
