//! Chooses the key of each request.
//!
//! A chooser is a pure function of its seed: the same seed gives the same sequence.

use super::BenchArgs;
use rand::RngExt;
use rand::rngs::SmallRng;

/// How requests spread over the keys.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyDistribution {
    /// Every key equally often.
    Uniform,
    /// A few keys very often, see --zipf-exponent.
    Zipf,
    /// One key, see --hot-share.
    Hot,
    /// One key after the other.
    Sequential,
}

/// Draws keys from a [`KeyDistribution`]. Where some keys are hotter than others, key 0 is the hottest.
pub struct KeyChooser {
    keys: u64,
    distribution: KeyDistribution,
    zipf: Zipf,
    hot_share: f64,
    /// The next key of a sequence.
    next: u64,
}

impl KeyChooser {
    /// A sequence begins at `first`, so that several threads can begin at different keys.
    pub fn new(args: &BenchArgs, first: u64) -> Self {
        Self {
            keys: args.keys,
            distribution: args.distribution,
            zipf: Zipf::new(args.keys, args.zipf_exponent),
            hot_share: args.hot_share,
            next: first % args.keys,
        }
    }

    /// The next key, in `0..keys`.
    pub fn next(&mut self, rng: &mut SmallRng) -> u64 {
        match self.distribution {
            KeyDistribution::Zipf => self.zipf.sample(rng) - 1,
            KeyDistribution::Hot if rng.random::<f64>() < self.hot_share => 0,
            KeyDistribution::Hot | KeyDistribution::Uniform => rng.random_range(0..self.keys),
            KeyDistribution::Sequential => {
                let key = self.next;
                self.next = if key + 1 == self.keys { 0 } else { key + 1 };
                key
            }
        }
    }
}

/// Zipf's law over `1..=n` in constant time and memory, for any exponent > 0.
///
/// Rejection-inversion: W. Hörmann and G. Derflinger, "Rejection-inversion to generate
/// variates from monotone discrete distributions", ACM TOMACS 6(3), 1996. Names of the
/// functions follow the paper: H is the integral of the density h(x) = x^-exponent.
struct Zipf {
    n: f64,
    exponent: f64,
    h_first: f64,
    h_last: f64,
    accept: f64,
}

impl Zipf {
    fn new(n: u64, exponent: f64) -> Self {
        let mut zipf = Self {
            n: n as f64,
            exponent,
            h_first: 0.0,
            h_last: 0.0,
            accept: 0.0,
        };
        zipf.h_first = zipf.integral(1.5) - 1.0;
        zipf.h_last = zipf.integral(zipf.n + 0.5);
        zipf.accept = 2.0 - zipf.integral_inverse(zipf.integral(2.5) - zipf.density(2.0));
        zipf
    }

    fn sample(&self, rng: &mut SmallRng) -> u64 {
        loop {
            let u = self.h_last + rng.random::<f64>() * (self.h_first - self.h_last);
            let x = self.integral_inverse(u);
            let k = (x + 0.5).floor().clamp(1.0, self.n);
            if k - x <= self.accept || u >= self.integral(k + 0.5) - self.density(k) {
                return k as u64;
            }
        }
    }

    fn density(&self, x: f64) -> f64 {
        (-self.exponent * x.ln()).exp()
    }

    fn integral(&self, x: f64) -> f64 {
        let log = x.ln();
        let y = (1.0 - self.exponent) * log;
        // (e^y − 1) / y tends to 1: at exponent 1 the integral is the logarithm.
        let ratio = if y.abs() > 1e-8 {
            y.exp_m1() / y
        } else {
            1.0 + y / 2.0
        };
        ratio * log
    }

    fn integral_inverse(&self, h: f64) -> f64 {
        // Rounding may carry the argument past the pole at −1.
        let y = (h * (1.0 - self.exponent)).max(-1.0);
        let ratio = if y.abs() > 1e-8 {
            y.ln_1p() / y
        } else {
            1.0 - y / 2.0
        };
        (ratio * h).exp()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn chooser(distribution: &str, keys: u64, first: u64) -> KeyChooser {
        let flags = format!("--keys {keys} --distribution {distribution}");
        KeyChooser::new(&BenchArgs::parse(&flags).unwrap(), first)
    }

    fn counts(distribution: &str, keys: u64, draws: u64) -> Vec<u64> {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut chooser = chooser(distribution, keys, 0);
        let mut counts = vec![0; keys as usize];
        for _ in 0..draws {
            counts[chooser.next(&mut rng) as usize] += 1;
        }
        counts
    }

    fn assert_near(actual: u64, expected: f64, tolerance: f64, what: &str) {
        let ratio = actual as f64 / expected;
        assert!(
            (ratio - 1.0).abs() < tolerance,
            "{what}: drew {actual}, expected {expected:.0}"
        );
    }

    #[test]
    fn uniform_reaches_every_key_equally() {
        for (key, count) in counts("uniform", 10, 100_000).into_iter().enumerate() {
            assert_near(count, 10_000.0, 0.05, &format!("key {key}"));
        }
    }

    #[test]
    fn zipf_follows_its_law_on_both_sides_of_exponent_one() {
        for exponent in [0.5, 0.99, 1.0, 1.5] {
            let (keys, draws) = (1_000, 400_000);
            let counts = counts(&format!("zipf --zipf-exponent {exponent}"), keys, draws);
            let total: f64 = (1..=keys).map(|k| (k as f64).powf(-exponent)).sum();
            for rank in [1_u64, 2, 3, 10] {
                let expected = draws as f64 * (rank as f64).powf(-exponent) / total;
                let what = format!("rank {rank} at exponent {exponent}");
                assert_near(counts[rank as usize - 1], expected, 0.08, &what);
            }
            assert_eq!(counts.iter().sum::<u64>(), draws, "every draw is a key");
        }
    }

    #[test]
    fn zipf_of_one_key_is_that_key() {
        assert_eq!(counts("zipf", 1, 100), [100]);
    }

    #[test]
    fn hot_key_takes_its_share() {
        let counts = counts("hot --hot-share 0.9", 100, 100_000);
        assert_near(counts[0], 90_100.0, 0.02, "the hot key");
        let all = self::counts("hot", 100, 1_000);
        assert_eq!(all[0], 1_000);
    }

    #[test]
    fn sequential_wraps_around() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut chooser = chooser("sequential", 3, 2);
        let keys: Vec<u64> = (0..5).map(|_| chooser.next(&mut rng)).collect();
        assert_eq!(keys, [2, 0, 1, 2, 0]);
    }

    #[test]
    fn same_seed_same_keys() {
        let zipf = "zipf";
        assert_eq!(counts(zipf, 50, 1_000), counts(zipf, 50, 1_000));
    }
}
