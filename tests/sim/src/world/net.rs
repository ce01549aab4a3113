//! The network between stores. Each direction between two stores is a separate link.
//!
//! A link can lose, delay, duplicate and reorder frames. It can be cut, in one or both directions, and it can be
//! clogged: then frames wait until the link is freed. Without the reorder fault a link keeps frames in order, as a
//! gRPC stream does. A cut link may have a relay: a third node, whose links then carry its frames.

use super::random::{exponential, stream};
use super::schedule::Time;
use crate::faults::Faults;
use bytes::Bytes;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

#[derive(Clone, Debug, Default)]
struct Link {
    /// Number of partitions that cut the link.
    cuts: u32,
    /// The node that passes frames on while the link is cut.
    relay: Option<usize>,
    clogged: bool,
    waiting: Vec<Bytes>,
    /// Arrival time of the last frame, to keep frames in order.
    last_arrival: Time,
}

/// The result of sending a frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SendOutcome {
    /// The frame arrives at these times. There are two if it was duplicated.
    Arrives(Vec<Time>),
    /// The frame waits until the link is freed.
    Waits,
    /// The frame is lost. The sender notices only if the link is cut.
    Lost {
        /// Whether the link is cut.
        cut: bool,
    },
}

/// The simulated network, with a link for each direction between two stores.
pub struct Net {
    links: Vec<Vec<Link>>,
    /// How much longer all frames from a node take than others.
    detours: Vec<Time>,
    loss: f64,
    duplicate: f64,
    delay_mean: Time,
    tail: f64,
    reorder: bool,
    rng: SmallRng,
}

impl Net {
    /// Creates a network of `nodes` nodes.
    pub fn new(seed: u64, nodes: usize, faults: &Faults) -> Net {
        let mut net = Net {
            links: Vec::new(),
            detours: Vec::new(),
            loss: faults.loss,
            duplicate: faults.duplicate,
            delay_mean: faults.delay_mean,
            tail: faults.delay_tail,
            reorder: faults.reorder,
            rng: stream(seed, "net"),
        };
        for _ in 0..nodes {
            net.add_node();
        }
        net
    }

    /// Adds a node, connected to all others.
    pub fn add_node(&mut self) {
        for row in &mut self.links {
            row.push(Link::default());
        }
        let nodes = self.links.len() + 1;
        self.links.push(vec![Link::default(); nodes]);
        self.detours.push(0);
    }

    /// Sends a frame.
    pub fn send(&mut self, now: Time, from: usize, to: usize, frame: &Bytes) -> SendOutcome {
        if !self.is_open(from, to) {
            return SendOutcome::Lost { cut: true };
        }
        let link = &mut self.links[from][to];
        if self.rng.random_bool(self.loss) {
            return SendOutcome::Lost { cut: false };
        }
        if link.clogged {
            link.waiting.push(frame.clone());
            return SendOutcome::Waits;
        }
        let copies = 1 + usize::from(self.rng.random_bool(self.duplicate));
        let arrivals = (0..copies).map(|_| self.arrival(now, from, to)).collect();
        SendOutcome::Arrives(arrivals)
    }

    fn arrival(&mut self, now: Time, from: usize, to: usize) -> Time {
        let mut delay = 20_000 + self.detours[from] + exponential(&mut self.rng, self.delay_mean);
        if let Some(relay) = self.links[from][to].relay {
            delay += 20_000 + self.detours[relay] + exponential(&mut self.rng, self.delay_mean);
        }
        if self.rng.random_bool(self.tail) {
            delay *= 40;
        }
        let link = &mut self.links[from][to];
        let arrival = if self.reorder {
            now + delay
        } else {
            (now + delay).max(link.last_arrival)
        };
        link.last_arrival = arrival;
        arrival
    }

    /// Makes all frames from a node take longer.
    pub fn detour(&mut self, from: usize, time: Time) {
        self.detours[from] = time;
    }

    /// How long a message and its answer take, except the exchange's own bad luck; `None` = one way is cut or clogged.
    pub fn trip(&self, from: usize, to: usize) -> Option<Time> {
        let way = |from: usize, to: usize| {
            let open = self.is_open(from, to) && !self.is_clogged(from, to);
            open.then_some(20_000 + self.detours[from] + self.delay_mean)
        };
        Some(way(from, to)? + way(to, from)?)
    }

    /// The extra delay of all that a node sends.
    pub fn detour_of(&self, from: usize) -> Time {
        self.detours[from]
    }

    /// Whether the link is not cut, or has a relay whose own links are not.
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        let is_direct = |from: usize, to: usize| self.links[from][to].cuts == 0;
        let passes = |relay| is_direct(from, relay) && is_direct(relay, to);
        is_direct(from, to) || self.links[from][to].relay.is_some_and(passes)
    }

    /// Sends all between `a` and `b` through the node `relay`, until the network is healed.
    pub fn relay(&mut self, a: usize, b: usize, relay: usize) {
        (self.links[a][b].relay, self.links[b][a].relay) = (Some(relay), Some(relay));
    }

    /// Whether the link is clogged.
    pub fn is_clogged(&self, from: usize, to: usize) -> bool {
        self.links[from][to].clogged
    }

    /// Cuts a link. It stays cut until each cut is undone.
    pub fn cut(&mut self, from: usize, to: usize) {
        self.links[from][to].cuts += 1;
    }

    /// Undoes one cut.
    pub fn mend(&mut self, from: usize, to: usize) {
        let cuts = &mut self.links[from][to].cuts;
        *cuts = cuts.saturating_sub(1);
    }

    /// Makes frames wait instead of losing them.
    pub fn clog(&mut self, from: usize, to: usize) {
        self.links[from][to].clogged = true;
    }

    /// Frees a clogged link. Returns the waiting frames with their arrival times.
    pub fn unclog(&mut self, now: Time, from: usize, to: usize) -> Vec<(Time, Bytes)> {
        let link = &mut self.links[from][to];
        link.clogged = false;
        let mut waiting = std::mem::take(&mut link.waiting);
        if self.reorder {
            waiting.shuffle(&mut self.rng);
        }
        waiting
            .into_iter()
            .map(|frame| (self.arrival(now, from, to), frame))
            .collect()
    }

    /// Ends all faults. Returns the waiting frames of clogged links, each with its link and arrival time.
    pub fn heal(&mut self, now: Time) -> Vec<(usize, usize, Time, Bytes)> {
        self.loss = 0.0;
        self.duplicate = 0.0;
        self.tail = 0.0;
        self.delay_mean = self.delay_mean.min(super::schedule::MS);
        let nodes = self.links.len();
        let mut freed = Vec::new();
        for from in 0..nodes {
            for to in 0..nodes {
                self.links[from][to].cuts = 0;
                self.links[from][to].relay = None;
                let frames = self.unclog(now, from, to);
                freed.extend(
                    frames
                        .into_iter()
                        .map(|(time, frame)| (from, to, time, frame)),
                );
            }
        }
        freed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::schedule::MS;

    fn quiet() -> Faults {
        Faults {
            loss: 0.0,
            duplicate: 0.0,
            delay_tail: 0.0,
            reorder: false,
            delay_mean: MS,
            ..Faults::none()
        }
    }

    #[test]
    fn a_cut_is_one_way_and_cuts_add_up() {
        let mut net = Net::new(1, 3, &quiet());
        let frame = Bytes::from_static(b"x");
        net.cut(0, 1);
        net.cut(0, 1);
        assert_eq!(net.send(0, 0, 1, &frame), SendOutcome::Lost { cut: true });
        assert!(matches!(net.send(0, 1, 0, &frame), SendOutcome::Arrives(_)));
        net.mend(0, 1);
        assert!(!net.is_open(0, 1));
        net.mend(0, 1);
        assert!(net.is_open(0, 1));
    }

    #[test]
    fn order_is_kept_unless_reordering_is_on() {
        for reorder in [false, true] {
            let mut net = Net::new(1, 2, &Faults { reorder, ..quiet() });
            let frame = Bytes::from_static(b"x");
            let arrivals: Vec<Time> = (0..1000)
                .map(|n| match net.send(n * 1000, 0, 1, &frame) {
                    SendOutcome::Arrives(times) => times[0],
                    outcome => panic!("{outcome:?}"),
                })
                .collect();
            assert_eq!(arrivals.is_sorted(), !reorder);
        }
    }

    #[test]
    fn rates_are_what_they_should_be() {
        let mut net = Net::new(
            1,
            2,
            &Faults {
                loss: 0.3,
                duplicate: 0.2,
                ..quiet()
            },
        );
        let frame = Bytes::from_static(b"x");
        let (mut lost, mut doubled) = (0, 0);
        for n in 0..10_000 {
            match net.send(n, 0, 1, &frame) {
                SendOutcome::Lost { cut } => lost += u32::from(!cut),
                SendOutcome::Arrives(times) => doubled += u32::from(times.len() == 2),
                SendOutcome::Waits => panic!("not clogged"),
            }
        }
        assert!((2_800..3_200).contains(&lost), "{lost} lost");
        assert!((1_200..1_600).contains(&doubled), "{doubled} doubled");
    }

    #[test]
    fn a_clogged_link_loses_nothing() {
        let mut net = Net::new(1, 2, &quiet());
        net.clog(0, 1);
        for n in 0..10u8 {
            assert_eq!(
                net.send(0, 0, 1, &Bytes::copy_from_slice(&[n])),
                SendOutcome::Waits
            );
        }
        let freed: Vec<u8> = net
            .unclog(5 * MS, 0, 1)
            .into_iter()
            .map(|(_, frame)| frame[0])
            .collect();
        assert_eq!(freed, (0..10).collect::<Vec<u8>>());
        assert!(net.heal(6 * MS).is_empty());
    }
}
