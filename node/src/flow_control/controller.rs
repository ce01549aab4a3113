//! Turns the readings of one debt into a delay for the writes that cause it.
//!
//! Nobody knows what a write costs the background, so this is a feedback loop: a PI controller on the logarithm of the delay.
//! It compares the rate at which writes add to the debt with the rate at which the debt is paid. At the bound the two must be equal.
//! Far beyond it, writes may still add half of what is paid. So a large debt, such as a million keys that expire together, stops no write.
//!
//! A [postponed](DebtKind::is_postponed) debt would make the rate swing: fast writes starve those of one TTL later, which leaves
//! room for fast writes again. So an overload sets a *ceiling* on the rate. It rises slowly at first and then fast, as in TCP CUBIC.

use super::DebtReading;
use super::kinds::DebtKind;

/// The delay is this many nanoseconds times `2^level − 1`.
const DELAY_UNIT_NS: f64 = 16_000.0;
/// About eight seconds. One short script may write thousands of keys.
const LEVEL_MAX: f64 = 19.0;

/// If writes are twice as fast as allowed, the level rises by so much in a window. From about 2 on, the delay would oscillate.
const INTEGRAL_GAIN: f64 = 0.7;
/// A debt of twice its bound adds so much to the level at once.
const PROPORTIONAL_GAIN: f64 = 2.0;
/// The error counts up to so many doublings.
const ERROR_MAX: f64 = 2.0;

/// A debt that has not been paid for so many windows, and at least so many milliseconds, is stuck.
const STUCK_AFTER: (u64, u64) = (10, 10_000);

/// A window spans two payments, or the loop would take the time between them for an overload. It grows to at most so many milliseconds.
const WINDOW_MS_MAX: f64 = 4_000.0;

/// An overload is a debt that is beyond its bound for so many milliseconds.
const OVERLOAD_MS: u64 = 3_000;
/// After an overload the ceiling doubles in so many milliseconds. After twice that time it is 256 times as high.
const CEILING_DOUBLES_MS: f64 = 50_000.0;

/// The state of one debt's feedback loop.
pub(super) struct DelayController {
    kind: &'static DebtKind,
    pub reading: DebtReading,
    pub read_at_ms: u64,
    paid_at_ms: u64,
    /// A moving average of the time between two payments.
    payment_every_ms: f64,
    /// Moving sums over a window, in the unit of [`DebtReading::paid`].
    added: f64,
    paid: f64,
    /// When the debt was last within its bound.
    within_bound_at_ms: u64,
    /// The most that `added` should be, and when the overload ended that has shown this.
    ceiling: Option<(f64, u64)>,
    level: f64,
    /// For each unit of a write's cost.
    pub delay_ns: u64,
}

impl DelayController {
    pub fn new(kind: &'static DebtKind, reading: DebtReading, now_ms: u64) -> DelayController {
        DelayController {
            kind,
            reading,
            read_at_ms: now_ms,
            paid_at_ms: now_ms,
            payment_every_ms: 0.0,
            added: 0.0,
            paid: 0.0,
            within_bound_at_ms: now_ms,
            ceiling: None,
            level: 0.0,
            delay_ns: 0,
        }
    }

    /// Takes in the next reading.
    pub fn update(&mut self, reading: DebtReading, now_ms: u64) {
        let window_ms = (2.0 * self.payment_every_ms)
            .min(WINDOW_MS_MAX)
            .max(self.kind.window_ms as f64);
        let windows = now_ms.saturating_sub(self.read_at_ms) as f64 / window_ms;
        let before = std::mem::replace(&mut self.reading, reading);
        let paid = reading
            .paid
            .unwrap_or(before.balance.saturating_sub(reading.balance)) as f64;
        let kept = (-windows).exp();
        self.added = kept * self.added + reading.balance as f64 - before.balance as f64 + paid;
        self.paid = kept * self.paid + paid;
        self.read_at_ms = now_ms;
        if paid > 0.0 {
            let gap_ms = (now_ms.saturating_sub(self.paid_at_ms) as f64).min(WINDOW_MS_MAX);
            self.payment_every_ms += (gap_ms - self.payment_every_ms) / 4.0;
        }
        if paid > 0.0 || reading.size == 0 {
            self.paid_at_ms = now_ms;
        }
        // stuck-debts-delay-nobody
        let is_stuck =
            now_ms > self.paid_at_ms + (STUCK_AFTER.0 * self.kind.window_ms).max(STUCK_AFTER.1);
        let pressure = if is_stuck {
            0.0
        } else {
            reading.pressure().min(2.0)
        };
        if pressure <= 1.0 {
            self.within_bound_at_ms = now_ms;
            self.ceiling.take_if(|_| is_stuck);
        } else if self.kind.is_postponed
            && now_ms >= self.within_bound_at_ms + OVERLOAD_MS
            && paid > 0.0
        {
            // A payment costs about as much as a write.
            self.ceiling = Some(((self.added.max(0.0) + self.paid) / 2.0, now_ms));
        }
        self.level += INTEGRAL_GAIN * self.error(pressure) * windows.min(1.0);
        self.level = self.level.clamp(0.0, LEVEL_MAX);
        let level = self.level + (PROPORTIONAL_GAIN * (pressure - 1.0)).min(self.level);
        self.delay_ns = (DELAY_UNIT_NS * (level.clamp(0.0, LEVEL_MAX).exp2() - 1.0)) as u64;
    }

    /// By how many doublings the writes are too fast. `pressure` is the debt as a multiple of its bound.
    fn error(&self, pressure: f64) -> f64 {
        if self.added <= 0.0 {
            return -ERROR_MAX;
        }
        let excess = |allowed: f64| (self.added / allowed).log2().clamp(-ERROR_MAX, ERROR_MAX);
        let ceiling = self.ceiling.map_or(f64::INFINITY, |(ceiling, at_ms)| {
            let age = self.read_at_ms.saturating_sub(at_ms) as f64 / CEILING_DOUBLES_MS;
            ceiling * age.powi(3).exp2()
        });
        if pressure > 1.5 && self.added > self.paid || self.added > 1.2 * ceiling {
            // A short delay has no effect on many clients, so the loop must not linger there.
            2.0 * ERROR_MAX
        } else if pressure > 1.0 {
            excess(self.paid / pressure)
        } else if pressure > 0.5 {
            excess(self.paid / pressure).min(0.0).max(excess(ceiling))
        } else {
            excess(ceiling)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flow_control::kinds::{EVICTION, EXPIRY};
    use std::collections::VecDeque;

    const STEP_MS: u64 = 50;
    const BOUND: f64 = 10_000.0;

    /// Lets clients write for a minute, at most 60,000 times a second. They hear of a delay two steps late. Returns the rate of
    /// writes and the debt in each step of the second half.
    fn run(clients: f64, paid_per_second: f64, mut debt: f64) -> Vec<(f64, f64)> {
        let reading = |debt: f64, paid: f64| DebtReading {
            paid: Some(paid as u64),
            ..DebtReading::of_size(debt as u64, BOUND as u64)
        };
        let mut controller = DelayController::new(&EVICTION, reading(debt, 0.0), 0);
        let (mut delays, seconds) = (VecDeque::from([0, 0]), STEP_MS as f64 / 1e3);
        let steps = (1..=1_200).map(|step| {
            let rate = (clients * 1e9 / delays.pop_front().unwrap() as f64).min(60_000.0);
            let paid = (paid_per_second * seconds).min(debt + rate * seconds);
            debt += rate * seconds - paid;
            controller.update(reading(debt, paid), step * STEP_MS);
            delays.push_back(controller.delay_ns);
            (rate, debt)
        });
        steps.skip(600).collect()
    }

    fn is_near(value: f64, expected: f64) -> bool {
        (value / expected - 1.0).abs() < 0.05
    }

    #[test]
    fn any_number_of_clients_settles_at_the_rate_of_payments() {
        for clients in [1.0, 64.0, 10_000.0] {
            for (rate, debt) in run(clients, 20_000.0, 0.0) {
                assert!(
                    is_near(rate, 20_000.0) && is_near(debt, BOUND),
                    "{clients}: {rate}, {debt}"
                );
            }
        }
    }

    #[test]
    fn the_rate_of_keys_with_a_ttl_does_not_swing() {
        // The cluster does 10,000 writes or removals in a step. Removals may take three quarters of it, or what writes leave.
        let (step_ms, ttl_steps) = (250, 40);
        let mut controller = DelayController::new(&EXPIRY, DebtReading::of_size(0, 1_500), 0);
        let (mut written, mut removed) = (vec![0], 0);
        for step in 1..=1_200_usize {
            let due = written[step.saturating_sub(ttl_steps)] - removed;
            let wanted = (64 * step_ms * 1_000_000 / controller.delay_ns.max(1)).min(10_000);
            let paid = due.min((10_000 - wanted).max(7_500));
            written.push(written[step - 1] + wanted.min(10_000 - paid));
            removed += paid;
            let late =
                step.saturating_sub(written.partition_point(|it| *it <= removed) + ttl_steps);
            let reading = DebtReading {
                balance: written[step] - removed,
                paid: Some(paid),
                ..DebtReading::of_size((late as u64 + 1) * step_ms, 1_500)
            };
            controller.update(reading, step as u64 * step_ms);
        }
        // The steady rate is 5,000.
        for spell in written[240..].as_chunks::<21>().0 {
            assert!(
                (4_000..6_000).contains(&((spell[20] - spell[0]) / 20)),
                "{spell:?}"
            );
        }
    }

    #[test]
    fn a_huge_debt_leaves_writes_half_of_the_payments() {
        assert!(
            run(64.0, 40_000.0, 1e7)
                .iter()
                .all(|it| is_near(it.0, 20_000.0))
        );
    }

    #[test]
    fn no_write_is_delayed_by_work_that_keeps_up_or_is_stuck() {
        for paid_per_second in [100_000.0, 0.0] {
            assert!(
                run(1.0, paid_per_second, 0.0)
                    .iter()
                    .all(|it| it.0 == 60_000.0)
            );
        }
    }
}
