//! Times of the well-behaved neighbour's turns. `run.rs` compares them between phases in which the
//! hostile sandboxes are paused ("quiet") and phases in which they attack ("raging").

use std::fmt;
use std::time::Duration;

use serde_json::{Value, json};

/// A comparison needs this many quiet turns of one kind, and as many raging turns.
const MIN_TURNS: usize = 100;

/// The times of one kind of turn.
#[derive(Debug, Default)]
pub(crate) struct Samples(Vec<Duration>);

impl Samples {
    pub(crate) fn push(&mut self, time: Duration) {
        self.0.push(time);
    }

    fn summarize(&self) -> Summary {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let at = |percent: usize| {
            let index = sorted.len() * percent / 100;
            sorted
                .get(index)
                .map_or(0.0, |time| time.as_secs_f64() * 1000.0)
        };
        Summary {
            turns: sorted.len(),
            median_ms: at(50),
            p95_ms: at(95),
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Summary {
    turns: usize,
    median_ms: f64,
    p95_ms: f64,
}

impl Summary {
    fn to_json(self) -> Value {
        json!({"turns": self.turns, "median_ms": self.median_ms, "p95_ms": self.p95_ms})
    }
}

/// One kind of turn, while the hostile sandboxes are paused and while they rage.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Comparison {
    kind: &'static str,
    quiet: Summary,
    raging: Summary,
}

impl Comparison {
    pub(crate) fn new(kind: &'static str, quiet: &Samples, raging: &Samples) -> Self {
        Self {
            kind,
            quiet: quiet.summarize(),
            raging: raging.summarize(),
        }
    }

    /// Returns the raging median divided by the quiet one.
    pub(crate) fn median_ratio(&self) -> f64 {
        self.raging.median_ms / self.quiet.median_ms
    }

    fn p95_ratio(&self) -> f64 {
        self.raging.p95_ms / self.quiet.p95_ms
    }

    /// Returns whether the median or the 95th percentile grew to more than `limit` times its quiet
    /// value. Returns false if either phase has fewer than `MIN_TURNS` turns.
    pub(crate) fn exceeds(&self, limit: f64) -> bool {
        self.quiet.turns.min(self.raging.turns) >= MIN_TURNS
            && self.median_ratio().max(self.p95_ratio()) > limit
    }

    pub(crate) fn to_json(self) -> Value {
        json!({
            "turn": self.kind,
            "quiet": self.quiet.to_json(),
            "raging": self.raging.to_json(),
            "median_ratio": self.median_ratio(),
            "p95_ratio": self.p95_ratio(),
        })
    }
}

impl fmt::Display for Comparison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (quiet, raging) = (self.quiet, self.raging);
        write!(
            f,
            "{:8} turns: median {:.0} ms quiet, {:.0} ms raging, ratio {:.2}; \
             p95 {:.0} ms, {:.0} ms, ratio {:.2}; {} and {} turns",
            self.kind,
            quiet.median_ms,
            raging.median_ms,
            self.median_ratio(),
            quiet.p95_ms,
            raging.p95_ms,
            self.p95_ratio(),
            quiet.turns,
            raging.turns,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(count: u64, slowest_ms: u64) -> Samples {
        let times = (0..count).map(|n| Duration::from_millis(slowest_ms * (n + 1) / count));
        Samples(times.collect())
    }

    #[test]
    fn comparison_judges_medians_and_slow_turns_once_there_are_enough() {
        let compare = |quiet, raging| Comparison::new("any", &quiet, &raging).exceeds(2.0);
        assert!(compare(samples(200, 100), samples(200, 250)));
        assert!(!compare(samples(200, 100), samples(200, 150)));
        assert!(!compare(samples(99, 100), samples(200, 250)));
        let mut few_slow = samples(200, 100);
        few_slow.0[180..].fill(Duration::from_secs(1));
        assert!(compare(samples(200, 100), few_slow));
    }
}
