//! Measures how long a range has no leader after its leader's store stops, without any other fault. The time
//! ends when another replica has applied an entry of its own term, and so can serve requests.
//!
//! The store that leads most ranges is stopped, and all of its ranges count. [`Case::ALL`] lists what is measured.

use crate::cluster::Cluster;
use crate::faults::Faults;
use crate::world::random::stream;
use crate::world::schedule::{MS, SEC, Time};
use rand::RngExt;
use rangekv_proto::PLACEMENT_RANGE;
use rangekv_proto::RangeId;

/// How often the ranges are checked.
const STEP: Time = MS;

/// How a leader is lost.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    /// The groups have had no requests for a while.
    pub quiesced: bool,
    /// The machine loses power, so its links don't end. Otherwise only the process dies.
    pub power_cut: bool,
}

impl Case {
    /// All cases.
    pub const ALL: [Case; 4] = [
        Case {
            quiesced: true,
            power_cut: false,
        },
        Case {
            quiesced: false,
            power_cut: false,
        },
        Case {
            quiesced: true,
            power_cut: true,
        },
        Case {
            quiesced: false,
            power_cut: true,
        },
    ];

    /// A range must have a new leader within this time. It allows for the time until the loss is noticed, the turns of at
    /// most four survivors, and one failed election.
    fn time_max(self) -> Time {
        if self.power_cut {
            2_500 * MS
        } else {
            1_500 * MS
        }
    }
}

/// The longest time without a leader among the ranges of the stopped store. An error is a bug that was found.
pub fn failover(seed: u64, case: Case) -> Result<Time, String> {
    let mut rng = stream(seed, "failover");
    let mut faults = Faults::none();
    faults.stores = [3, 5][rng.random_range(0..2)];
    faults.clock_rate = rng.random_range(0..100);
    faults.sync_mean = rng.random_range(MS / 20..3 * MS);
    faults.idle = if case.quiesced { 500 * MS } else { 3_600 * SEC };
    let mut cluster = Cluster::new(seed, faults, false)?;
    cluster.run_until(rng.random_range(3 * SEC..6 * SEC))?;
    cluster.clients_stopped = true;
    let settled = cluster.schedule.now() + rng.random_range(8 * SEC..12 * SEC);
    cluster.run_until(settled)?;
    cluster.time_without_leader(case)
}

impl Cluster {
    fn time_without_leader(&mut self, case: Case) -> Result<Time, String> {
        // Garbage collection wakes a range now and then, and the mark of its last batch stays for 30 s. Range 1 never rests, since all nodes read it.
        let deadline = self.schedule.now() + 35 * SEC;
        while let Some(group) = self
            .views()
            .into_iter()
            .flat_map(|it| it.into_values())
            .find(|it| it.range != PLACEMENT_RANGE && it.quiesced != case.quiesced)
        {
            if self.schedule.now() > deadline {
                return Err(format!(
                    "range {} is quiesced: {}",
                    group.range, group.quiesced
                ));
            }
            self.run_until(self.schedule.now() + 100 * MS)?;
        }
        let views = self.views();
        let led = |node: &usize| views[*node].values().filter(|g| g.is_leader).count();
        let victim = (0..views.len()).max_by_key(led).expect("there are stores");
        let ranges: Vec<(RangeId, u64)> = views[victim]
            .values()
            .filter(|g| g.is_leader)
            .map(|g| (g.range, g.term))
            .collect();
        let died = self.schedule.now();
        self.crash_node(victim, case.power_cut);
        loop {
            let next = self.schedule.now() + STEP;
            self.run_until(next)?;
            let views = self.views();
            let leaderless = ranges.iter().find(|(range, term)| {
                let groups = views.iter().filter_map(|v| v.get(range));
                let mut leaders = groups.filter(|g| g.is_leader && g.term > *term);
                !leaders.any(|g| g.applied.1 == g.term)
            });
            let time = next - died;
            match leaderless {
                None => return Ok(time),
                Some((range, _)) if time > case.time_max() => {
                    return Err(format!(
                        "range {range} has no leader {:.1} s after its leader's death",
                        time as f64 / SEC as f64
                    ));
                }
                Some(_) => {}
            }
        }
    }
}
