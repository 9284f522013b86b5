//! The capture policy: the verdict of each effect, and that knowing less never captures less.

use tidepool_proto::turn::Verdict;
use tidepool_scheduler_core::capture_policy::{
    CapturePlan, FileChanges, LiveState, PreviousCheckpoint, ProcessChanges, ProcessDemand,
    ProcessPlan, Tristate, TurnEffects, decide, verdict_after_capture,
};

/// Effects of a turn that changed nothing, with `alive` processes in the last checkpoint.
fn no_effects(alive: u64) -> TurnEffects {
    TurnEffects {
        files: FileChanges::None,
        processes: ProcessChanges {
            alive: Some(alive),
            ran: Some(0),
            born: Some(0),
            exited: Some(0),
            lost: false,
        },
        open_dirty: Tristate::No,
        tmpfs: Tristate::No,
        held: Tristate::No,
        previous: match alive {
            0 => PreviousCheckpoint::FilesOnly,
            n => PreviousCheckpoint::WithProcesses(n as u32),
        },
        forced: None,
    }
}

fn assert_plan(what: &str, seen: TurnEffects, verdict: Verdict, part: ProcessPlan, walk: bool) {
    let d = decide(&seen);
    assert_eq!(
        (d.verdict, d.processes, d.full_walk),
        (verdict, part, walk),
        "{what}: {:?}",
        d.reasons
    );
}

#[test]
fn each_effect_gives_its_verdict() {
    use ProcessPlan::{Drop, Dump, Keep};
    use Verdict::{Clean, Files, Full, Processes};
    type Change = fn(&mut TurnEffects);
    let inodes: Change = |o| o.files = FileChanges::Inodes(3);
    // Each row: name, living processes, change; then the expected verdict, plan and full walk.
    let rows: &[(&str, u64, Change, Verdict, ProcessPlan, bool)] = &[
        ("nothing, only the init", 0, |_| {}, Clean, Keep, false),
        ("nothing, an idle server", 2, |_| {}, Clean, Keep, false),
        (
            "no inode",
            0,
            |o| o.files = FileChanges::Inodes(0),
            Clean,
            Keep,
            false,
        ),
        ("files, only the init", 0, inodes, Files, Keep, false),
        (
            "files, an idle server that has none of them",
            2,
            inodes,
            Files,
            Keep,
            false,
        ),
        (
            "overflow",
            0,
            |o| o.files = FileChanges::Unknown("overflow".into()),
            Files,
            Keep,
            true,
        ),
        (
            "a server ran",
            2,
            |o| o.processes.ran = Some(1),
            Processes,
            Dump,
            false,
        ),
        (
            "a process was born and stayed",
            2,
            |o| o.processes.born = Some(1),
            Processes,
            Dump,
            false,
        ),
        (
            "one of two ended",
            1,
            |o| o.processes.exited = Some(1),
            Processes,
            Dump,
            false,
        ),
        (
            "a server wrote",
            1,
            |o| {
                o.files = FileChanges::Inodes(1);
                o.processes.ran = Some(1);
            },
            Full,
            Dump,
            false,
        ),
        (
            "a file that an idle server holds changed",
            1,
            |o| {
                o.files = FileChanges::Inodes(1);
                o.open_dirty = Tristate::Yes;
            },
            Full,
            Dump,
            false,
        ),
        (
            "it is unknown whether a server holds what changed",
            1,
            |o| {
                o.files = FileChanges::Inodes(1);
                o.open_dirty = Tristate::Unknown;
            },
            Full,
            Dump,
            false,
        ),
        (
            "a held file matters only if it changed",
            1,
            |o| o.open_dirty = Tristate::Unknown,
            Clean,
            Keep,
            false,
        ),
        (
            "shared memory changed",
            1,
            |o| o.tmpfs = Tristate::Yes,
            Processes,
            Dump,
            false,
        ),
        (
            "shared memory unknown",
            1,
            |o| o.tmpfs = Tristate::Unknown,
            Processes,
            Dump,
            false,
        ),
        (
            "somebody wrote into a pipe that an idle process holds",
            1,
            |o| o.held = Tristate::Yes,
            Processes,
            Dump,
            false,
        ),
        (
            "what processes hold is unknown",
            1,
            |o| o.held = Tristate::Unknown,
            Processes,
            Dump,
            false,
        ),
        (
            "events were lost, processes live",
            1,
            |o| o.processes.lost = true,
            Processes,
            Dump,
            false,
        ),
        (
            "events were lost, none lives",
            0,
            |o| o.processes.lost = true,
            Clean,
            Keep,
            false,
        ),
        (
            "it is unknown what lives",
            1,
            |o| o.processes.alive = None,
            Processes,
            Dump,
            false,
        ),
        (
            "it is unknown what ran",
            1,
            |o| o.processes.ran = None,
            Processes,
            Dump,
            false,
        ),
        (
            "it is unknown what was born",
            1,
            |o| o.processes.born = None,
            Processes,
            Dump,
            false,
        ),
        (
            "it is unknown what ended",
            1,
            |o| o.processes.exited = None,
            Processes,
            Dump,
            false,
        ),
        (
            "all have ended",
            0,
            |o| {
                o.previous = PreviousCheckpoint::WithProcesses(2);
                o.processes.exited = Some(2);
            },
            Processes,
            Drop,
            false,
        ),
        (
            "all have ended, and files changed",
            0,
            |o| {
                o.previous = PreviousCheckpoint::WithProcesses(2);
                o.files = FileChanges::Inodes(1);
            },
            Full,
            Drop,
            false,
        ),
        (
            "a command left a server behind",
            1,
            |o| {
                o.previous = PreviousCheckpoint::FilesOnly;
                o.processes.born = Some(1);
            },
            Processes,
            Dump,
            false,
        ),
        (
            "a server the last checkpoint lacks",
            1,
            |o| o.previous = PreviousCheckpoint::FilesOnly,
            Processes,
            Dump,
            false,
        ),
        (
            "the first checkpoint",
            0,
            |o| o.previous = PreviousCheckpoint::None,
            Files,
            Keep,
            true,
        ),
        (
            "the first, with a server",
            1,
            |o| o.previous = PreviousCheckpoint::None,
            Full,
            Dump,
            true,
        ),
        (
            "asked for by hand",
            0,
            |o| o.forced = Some("by hand".into()),
            Files,
            Keep,
            false,
        ),
        (
            "asked for by hand, with a server",
            1,
            |o| o.forced = Some("by hand".into()),
            Full,
            Dump,
            false,
        ),
    ];
    for (what, alive, change, verdict, part, walk) in rows {
        let mut seen = no_effects(*alive);
        change(&mut seen);
        assert_plan(what, seen, *verdict, *part, *walk);
    }
    let unknown = decide(&TurnEffects::default());
    assert_eq!((unknown.verdict, unknown.full_walk), (Verdict::Full, true));
    assert!(!unknown.reasons.is_empty());
}

#[test]
fn unchanged_tree_removes_files_from_verdict() {
    let plan = |verdict, processes| CapturePlan {
        verdict,
        processes,
        full_walk: false,
        reasons: Vec::new(),
    };
    for (verdict, part, changed, after) in [
        (Verdict::Files, ProcessPlan::Keep, false, Verdict::Clean),
        (Verdict::Files, ProcessPlan::Keep, true, Verdict::Files),
        (Verdict::Full, ProcessPlan::Dump, false, Verdict::Processes),
        (Verdict::Full, ProcessPlan::Drop, true, Verdict::Full),
        (Verdict::Clean, ProcessPlan::Keep, true, Verdict::Clean),
    ] {
        assert_eq!(verdict_after_capture(&plan(verdict, part), changed), after);
    }
}

/// Every combination of effects, with one representative for each number.
fn all_effects() -> Vec<TurnEffects> {
    let mut out = Vec::new();
    let files = [
        FileChanges::None,
        FileChanges::Inodes(1),
        FileChanges::Unknown("x".into()),
    ];
    let counts = [Some(0), Some(1), None];
    let tristates = [Tristate::No, Tristate::Yes, Tristate::Unknown];
    let previous = [
        PreviousCheckpoint::FilesOnly,
        PreviousCheckpoint::WithProcesses(1),
        PreviousCheckpoint::None,
    ];
    for files in &files {
        for alive in counts {
            for ran in counts {
                for born in counts {
                    for exited in counts {
                        for (open_dirty, tmpfs) in tristates
                            .iter()
                            .flat_map(|a| tristates.iter().map(move |b| (*a, *b)))
                        {
                            for previous in previous {
                                for (lost, held, forced) in [
                                    (false, Tristate::No, None),
                                    (true, Tristate::No, None),
                                    (false, Tristate::Yes, None),
                                    (false, Tristate::No, Some("x".to_owned())),
                                ] {
                                    out.push(TurnEffects {
                                        files: files.clone(),
                                        processes: ProcessChanges {
                                            alive,
                                            ran,
                                            born,
                                            exited,
                                            lost,
                                        },
                                        open_dirty,
                                        tmpfs,
                                        held,
                                        previous,
                                        forced,
                                    });
                                }
                            }
                        }
                    }
                }
            }
        }
    }
    out
}

#[test]
fn worse_observation_never_captures_less() {
    let covers = |more: &CapturePlan, less: &CapturePlan| {
        (more.verdict.files() || !less.verdict.files())
            && (more.full_walk || !less.full_walk)
            && match (less.processes, more.processes) {
                (ProcessPlan::Dump, more) => more == ProcessPlan::Dump,
                // An image is dropped only if no process is known to live; a dump in doubt captures
                // more.
                (ProcessPlan::Drop, more) => more != ProcessPlan::Keep,
                (ProcessPlan::Keep, _) => true,
            }
    };
    type Worse = fn(&mut TurnEffects);
    let worse: &[(&str, Worse)] = &[
        ("files", |o| {
            o.files = match o.files {
                FileChanges::None => FileChanges::Inodes(1),
                _ => FileChanges::Unknown("x".into()),
            }
        }),
        ("alive", |o| o.processes.alive = None),
        ("ran", |o| o.processes.ran = None),
        ("born", |o| o.processes.born = None),
        ("exited", |o| o.processes.exited = None),
        ("lost", |o| o.processes.lost = true),
        ("open", |o| o.open_dirty = Tristate::Unknown),
        ("tmpfs", |o| o.tmpfs = Tristate::Unknown),
        ("held", |o| o.held = Tristate::Unknown),
        ("forced", |o| o.forced = Some("x".into())),
        ("previous", |o| o.previous = PreviousCheckpoint::None),
    ];
    for seen in all_effects() {
        let before = decide(&seen);
        for (what, change) in worse {
            let mut less_known = seen.clone();
            change(&mut less_known);
            // Without an earlier checkpoint there is no process image to drop.
            if *what == "previous" && before.processes == ProcessPlan::Drop {
                continue;
            }
            let after = decide(&less_known);
            assert!(
                covers(&after, &before),
                "{what}: {seen:?}\n{before:?}\n{after:?}"
            );
        }
    }
}

#[test]
fn demand_drops_processes_and_names_each_loss() {
    use ProcessDemand::{Dropped, IfPossible, Required, Unneeded};
    // Each row: demand, processes, kernel state; then whether the image goes, and the loss.
    for (demand, has_processes, has_kernel_state, drops, loss) in [
        (Required, true, true, false, None),
        (IfPossible, true, false, false, None),
        (Unneeded, true, false, true, None),
        (Unneeded, true, true, false, None),
        (Dropped("why"), true, false, true, Some("why")),
        (Dropped("why"), false, true, true, Some("why")),
        (Dropped("why"), false, false, true, None),
    ] {
        let live = LiveState {
            has_processes,
            has_kernel_state,
        };
        let before = decide(&TurnEffects::default());
        let mut plan = before.clone();
        assert_eq!(
            plan.apply_demand(demand, live),
            drops,
            "{demand:?} {live:?}"
        );
        assert_eq!(demand.explain_loss(live), loss, "{demand:?} {live:?}");
        if drops {
            assert_eq!(plan.processes, ProcessPlan::Drop);
            assert!(plan.verdict.files(), "the files are still captured");
        } else {
            assert_eq!(plan, before);
        }
    }
}
