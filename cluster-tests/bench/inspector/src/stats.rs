//! Means, and medians with confidence intervals. The measurements summarise their
//! samples with them.

use std::fmt;

use tidepool_cluster_tests::figures::{median, quantile};
use tidepool_cluster_tests::random::Random;

const RESAMPLES: usize = 1000;

/// A median with its 95 % confidence interval.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Estimate {
    pub(crate) median: f64,
    pub(crate) low: f64,
    pub(crate) high: f64,
}

impl fmt::Display for Estimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { median, low, high } = self;
        write!(f, "{median:.4} ({low:.4}..{high:.4})")
    }
}

/// Estimates the median and its interval by bootstrapping with a fixed seed.
pub(crate) fn estimate(values: &[f64]) -> Estimate {
    let mut rng = Random::for_fuzzer(1);
    let mut medians = Vec::with_capacity(RESAMPLES);
    for _ in 0..RESAMPLES {
        let resample: Vec<f64> = (0..values.len())
            .map(|_| values[rng.below(values.len() as u64) as usize])
            .collect();
        medians.push(median(&resample));
    }
    Estimate {
        median: median(values),
        low: quantile(&medians, 0.025),
        high: quantile(&medians, 0.975),
    }
}

pub(crate) fn geometric_mean(values: &[f64]) -> f64 {
    let logs: f64 = values.iter().map(|v| v.ln()).sum();
    (logs / values.len() as f64).exp()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_of_an_estimate_contains_the_median() {
        let values: Vec<f64> = (0..21).map(f64::from).collect();
        let e = estimate(&values);
        assert_eq!(e.median, 10.0);
        assert!(e.low < 10.0 && e.high > 10.0 && e.low >= 4.0 && e.high <= 16.0);
    }

    #[test]
    fn geometric_mean_of_inverse_values_is_one() {
        assert!((geometric_mean(&[2.0, 0.5]) - 1.0).abs() < 1e-12);
    }
}
