//! CPython's own tests end as under plain runc, with a checkpoint every second.
//!
//! `TIDEPOOL_CPYTHON_SUITES=os,mmap` selects suites.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::{CommandOutput, PlainContainer, TestHost};

use super::plain_results::start_suites_host;

const SUITES: &str = "io,os,select,socket,signal,subprocess,threading,time,mmap,asyncio";
const RUNNER: &str = include_str!("cpython.py");
/// The tests that differ for another reason than checkpoints: a part of their names, their outcome
/// in a sandbox, and that reason.
const EXPLAINED: &[(&str, &str, &str)] = &[(
    "test_preexec_fork_failure",
    "passed",
    "RLIMIT_NPROC binds the root of a user namespace, but not that of the host",
)];

/// The outcome and the message of each test, by its name.
type Outcomes = BTreeMap<String, (String, String)>;

fn run_plain(container: &PlainContainer, suite: &str) -> Outcomes {
    let output = container
        .command(&["python3", "-c", RUNNER, suite])
        .output();
    serde_json::from_value(CommandOutput::from(output.unwrap()).json()).unwrap()
}

fn run_with_checkpoints(host: &TestHost, suite: &str) -> Outcomes {
    host.cli([
        "sandbox",
        "create",
        suite,
        "--image",
        "suites",
        "--require-processes",
    ])
    .json();
    let (mut taken, mut refusals) = (0, BTreeSet::new());
    let done = std::thread::scope(|scope| {
        let run = scope.spawn(|| host.cli(["exec", suite, "--", "python3", "-c", RUNNER, suite]));
        while !run.is_finished() {
            std::thread::sleep(Duration::from_secs(1));
            match host.cli(["checkpoint", "create", suite]) {
                CommandOutput { code: 0, .. } => taken += 1,
                refused => refusals.extend([refused.stdout + &refused.stderr]),
            }
        }
        run.join().unwrap().json()
    });
    println!("{suite}: {taken} checkpoints; refused: {refusals:#?}");
    assert!(taken > 0);
    host.cli(["sandbox", "rm", "--forget", suite]).json();
    serde_json::from_str(&stdout_of(&done)).unwrap()
}

/// Prints all differences, and returns the tests whose difference has no explanation.
fn compare(plain: &Outcomes, sandbox: &Outcomes) -> Vec<String> {
    let (missing, mut unexplained) = (("missing".to_owned(), String::new()), Vec::new());
    for name in BTreeSet::from_iter(plain.keys().chain(sandbox.keys())) {
        let [expected, seen] = [plain, sandbox].map(|all| all.get(name).unwrap_or(&missing));
        if expected.0 == seen.0 {
            continue;
        }
        println!("{name}: plain runc: {}; sandbox: {}", expected.0, seen.0);
        match (EXPLAINED.iter())
            .find(|(part, outcome, _)| name.contains(part) && seen.0 == *outcome)
        {
            Some((.., reason)) => println!("    {reason}"),
            None => {
                println!("{}\n{}", expected.1, seen.1);
                unexplained.push(name.clone());
            }
        }
    }
    unexplained
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn suites_end_as_under_plain_runc() {
    let suites = std::env::var("TIDEPOOL_CPYTHON_SUITES").unwrap_or_else(|_| SUITES.into());
    let (host, root) = start_suites_host();
    let mut unexplained = Vec::new();
    for suite in suites.split(',') {
        let plain = run_plain(&PlainContainer::start(&root), suite);
        let passed = plain
            .values()
            .filter(|(outcome, _)| outcome == "passed")
            .count();
        println!(
            "{suite}: {passed} of {} pass under plain runc",
            plain.len() - 1
        );
        assert!(passed > 0, "{plain:?}");
        unexplained.extend(compare(&plain, &run_with_checkpoints(&host, suite)));
    }
    assert!(unexplained.is_empty(), "{unexplained:#?}");
}
