//! A transaction over two ranges, with up to two disturbances between any of its steps: other leaders, restarts, splits,
//! merges, snapshots. It must take effect in both ranges or in none, and nobody may see the old values after the client
//! was told that it has.

use crate::support;

use support::Cluster;

/// Its gateway sends these messages, if all goes well. `a` and `x` are the anchors of its participants.
const STEPS: usize = 6;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Disturbance {
    LeaderCrashes,
    AllRestart,
    Transfer,
    SplitLockKeysFromAnchor,
    MergeParts,
    LeaderBySnapshot,
    /// It lasts until the next disturbance.
    LeaderCutOff,
}

use Disturbance::*;

const ALL: [Disturbance; 7] = [
    LeaderCrashes,
    AllRestart,
    Transfer,
    SplitLockKeysFromAnchor,
    MergeParts,
    LeaderBySnapshot,
    LeaderCutOff,
];

struct Run {
    cluster: Cluster,
    /// The client knows that the transaction has taken effect.
    is_told: bool,
    next_range: u64,
    case: String,
}

impl Run {
    /// `in_parts`: the writes need several log entries.
    fn new(case: String, in_parts: bool) -> Self {
        let mut run = Run {
            cluster: Cluster::new(),
            is_told: false,
            next_range: 4,
            case,
        };
        if in_parts {
            run.run("small-parts");
        }
        for line in [
            "small-log",
            "cluster 3",
            "campaign s1 r2",
            "tick 1",
            "s1 set a 1",
            "s1 set f 1",
            "s1 set x 1",
            "split s1 r2 m r3",
            "tick 2",
            "txn T1 a x",
        ] {
            run.run(line);
        }
        run
    }

    /// Runs a line. Nobody may see old values once the client was told of the new ones.
    fn run(&mut self, line: &str) -> String {
        let said = self.cluster.run(line);
        let is_old = |line: &str| line.contains("get ") && line.ends_with("→ 1");
        let is_old =
            |line: &str| is_old(line) || line.starts_with("local-read") && line.ends_with("→ 1");
        assert!(
            !self.is_told || !said.lines().any(is_old),
            "{}: {said}",
            self.case
        );
        said
    }

    /// The store that leads the range of `key`, and that range. Waits for an election.
    fn leader(&mut self, key: &str) -> (u64, u64) {
        for _ in 0..200 {
            if let Some(found) = self.cluster.leader(key) {
                return found;
            }
            self.run("tick 1");
        }
        panic!("{}: no leader for {key}", self.case);
    }

    /// Sends a message until it is answered.
    fn tell(&mut self, line: &str) -> String {
        let key = line.rsplit(' ').next().expect("a key");
        for _ in 0..200 {
            self.leader(key);
            let said = self.run(line);
            let answer = said
                .lines()
                .find_map(|said| said.strip_prefix(line)?.strip_prefix(" → "));
            match answer {
                Some(answer) if !answer.starts_with("error") && answer != "later" => {
                    return answer.to_owned();
                }
                _ => drop(self.run("tick 1")),
            }
        }
        panic!("{}: no answer to {line}", self.case);
    }

    /// Asks both participants. Returns how the transaction is to be ended, by the rules for recovery.
    fn outcome(&mut self) -> &'static str {
        let known = ["a", "x"].map(|anchor| self.tell(&format!("probe T1 {anchor}")));
        let is_committed = known.iter().any(|known| known.starts_with("committed"));
        if is_committed || known.iter().all(|known| known.starts_with("prepared")) {
            "commit"
        } else {
            "abort"
        }
    }

    /// Ends a participant, and its lock keys that lie in another range than their anchor.
    fn end(&mut self, verb: &str, anchor: &str) {
        let mut remote_lock_keys = vec![String::new()];
        while let Some(lock_keys) = remote_lock_keys.pop() {
            let said = match &lock_keys[..] {
                "" => self.tell(&format!("{verb} T1 {anchor}")),
                lock_keys => self.tell(&format!("{verb} T1 {anchor}: {lock_keys}")),
            };
            if let Some(lock_keys) = said.strip_prefix("done, remote: [") {
                let lock_keys = lock_keys.trim_end_matches(']').split(", ");
                remote_lock_keys.extend(lock_keys.map(str::to_owned));
            }
        }
    }

    /// A leader ended before it had removed a mark, or an answer was lost. The next leader finds what is left, and asks
    /// for its end.
    fn recover(&mut self) {
        let said = self.run("tick 220");
        assert!(
            said.contains("asks for the end of T1"),
            "{}: {said}",
            self.case
        );
        let verb = self.outcome();
        for anchor in ["a", "x"] {
            self.end(verb, anchor);
        }
        if let Some((_, lock_keys)) = said.split_once(", lock keys [") {
            let lock_keys = lock_keys.split(']').next().expect("a list has an end");
            self.tell(&format!("{verb} T1 a: {lock_keys}"));
        }
        for anchor in ["a", "x"] {
            self.tell(&format!("forget T1 {anchor}"));
        }
        self.run("tick 60");
    }

    fn disturb(&mut self, how: Disturbance) {
        self.run("heal");
        let (store, range) = self.leader("a");
        let other = store % 3 + 1;
        let third = other % 3 + 1;
        match how {
            LeaderCrashes => {
                self.run(&format!("crash s{store}"));
                self.run("tick 40");
                self.run(&format!("restart s{store}"));
            }
            AllRestart => {
                (1..=3).for_each(|s| drop(self.run(&format!("crash s{s}"))));
                (1..=3).for_each(|s| drop(self.run(&format!("restart s{s}"))));
            }
            Transfer => drop(self.run(&format!("transfer s{store} r{range} s{other}"))),
            SplitLockKeysFromAnchor => {
                let new = self.next_range;
                self.next_range += 1;
                let key = if new.is_multiple_of(2) { "d" } else { "b" };
                self.run(&format!("split s{store} r{range} {key} r{new}"));
            }
            MergeParts => {
                // The ranges on both sides need the same leader's store, or the merge is refused: also a case.
                let (_, right) = self.leader("x");
                self.run(&format!("merge s{store} r{range} r{right}"));
            }
            LeaderBySnapshot => {
                self.run(&format!("cut s{third} s{store}"));
                self.run(&format!("cut s{third} s{other}"));
                (0..6).for_each(|n| drop(self.run(&format!("s{store} set c {n}"))));
                (1..=3).for_each(|s| drop(self.run(&format!("flush s{s}"))));
                self.run("tick 45");
                self.run("heal");
                self.run("tick 45");
                let (store, range) = self.leader("a");
                if store != third {
                    self.run(&format!("transfer s{store} r{range} s{third}"));
                }
            }
            LeaderCutOff => {
                self.run(&format!("cut s{store} s{other}"));
                self.run(&format!("cut s{store} s{third}"));
            }
        }
        self.run("tick 5");
        if self.is_told {
            // Some wait for the end of the transaction.
            for key in ["a", "f", "x"] {
                let (store, _) = self.leader(key);
                self.run(&format!("local-read s{store} {key}"));
                self.run(&format!("s{store} get {key} &"));
            }
        }
    }
}

fn run(case: String, in_parts: bool, disturbances: &[(usize, Disturbance)]) {
    let mut run = Run::new(case, in_parts);
    let disturb = |run: &mut Run, step: usize| {
        for (_, how) in disturbances.iter().filter(|(at, _)| *at == step) {
            run.disturb(*how);
        }
    };
    disturb(&mut run, 0);
    let yes = |said: String| said.contains("→ yes");
    let writes = "set a 2, set f 2, set f/1 2, set f/2 2, set f/3 2, set f/4 2";
    let first = yes(run.run(&format!("prepare T1 a: {writes}")));
    disturb(&mut run, 1);
    let second = yes(run.run("prepare T1 x: set x 2"));
    // A gateway that lacks an answer asks.
    let commits = first && second || run.outcome() == "commit";
    run.is_told = commits;
    disturb(&mut run, 2);
    run.end(if commits { "commit" } else { "abort" }, "a");
    disturb(&mut run, 3);
    // The gateway is gone. Others find out what has become of the transaction, and may repeat what was done.
    let verb = run.outcome();
    for anchor in ["a", "x"] {
        run.end(verb, anchor);
    }
    disturb(&mut run, 4);
    run.tell("forget T1 a");
    disturb(&mut run, 5);
    run.tell("forget T1 x");
    run.run("heal");
    run.run("tick 60");
    let want = if commits { "→ 2" } else { "→ 1" };
    for key in ["a", "f", "x"] {
        let (store, _) = run.leader(key);
        let said = run.run(&format!("s{store} get {key}"));
        assert!(said.trim_end().ends_with(want), "{}: {said}", run.case);
    }
    if run.run("status").contains("transactions") {
        run.recover();
    }
    let status = run.run("status");
    assert!(!status.contains("transactions"), "{}: {status}", run.case);
    let hashes = run.run("hashes");
    assert!(!hashes.contains("DIFFERENT"), "{}: {hashes}", run.case);
}

fn run_all(in_parts: bool) {
    for first in 0..STEPS {
        for how in ALL {
            let case = format!("{how:?} before step {first}");
            run(case.clone(), in_parts, &[(first, how)]);
            for second in first..STEPS {
                for next in ALL {
                    let case = format!("{case}, {next:?} before step {second}");
                    run(case, in_parts, &[(first, how), (second, next)]);
                }
            }
        }
    }
}

#[test]
fn takes_effect_everywhere_or_nowhere() {
    run_all(false);
}

#[test]
fn takes_effect_everywhere_or_nowhere_in_several_entries() {
    run_all(true);
}
