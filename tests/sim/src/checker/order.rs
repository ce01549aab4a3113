//! Checks that transactions over lists have one order, and that it agrees with real time (strict serializability).
//!
//! Transactions append unique numbers to lists and read lists. So each read shows the order of all appends before it, and the
//! order of transactions follows without a search:
//!
//! - *ww*: two transactions appended neighbouring numbers;
//! - *wr*: a transaction read a list whose last number another one had appended;
//! - *rw*: a transaction read a list to which another one then appended the next number;
//! - *rt*: a transaction ended before another one began, or came before it on the same connection. If the
//!   connection is not ordered, the latter holds only if both use one list.
//!
//! If these edges form a cycle, no order exists. The method is that of Elle (Kingsbury and Alvaro, VLDB 2020).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// One command of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Appends a number to a list. No number is appended twice.
    Append(u8, u32),
    /// Reads a list: its numbers, once they are known.
    Read(u8, Option<Vec<u32>>),
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// It took effect.
    Yes,
    /// It took no effect.
    No,
    /// Nobody knows, or it has not ended.
    Unknown,
}

/// A transaction of a history.
#[derive(Clone, Debug)]
pub struct Txn {
    /// Number of its connection.
    pub connection: u64,
    /// Whether all commands of its connection take effect in their order.
    pub is_ordered: bool,
    /// Position in the history at which it began.
    pub began: u64,
    /// Position at which its reply arrived; `u64::MAX` if none has.
    pub ended: u64,
    /// How it ended.
    pub outcome: Ended,
    /// Its commands.
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Edge {
    Ww,
    Wr,
    Rw,
    Rt,
}

/// Returns why no order explains the history. `last` has the lists after the end of all transactions.
pub fn check(history: &[Txn], last: &BTreeMap<u8, Vec<u32>>) -> Result<(), String> {
    let mut author: BTreeMap<(u8, u32), usize> = BTreeMap::new();
    for (n, txn) in history.iter().enumerate() {
        for step in &txn.steps {
            if let Step::Append(list, number) = step {
                let other = author.insert((*list, *number), n);
                assert!(other.is_none(), "{number} is appended twice to list {list}");
            }
        }
    }
    let happened = happened(history, last, &author)?;
    let mut edges: Vec<BTreeMap<usize, Edge>> = vec![BTreeMap::new(); history.len()];
    let mut add = |from: usize, to: usize, edge: Edge| {
        if from != to {
            let known = edges[from].entry(to).or_insert(edge);
            *known = (*known).min(edge);
        }
    };
    for (list, numbers) in last {
        for pair in numbers.windows(2) {
            add(
                author[&(*list, pair[0])],
                author[&(*list, pair[1])],
                Edge::Ww,
            );
        }
    }
    for n in &happened {
        for (list, seen) in reads(&history[*n])? {
            let all = last.get(&list).map_or(&[][..], |all| &all[..]);
            if !all.starts_with(&seen) {
                return Err(format!(
                    "a read of list {list} is no prefix of the list: {seen:?}, {all:?}\n{}",
                    show(history, *n)
                ));
            }
            if let Some(number) = seen.last() {
                add(author[&(list, *number)], *n, Edge::Wr);
            }
            if let Some(number) = all.get(seen.len()) {
                add(*n, author[&(list, *number)], Edge::Rw);
            }
        }
    }
    add_real_time(history, &happened, &mut add);
    match cycle(&edges) {
        None => Ok(()),
        Some(cycle) => Err(explain(history, &edges, &cycle)),
    }
}

/// The transactions that took effect. Each must have done so whole.
fn happened(
    history: &[Txn],
    last: &BTreeMap<u8, Vec<u32>>,
    author: &BTreeMap<(u8, u32), usize>,
) -> Result<BTreeSet<usize>, String> {
    let mut there: BTreeSet<(u8, u32)> = BTreeSet::new();
    for (list, numbers) in last {
        for number in numbers {
            let Some(by) = author.get(&(*list, *number)) else {
                return Err(format!("list {list} has {number}, which nobody appended"));
            };
            if history[*by].outcome == Ended::No {
                return Err(format!(
                    "a transaction had failed, and took effect\n{}",
                    show(history, *by)
                ));
            }
            if !there.insert((*list, *number)) {
                return Err(format!("list {list} has {number} twice"));
            }
        }
    }
    let mut happened = BTreeSet::new();
    for (n, txn) in history.iter().enumerate() {
        let appended = txn.steps.iter().filter_map(|step| match step {
            Step::Append(list, number) => Some(there.contains(&(*list, *number))),
            Step::Read(..) => None,
        });
        let appended: Vec<bool> = appended.collect();
        if appended.contains(&true) && appended.contains(&false) {
            return Err(format!(
                "a transaction took effect in part\n{}",
                show(history, n)
            ));
        }
        if txn.outcome == Ended::Yes && appended.contains(&false) {
            return Err(format!("a transaction is lost\n{}", show(history, n)));
        }
        if txn.outcome == Ended::Yes || appended.contains(&true) {
            happened.insert(n);
        }
    }
    Ok(happened)
}

/// What a transaction read that it had not appended itself: each list once, without its own numbers.
fn reads(txn: &Txn) -> Result<BTreeMap<u8, Vec<u32>>, String> {
    let mut own: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
    let mut seen: BTreeMap<u8, Vec<u32>> = BTreeMap::new();
    for step in &txn.steps {
        match step {
            Step::Append(list, number) => own.entry(*list).or_default().push(*number),
            Step::Read(list, Some(numbers)) => {
                let own = own.get(list).map_or(&[][..], |own| &own[..]);
                let Some(before) = numbers.strip_suffix(own) else {
                    return Err(format!(
                        "a read misses what its own transaction appended: {txn:?}"
                    ));
                };
                let first = seen.entry(*list).or_insert_with(|| before.to_vec());
                if first[..] != *before {
                    return Err(format!("two reads of one transaction differ: {txn:?}"));
                }
            }
            Step::Read(_, None) => {}
        }
    }
    Ok(seen)
}

/// Adds the edges of real time that do not follow from others.
fn add_real_time(
    history: &[Txn],
    happened: &BTreeSet<usize>,
    add: &mut impl FnMut(usize, usize, Edge),
) {
    let mut points: Vec<(u64, bool, usize)> = Vec::new();
    for n in happened {
        points.push((history[*n].began, true, *n));
        if history[*n].ended != u64::MAX {
            points.push((history[*n].ended, false, *n));
        }
    }
    points.sort_unstable();
    let mut before: BTreeMap<(u64, u8), usize> = BTreeMap::new();
    for n in happened
        .iter()
        .filter(|n| history[**n].outcome == Ended::Yes)
    {
        for step in &history[*n].steps {
            let (Step::Append(list, _) | Step::Read(list, _)) = step;
            let list = if history[*n].is_ordered { 0 } else { *list };
            if let Some(before) = before.insert((history[*n].connection, list), *n) {
                add(before, *n, Edge::Rt);
            }
        }
    }
    // Ended transactions that no other ended transaction began behind.
    let mut latest: Vec<usize> = Vec::new();
    for (_, begins, n) in points {
        if begins {
            latest.iter().for_each(|before| add(*before, n, Edge::Rt));
        } else {
            latest.retain(|before| history[*before].ended > history[n].began);
            latest.push(n);
        }
    }
}

/// A shortest cycle through some transaction, if there is any.
fn cycle(edges: &[BTreeMap<usize, Edge>]) -> Option<Vec<usize>> {
    let mut left = vec![0usize; edges.len()];
    for to in edges.iter().flat_map(|to| to.keys()) {
        left[*to] += 1;
    }
    // What remains when everything without a predecessor is taken away, again and again, has a cycle.
    let mut free: Vec<usize> = (0..edges.len()).filter(|n| left[*n] == 0).collect();
    while let Some(n) = free.pop() {
        for to in edges[n].keys() {
            left[*to] -= 1;
            if left[*to] == 0 {
                free.push(*to);
            }
        }
    }
    let in_question = (0..edges.len()).filter(|n| left[*n] > 0);
    let shortest = |from: usize| {
        let mut before = BTreeMap::new();
        let mut queue = VecDeque::from([from]);
        while let Some(n) = queue.pop_front() {
            for to in edges[n].keys() {
                if *to == from {
                    let mut way = vec![n];
                    while way[way.len() - 1] != from {
                        way.push(before[&way[way.len() - 1]]);
                    }
                    way.reverse();
                    return Some(way);
                }
                if let std::collections::btree_map::Entry::Vacant(new) = before.entry(*to) {
                    new.insert(n);
                    queue.push_back(*to);
                }
            }
        }
        None
    };
    in_question.filter_map(shortest).min_by_key(Vec::len)
}

/// The cycle with its edges, and the name of the anomaly (Adya, 1999).
fn explain(history: &[Txn], edges: &[BTreeMap<usize, Edge>], cycle: &[usize]) -> String {
    let next = cycle.iter().cycle().skip(1);
    let kinds: Vec<Edge> = cycle
        .iter()
        .zip(next)
        .map(|(n, to)| edges[*n][to])
        .collect();
    let count = |edge: Edge| kinds.iter().filter(|kind| **kind == edge).count();
    let name = match (count(Edge::Wr), count(Edge::Rw)) {
        (0, 0) => "G0",
        (_, 0) => "G1c",
        (_, 1) => "G-single",
        _ => "G2",
    };
    let real_time = if count(Edge::Rt) > 0 {
        " with real time"
    } else {
        ""
    };
    let lines = cycle.iter().zip(&kinds);
    let lines = lines.map(|(n, edge)| format!("{}\n  {edge:?}", show(history, *n)));
    let lines: Vec<String> = lines.collect();
    format!(
        "no order of the transactions exists: {name}{real_time}\n{}",
        lines.join("\n")
    )
}

fn show(history: &[Txn], n: usize) -> String {
    let Txn {
        began,
        ended,
        outcome,
        steps,
        connection,
        ..
    } = &history[n];
    format!("  transaction {n} ({began} to {ended} on {connection}, {outcome:?}): {steps:?}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use Step::{Append, Read};

    fn txn(began: u64, ended: u64, steps: Vec<Step>) -> Txn {
        Txn {
            connection: began << 32 | ended,
            is_ordered: false,
            began,
            ended,
            outcome: Ended::Yes,
            steps,
        }
    }

    fn wrong(history: &[Txn], last: &[(u8, &[u32])]) -> String {
        let last = last
            .iter()
            .map(|(list, all)| (*list, all.to_vec()))
            .collect();
        check(history, &last).expect_err("it is wrong")
    }

    #[test]
    fn histories_with_an_order_pass() {
        let history = [
            txn(
                1,
                4,
                vec![Append(0, 1), Append(1, 2), Read(0, Some(vec![1]))],
            ),
            txn(2, 3, vec![Read(0, Some(vec![])), Read(1, Some(vec![]))]),
            txn(
                5,
                6,
                vec![
                    Read(0, Some(vec![1])),
                    Append(0, 3),
                    Read(0, Some(vec![1, 3])),
                ],
            ),
            Txn {
                outcome: Ended::Unknown,
                ..txn(7, u64::MAX, vec![Append(1, 9), Read(0, None)])
            },
        ];
        for list in [vec![2], vec![2, 9]] {
            let last = BTreeMap::from([(0, vec![1, 3]), (1, list)]);
            assert_eq!(check(&history, &last), Ok(()));
        }
    }

    #[test]
    fn anomalies_are_found_and_named() {
        let both = |a, b| txn(1, 10, vec![Append(0, a), Append(1, b)]);
        for (name, history, last) in [
            (
                "G0",
                vec![both(1, 2), both(3, 4)],
                vec![(0, &[1, 3][..]), (1, &[4, 2])],
            ),
            (
                "G1c",
                vec![
                    txn(1, 10, vec![Append(0, 1), Read(1, Some(vec![2]))]),
                    txn(1, 10, vec![Append(1, 2), Read(0, Some(vec![1]))]),
                ],
                vec![(0, &[1]), (1, &[2])],
            ),
            (
                "G-single",
                vec![
                    both(1, 2),
                    txn(1, 10, vec![Read(0, Some(vec![1])), Read(1, Some(vec![]))]),
                ],
                vec![(0, &[1]), (1, &[2])],
            ),
            (
                "G2",
                vec![
                    txn(1, 10, vec![Read(0, Some(vec![])), Append(1, 2)]),
                    txn(1, 10, vec![Read(1, Some(vec![])), Append(0, 1)]),
                ],
                vec![(0, &[1]), (1, &[2])],
            ),
            (
                "G-single with real time",
                vec![
                    txn(1, 2, vec![Append(0, 1)]),
                    txn(3, 4, vec![Read(0, Some(vec![]))]),
                ],
                vec![(0, &[1])],
            ),
        ] {
            let found = wrong(&history, &last);
            assert!(found.contains(&format!(": {name}\n")), "{name}: {found}");
        }
    }

    #[test]
    fn a_connection_keeps_its_order() {
        let write = txn(1, 10, vec![Append(0, 1)]);
        let read = txn(2, 9, vec![Read(0, Some(vec![]))]);
        let last = BTreeMap::from([(0, vec![1])]);
        assert_eq!(check(&[write.clone(), read.clone()], &last), Ok(()));
        let same = |txn| Txn {
            connection: 7,
            ..txn
        };
        assert!(check(&[same(write.clone()), same(read)], &last).is_err());
        let elsewhere = txn(2, 9, vec![Read(1, Some(vec![]))]);
        let both = txn(3, 8, vec![Append(1, 2), Read(0, Some(vec![]))]);
        let last = BTreeMap::from([(0, vec![1]), (1, vec![2])]);
        let history = [same(write), same(elsewhere), both];
        assert_eq!(check(&history, &last), Ok(()));
    }

    #[test]
    fn an_ordered_connection_writes_a_job_before_its_name() {
        let last = BTreeMap::from([(0, vec![1]), (1, vec![2])]);
        let name_alone = txn(3, 8, vec![Read(1, Some(vec![2])), Read(0, Some(vec![]))]);
        for is_ordered in [false, true] {
            let sent = |txn| Txn {
                connection: 7,
                is_ordered,
                ..txn
            };
            let (job, name) = (
                txn(1, 10, vec![Append(0, 1)]),
                txn(2, 11, vec![Append(1, 2)]),
            );
            let history = [sent(job), sent(name), name_alone.clone()];
            assert_eq!(check(&history, &last).is_err(), is_ordered);
        }
    }

    #[test]
    fn effects_must_be_whole_and_known() {
        let append = txn(1, 2, vec![Append(0, 1), Append(1, 2)]);
        assert!(wrong(std::slice::from_ref(&append), &[(0, &[1])]).contains("in part"));
        assert!(wrong(std::slice::from_ref(&append), &[]).contains("lost"));
        let failed = Txn {
            outcome: Ended::No,
            ..append.clone()
        };
        assert!(wrong(&[failed], &[(0, &[1]), (1, &[2])]).contains("had failed"));
        assert!(wrong(std::slice::from_ref(&append), &[(0, &[1, 1]), (1, &[2])]).contains("twice"));
        let late = txn(3, 4, vec![Append(0, 3), Read(0, Some(vec![1]))]);
        assert!(wrong(&[append, late], &[(0, &[1, 3]), (1, &[2])]).contains("misses"));
    }
}
