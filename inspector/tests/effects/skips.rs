//! Repeats checks during which the kernel has skipped a hook. See `docs/kernels.md`.
//!
//! The inspector then rightly reports that everything may have changed, which shows nothing about
//! its probes. So each check has to pass once on the probes' own evidence.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use tidepool_inspector::{Effects, FileEffects, InspectorOptions};

use crate::cases::Case;
use crate::sandbox::Watched;

const ATTEMPTS: usize = 10;

/// Whether the latest reading has reported a skip. A check ends at its first wrong reading.
static HAS_SKIPPED: AtomicBool = AtomicBool::new(false);

pub(crate) fn note_reading(effects: &Effects) {
    let has_skipped = matches!(
        &effects.files,
        FileEffects::Everything { reason } if reason == "the kernel skipped a hook"
    );
    HAS_SKIPPED.store(has_skipped, Ordering::Relaxed);
}

/// Returns the result of a check, unless a skip has made the check fail: that is the outer error.
fn attempt_check(check: impl FnOnce() -> Result<()>) -> Result<Result<()>> {
    let result = check();
    if HAS_SKIPPED.swap(false, Ordering::Relaxed) {
        result.map(Ok)
    } else {
        Ok(result)
    }
}

/// Runs a check until it passes, or fails without a skip.
pub(crate) fn repeat_after_skips(check: impl Fn() -> Result<()>) -> Result<()> {
    for _ in 1..ATTEMPTS {
        match attempt_check(&check) {
            Ok(result) => return result,
            Err(e) => println!("again, after a skipped hook: {e:#}"),
        }
    }
    attempt_check(check)?
}

/// Checks all cases in one sandbox, and those that a skip has failed again in a new sandbox.
pub(crate) fn check_each_case(
    options: &InspectorOptions,
    mut cases: Vec<&Case>,
    check: impl Fn(&mut Watched, &Case) -> Result<()>,
) -> Result<()> {
    let mut failures = Vec::new();
    for _ in 0..ATTEMPTS {
        if cases.is_empty() {
            break;
        }
        println!("{} operations", cases.len());
        let mut watched = Watched::start(options)?;
        cases.retain(|case| {
            let outcome = attempt_check(|| check(&mut watched, case));
            if let Ok(Err(e)) = &outcome {
                failures.push(format!("{}: {e:?}", case.name));
            }
            outcome.is_err()
        });
    }
    let unproven = cases.iter().map(|case| case.name);
    failures.extend(unproven.map(|name| format!("{name}: each attempt has met a skipped hook")));
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
