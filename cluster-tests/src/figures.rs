//! Quantiles, rounding and the report, for all benches.

use std::process::ExitCode;

use serde_json::Value;

// No doc comment: clap would take it for the description of each bench.
#[derive(Debug, clap::Args)]
pub struct ReportOptions {
    /// Print the result as one line of JSON at the end.
    #[arg(long, global = true)]
    pub json: bool,
}

impl ReportOptions {
    pub fn print(&self, figures: &Value) {
        if self.json {
            println!("{figures}");
        } else {
            println!("{figures:#}");
        }
    }
}

/// Turns the outcome of a bench, whether its checks held, into an exit code. Prints an error.
pub fn report_outcome(outcome: anyhow::Result<bool>) -> ExitCode {
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(e) => {
            eprintln!("error: {e:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the quantile at `part` (0 to 1), interpolated. Without values it is NaN, which is `null`
/// in a report.
pub fn quantile(values: &[f64], part: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let Some(last) = sorted.len().checked_sub(1) else {
        return f64::NAN;
    };
    let at = part * last as f64;
    let (low, high) = (at.floor() as usize, at.ceil() as usize);
    sorted[low] + (sorted[high] - sorted[low]) * at.fract()
}

pub fn median(values: &[f64]) -> f64 {
    quantile(values, 0.5)
}

/// Returns a rounded [`quantile`], as a report shows it.
pub fn percentile(values: impl IntoIterator<Item = f64>, percent: usize) -> f64 {
    round(quantile(&Vec::from_iter(values), percent as f64 / 100.0))
}

/// Rounds to four decimals.
pub fn round(figure: f64) -> f64 {
    (figure * 1e4).round() / 1e4
}
