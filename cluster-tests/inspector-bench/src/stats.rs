//! Quantiles, means, and medians with confidence intervals. The measurements summarise their
//! samples with them.

use std::fmt;

use tidepool_effect_fuzz::rng::Rng;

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

/// Returns the quantile at `part` (0 to 1), interpolated, or NaN for an empty list.
pub(crate) fn quantile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let Some(last) = sorted.len().checked_sub(1) else {
        return f64::NAN;
    };
    let at = part * last as f64;
    let (low, high) = (at.floor() as usize, at.ceil() as usize);
    sorted[low] + (sorted[high] - sorted[low]) * at.fract()
}

pub(crate) fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// Estimates the median and its interval by bootstrapping with a fixed seed.
pub(crate) fn estimate(values: &[f64]) -> Estimate {
    let mut rng = Rng::new(1);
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
    fn quantile_between_two_values_is_interpolated() {
        let values = [4.0, 1.0, 3.0, 2.0];
        assert_eq!(median(&values), 2.5);
        assert_eq!(quantile(&values, 1.0), 4.0);
        assert!(median(&[]).is_nan());
    }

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
