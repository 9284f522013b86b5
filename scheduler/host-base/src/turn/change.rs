//! Decides whether a capture needs a new checkpoint, and with which verdict. `record.rs` asks.

use tidepool_fs::IgnorableChanges;
use tidepool_proto::TreeId;
use tidepool_proto::manifest::ProcessImage;
use tidepool_proto::turn::Verdict;

/// The parts of a sandbox's state that a checkpoint holds.
#[derive(Clone, Copy)]
pub(super) struct StoredState<'a> {
    pub(super) upper: TreeId,
    pub(super) upper_bytes: u64,
    pub(super) processes: Option<&'a ProcessImage>,
    /// Processes lived, and the state has no image of them.
    pub(super) lacks_processes: bool,
}

/// How the captured state differs from the previous checkpoint.
pub(crate) struct StateChange {
    pub(crate) verdict: Verdict,
    pub(super) upper: TreeId,
    pub(super) upper_bytes: u64,
    pub(super) needs_checkpoint: bool,
    /// Set if only ignorable files changed. The previous checkpoint stays then.
    pub(crate) ignorable: Option<IgnorableChanges>,
}

/// Compares two states. With `has_new_notes`, a write to the outside or a new mask needs a
/// checkpoint, even if nothing changed inside.
pub(super) fn compare_states(
    previous: Option<StoredState<'_>>,
    now: StoredState<'_>,
    ignorable: Option<&IgnorableChanges>,
    has_new_notes: bool,
) -> StateChange {
    let files_changed = previous.is_none_or(|before| before.upper != now.upper);
    let processes_changed = previous.is_none_or(|before| {
        before.processes != now.processes || before.lacks_processes != now.lacks_processes
    });
    let change = StateChange {
        verdict: Verdict::of(files_changed, processes_changed),
        upper: now.upper,
        upper_bytes: now.upper_bytes,
        needs_checkpoint: files_changed || processes_changed || has_new_notes,
        ignorable: None,
    };
    match (change.verdict, previous, ignorable) {
        (Verdict::Files, Some(before), Some(ignorable)) if !has_new_notes => StateChange {
            verdict: Verdict::Clean,
            upper: before.upper,
            needs_checkpoint: false,
            ignorable: Some(ignorable.clone()),
            ..change
        },
        _ => change,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: StoredState<'static> = StoredState {
        upper: TreeId([1; 32]),
        upper_bytes: 1,
        processes: None,
        lacks_processes: false,
    };
    const WRITTEN: StoredState<'static> = StoredState {
        upper: TreeId([2; 32]),
        ..OLD
    };

    fn summarize(change: StateChange) -> (Verdict, TreeId, bool) {
        (change.verdict, change.upper, change.needs_checkpoint)
    }

    #[test]
    fn verdict_names_the_parts_that_differ() {
        let image = ProcessImage {
            tree: TreeId([3; 32]),
            bytes: 1,
            count: 1,
            compat: Default::default(),
        };
        let dumped = StoredState {
            processes: Some(&image),
            ..OLD
        };
        let lacking = StoredState {
            lacks_processes: true,
            ..OLD
        };
        for (previous, now, verdict) in [
            (None, OLD, Verdict::Full),
            (Some(OLD), OLD, Verdict::Clean),
            (Some(dumped), dumped, Verdict::Clean),
            (Some(OLD), WRITTEN, Verdict::Files),
            (Some(OLD), dumped, Verdict::Processes),
            (Some(OLD), lacking, Verdict::Processes),
            (Some(lacking), OLD, Verdict::Processes),
            (Some(dumped), WRITTEN, Verdict::Full),
        ] {
            let change = summarize(compare_states(previous, now, None, false));
            assert_eq!(change, (verdict, now.upper, verdict != Verdict::Clean));
        }
    }

    #[test]
    fn ignorable_files_are_left_out_only_if_nothing_else_needs_a_checkpoint() {
        let ignorable = IgnorableChanges::default();
        let compare = |now, mark| summarize(compare_states(Some(OLD), now, Some(&ignorable), mark));
        assert_eq!(compare(WRITTEN, false), (Verdict::Clean, OLD.upper, false));
        assert_eq!(
            compare(WRITTEN, true),
            (Verdict::Files, WRITTEN.upper, true)
        );
        let lacking = StoredState {
            lacks_processes: true,
            ..WRITTEN
        };
        assert_eq!(
            compare(lacking, false),
            (Verdict::Full, WRITTEN.upper, true)
        );
    }

    #[test]
    fn write_to_the_outside_gets_a_checkpoint_of_an_unchanged_state() {
        let change = summarize(compare_states(Some(OLD), OLD, None, true));
        assert_eq!(change, (Verdict::Clean, OLD.upper, true));
    }
}
