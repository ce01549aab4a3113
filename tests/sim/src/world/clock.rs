//! The clocks of a machine. They differ from the simulation's true time.
//!
//! The monotonic clock starts at a random value at each boot and runs at its own rate, within the bound that
//! leases allow for. The wall clock is the true time plus an offset, and may jump.

use super::schedule::{MS, Time};
use rangekv_store::event::ClockReading;

/// Wall clock at the start of every simulation, in ms since the Unix epoch.
const EPOCH_MS: i64 = 1_700_000_000_000;

/// The monotonic clock and the wall clock of a simulated machine.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    booted_at: Time,
    mono_at_boot: u64,
    /// Monotonic nanoseconds per 1,000 ns of true time.
    rate: u64,
    wall_offset_ms: i64,
}

impl Clock {
    /// Creates a clock that advances `rate` ns per 1,000 ns of true time.
    pub fn new(rate: u64, wall_offset_ms: i64) -> Clock {
        Clock {
            booted_at: 0,
            mono_at_boot: 1_000 * MS,
            rate,
            wall_offset_ms,
        }
    }

    /// Restarts the monotonic clock at `mono_ns`, as a reboot does.
    pub fn reboot(&mut self, now: Time, mono_ns: u64) {
        self.booted_at = now;
        self.mono_at_boot = mono_ns;
    }

    /// The machine's clocks at true time `now`.
    pub fn read(&self, now: Time) -> ClockReading {
        let wall_ms = EPOCH_MS + (now / MS) as i64 + self.wall_offset_ms;
        ClockReading {
            mono_ns: self.mono(now),
            wall_ms: wall_ms.max(0) as u64,
        }
    }

    /// The first true time at which the monotonic clock shows at least `mono_ns`.
    pub fn when(&self, mono_ns: u64) -> Time {
        let elapsed = u128::from(mono_ns.saturating_sub(self.mono_at_boot));
        self.booted_at + (elapsed * 1_000).div_ceil(u128::from(self.rate)) as u64
    }

    /// How far the wall clock is ahead of true time, in ms.
    pub fn wall_offset_ms(&self) -> i64 {
        self.wall_offset_ms
    }

    /// Sets the wall clock forward or back, as an administrator or NTP does.
    pub fn jump_wall(&mut self, by_ms: i64) {
        self.wall_offset_ms += by_ms;
    }

    fn mono(&self, now: Time) -> u64 {
        let elapsed = u128::from(now - self.booted_at);
        self.mono_at_boot + (elapsed * u128::from(self.rate) / 1_000) as u64
    }
}

/// Bounds of the time that stores may have used to evaluate commands.
///
/// Stores use the time of a majority of clocks. They learn it from messages, and remember the clocks of stores
/// that have fallen silent. So this time lies between the slowest and the fastest value that a correct clock
/// has ever shown, with the tolerance of [`rangekv_store::clocks`].
#[derive(Clone, Debug, Default)]
pub struct WallBounds {
    /// For each time: the least and the greatest offset of any machine up to then.
    offsets: Vec<(Time, i64, i64)>,
    /// How far the time may be below and above these bounds, in ms.
    pub allowed_ms: (i64, i64),
    /// The greatest uncertainty of the time that a leader has had, in ms. Keys may live so much longer, but no shorter.
    pub uncertainty_ms: i64,
}

impl WallBounds {
    /// Records the present offsets of the correct clocks, in ms.
    pub fn note(&mut self, now: Time, offsets: impl Iterator<Item = i64> + Clone) {
        let (_, least, greatest) = self
            .offsets
            .last()
            .copied()
            .unwrap_or((0, i64::MAX, i64::MIN));
        let least = offsets.clone().fold(least, i64::min);
        let greatest = offsets.fold(greatest, i64::max);
        self.offsets.push((now, least, greatest));
    }

    /// The lowest possible time between `from` and `to`, in ms.
    pub fn least(&self, from: Time, to: Time) -> i64 {
        at(from) + self.until(to).0 - self.allowed_ms.0
    }

    /// The highest possible time up to `to`, in ms.
    pub fn greatest(&self, to: Time) -> i64 {
        at(to) + self.until(to).1 + self.allowed_ms.1
    }

    fn until(&self, to: Time) -> (i64, i64) {
        let noted = self.offsets.partition_point(|(at, ..)| *at <= to);
        let last = self.offsets[..noted].last();
        last.map_or((0, 0), |(_, least, greatest)| (*least, *greatest))
    }
}

fn at(time: Time) -> i64 {
    EPOCH_MS + (time / MS) as i64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_follow_the_jumps() {
        let mut bounds = WallBounds::default();
        bounds.note(0, [-5, 7].into_iter());
        bounds.note(100 * MS, [-50, 2].into_iter());
        let show = |t: i64| EPOCH_MS + t;
        assert_eq!(bounds.least(10 * MS, 20 * MS), show(5));
        assert_eq!(bounds.least(90 * MS, 99 * MS), show(85));
        assert_eq!(bounds.least(90 * MS, 300 * MS), show(40));
        assert_eq!(bounds.least(200 * MS, 300 * MS), show(150));
        assert_eq!(bounds.greatest(50 * MS), show(57));
        assert_eq!(bounds.greatest(300 * MS), show(307));
        bounds.allowed_ms = (10, 20);
        assert_eq!(bounds.least(10 * MS, 20 * MS), show(-5));
        assert_eq!(bounds.greatest(50 * MS), show(77));
    }

    #[test]
    fn when_is_the_inverse_of_read() {
        for rate in [900, 999, 1_000, 1_001, 1_100] {
            let mut clock = Clock::new(rate, -5_000);
            clock.reboot(12_345, 777);
            for mono in [777, 778, 1_000_000, 123_456_789_012] {
                let when = clock.when(mono);
                assert!(clock.read(when).mono_ns >= mono, "rate {rate}, mono {mono}");
                assert!(
                    when == 12_345 || clock.read(when - 1).mono_ns < mono,
                    "rate {rate}, mono {mono}"
                );
            }
        }
    }

    #[test]
    fn jumps_move_the_wall_clock_alone() {
        let mut clock = Clock::new(1_000, 0);
        let before = clock.read(5 * MS);
        clock.jump_wall(-60_000);
        let after = clock.read(5 * MS);
        assert_eq!(before.mono_ns, after.mono_ns);
        assert_eq!(before.wall_ms - 60_000, after.wall_ms);
    }
}
