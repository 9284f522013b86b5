//! With `--own-size`, programs count the CPUs and the memory of their sandbox.

use serde_json::Value;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{EXIT_INVALID, exit_code_of, stdout_of, verdict_of};
use tidepool_cluster_tests::{
    CommandOutput, Fleet, SharedHost, TestHost, build_rootfs, run_command,
};
use tidepool_proto::api::{ForkRequest, SandboxInfo};

const LOOK: &str = include_str!("look.py");
const PIN: &str = include_str!("pin.py");
const RUNTIMES: &str = include_str!("runtimes.py");
/// Each worker holds its memory until all have theirs.
const WORKER_FOR_EACH_CPU: &str = r#"
import multiprocessing, os
from concurrent.futures import ProcessPoolExecutor
barrier = multiprocessing.Barrier(os.cpu_count())
def test(_):
    held = b"x" * (80 << 20)
    barrier.wait()
list(ProcessPoolExecutor().map(test, range(os.cpu_count())))"#;

fn ask(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split_whitespace())
}

fn fork_with_cpus(host: &TestHost, parent: &str, name: &str, cpus: u32) -> SandboxInfo {
    let request = ForkRequest {
        name: name.into(),
        cpu_millis: Some(cpus * 1000),
        ..ForkRequest::default()
    };
    let forked = host.api().ask(calls::fork_sandbox(parent, &request));
    forked.unwrap().sandbox
}

fn count_host_cpus() -> u32 {
    run_command::<&str>("nproc", &[]).trim().parse().unwrap()
}

#[track_caller]
fn print(host: &TestHost, name: &str, script: &str) -> String {
    stdout_of(&host.exec(name, script))
}

fn quote_python(program: &str, arguments: &str) -> String {
    format!("python3 - {arguments} <<'END'\n{program}\nEND")
}

#[track_caller]
fn assert_size(host: &TestHost, name: &str, program: &str, cpus: u32, mib: u32) {
    let seen: Value = serde_json::from_str(&print(host, name, &quote_python(program, ""))).unwrap();
    for (kind, expected) in [("cpus", cpus), ("mib", mib)] {
        let reports = seen[kind].as_object().unwrap();
        let is_right = !reports.is_empty() && reports.values().all(|own| own == expected);
        assert!(is_right, "{name} has {expected} {kind}: {seen}");
    }
}

/// Takes a sandbox with fewer CPUs than the host and one with more through all changes. They swap
/// their counts in forks and in resizes.
fn check_changes(mut fleet: Fleet, source: &str, program: &str) {
    let many = count_host_cpus() + 1;
    let sizes = [("few", 1, many), ("many", many, 1)];
    let first = fleet.host(0);
    for (name, cpus, _) in sizes {
        let limits = format!("--own-size --cpus {}.5 --memory 600MiB", cpus - 1);
        let create = format!("sandbox create {name} {source} {limits} --require-processes");
        let created = ask(first, &format!("{create} --host host-0")).json();
        assert!(created["warnings"].is_null(), "{created}");
        first.exec(name, &quote_python(LOOK, "serve >/dev/null 2>&1"));
        assert_size(first, name, program, cpus, 600);
    }
    fleet.kill_machine(0);
    let host = fleet.host(1);
    for (name, cpus, other) in sizes {
        assert_size(host, name, program, cpus, 600);
        let fork = format!("{name}-fork");
        fork_with_cpus(host, name, &fork, other);
        assert_size(host, &fork, program, other, 600);
        let resize = format!("sandbox resize {name} --cpus {other} --memory 700MiB");
        ask(host, &resize).json();
        assert_size(host, name, program, other, 700);
        ask(host, &format!("restore --force {name}")).json();
        assert_size(host, name, program, other, 700);
    }
}

#[test]
fn plain_programs_count_the_size_after_a_failover_a_fork_and_a_resize() {
    check_changes(Fleet::new(3), "small", LOOK);
}

#[test]
#[ignore = "imports Node.js and Java: ops/test --long"]
fn runtimes_count_the_size_after_a_failover_a_fork_and_a_resize() {
    let (here, root) = (env!("CARGO_MANIFEST_DIR"), build_rootfs("clients"));
    let requirements = format!("{here}/tests/limits/own_size/requirements.txt");
    let venv = run_command(format!("{here}/../ops/venv"), &[requirements]);
    let find = ["-c", "import site; print(site.getsitepackages()[0])"];
    let packages = run_command(format!("{}/bin/python", venv.trim()), &find);
    let fleet = Fleet::new(3);
    let import = format!("image import clients {}", root.display());
    ask(fleet.host(0), &import).json();
    let mount = format!("--mount {}:/opt/python:ro", packages.trim());
    let variables = "--env PYTHONPATH=/opt/python --env PYTHONPYCACHEPREFIX=/tmp/bytecode";
    check_changes(fleet, &format!("clients {mount} {variables}"), RUNTIMES);
}

#[test]
fn worker_for_each_cpu_fits_the_memory_limit_only_with_the_option() {
    assert!(count_host_cpus() > 1, "this test needs two CPUs");
    let host = SharedHost::borrow();
    let run_task = |name: &str, option: &str| {
        let limits = "--cpus 1 --memory 128MiB";
        ask(
            &host,
            &format!("sandbox create {name} small {limits} {option}"),
        )
        .json();
        let result = host.try_exec(name, &quote_python(WORKER_FOR_EACH_CPU, ""));
        let shown = host.cli(["sandbox", "show", name]).json();
        (
            exit_code_of(&result) == Some(0),
            shown["oom_kills"].is_u64(),
        )
    };
    assert_eq!(run_task("plain", ""), (false, true));
    assert_eq!(run_task("sized", "--own-size"), (true, false));
}

#[test]
fn shown_cpus_stand_for_all_real_ones() {
    let (host, real) = (SharedHost::borrow(), count_host_cpus());
    ask(
        &host,
        "sandbox create a small --own-size --cpus 1 --user nobody",
    )
    .json();
    for cpus in [1, real, real + 1] {
        ask(&host, &format!("sandbox resize a --cpus {cpus}")).json();
        let checked = print(&host, "a", &quote_python(PIN, ""));
        assert_eq!(checked, format!("EINVAL {real}\n"));
    }
    let chosen = ask(&host, "exec a --env GOMAXPROCS=77 -- printenv GOMAXPROCS");
    assert_eq!(stdout_of(&chosen.json()), "77\n");
}

#[test]
fn use_is_refreshed_and_leaves_turns_clean() {
    let mut host = TestHost::new();
    ask(
        &host,
        "sandbox create a small --own-size --cpus 3 --memory 256MiB",
    )
    .json();
    let read_used = "free -m | awk '/Mem:/ { print $3 }'";
    // The second process stays, and holds the refreshed files.
    let grow = format!(
        "python3 -c 'import os, time\nheld = b\"x\" * (40 << 20)\nif not os.fork(): time.sleep(9999)' \
             3</proc/stat 4</proc/meminfo >/dev/null 2>&1
         until [ $({read_used}) -ge 40 ] && ! grep -q '^cpu  0 ' /proc/stat; do sleep 0.1; done"
    );
    let grown = host.cli(["exec", "--timeout", "60s", "a", "--", "sh", "-c", &grow]);
    assert_eq!(exit_code_of(&grown.json()), Some(0), "{grown:?}");
    // On a busy machine, a process may be slow to sleep again after its dump.
    let is_clean = |_| verdict_of(&host.exec("a", "true")) == "clean";
    assert!((0..10).any(is_clean));
    for cpus in [3, 1] {
        ask(&host, &format!("sandbox resize a --cpus {cpus}")).json();
        for _ in 0..3 {
            let result = host.exec("a", read_used);
            assert_eq!(verdict_of(&result), "clean", "{result}");
            let used: u32 = stdout_of(&result).trim().parse().unwrap();
            assert!((40..100).contains(&used), "{used} MiB");
        }
    }
    host.kill();
    host.start();
    ask(&host, "sandbox resize a --cpus 4").json();
    host.exec(
        "a",
        "pkill python3; while pgrep python3; do sleep 0.1; done",
    );
    let script = format!("nproc; test $({read_used}) -lt 40");
    assert_eq!(print(&host, "a", &script), "4\n");
}

#[test]
fn sandbox_without_the_option_has_none_of_its_parts() {
    let host = SharedHost::borrow();
    let count_parts =
        "grep -cE ' /(proc/(stat|meminfo|cpuinfo)|sys/devices/system/cpu) ' /proc/mounts
        grep -c sched_getaffinity /etc/tidepool/x86_64/*.so; env | grep -c GOMAXPROCS; nproc";
    let plain = ask(&host, "sandbox create plain small --cpus 1").json();
    assert!(plain["own_size"].is_null() && plain["needs"].is_null());
    let expected = format!("0\n0\n0\n{}\n", count_host_cpus());
    assert_eq!(print(&host, "plain", count_parts), expected);
    let sized = ask(&host, "sandbox create sized small --cpus 1 --own-size").json();
    assert!(sized["own_size"] == true && sized["needs"].is_null());
    host.exec("sized", "sleep 9999 >/dev/null 2>&1 &");
    host.kill_and_restore("sized");
    assert_eq!(print(&host, "sized", count_parts), "4\n1\n1\n1\n");
    // Each of these removes a stage that is being refreshed, and takes the name of the one before.
    for _ in 0..4 {
        ask(&host, "restore --force sized").json();
    }
    let id = sized["id"].as_str().unwrap();
    assert!(!host.upper_dir(id).join("proc/stat").exists());
    let library = host
        .upper_dir(id)
        .join("etc/tidepool/x86_64/device.before-libasan.so");
    let needed = run_command("nm", &["-D", "--undefined-only", library.to_str().unwrap()]);
    let is_harmless = |line: &str| line.trim().starts_with("w ") && !line.contains('@');
    assert!(needed.lines().all(is_harmless), "{needed}");
}

#[track_caller]
fn assert_warning(sandbox: &Value, text: &str) {
    let warnings = sandbox["warnings"].as_array();
    let is_named = |own: &Value| own.as_str().unwrap().contains(text);
    assert!(
        warnings.is_some_and(|all| all.iter().any(is_named)),
        "{sandbox}"
    );
}

#[test]
fn user_is_told_where_the_option_cannot_work() {
    let host = SharedHost::borrow();
    let create = |options: &str| {
        ask(
            &host,
            &format!("sandbox create a small --own-size {options}"),
        )
    };
    create("").assert_refused(EXIT_INVALID, "add --cpus");
    create("--cpus 1025").assert_refused(EXIT_INVALID, "at most 1024 CPUs");
    assert_warning(&create("--cpus 3 --nested-namespaces").json(), "/proc in a");
    ask(&host, "sandbox resize a --cpus 1025").assert_refused(EXIT_INVALID, "at most 1024 CPUs");
    let nested = "unshare --user --map-root-user --pid --fork --mount-proc nproc";
    assert_eq!(print(&host, "a", nested), "3\n");

    let warn_after = |script: &str| {
        host.exec("a", script);
        ask(&host, "restore --force a").json()["sandbox"].clone()
    };
    let with_both = warn_after("touch /lib/ld-musl-x86_64.so.1");
    assert!(!with_both["warnings"].to_string().contains("musl"));
    assert_warning(
        &warn_after("rm /etc/ld.so.preload"),
        "lacks Tidepool's library",
    );
    assert_warning(
        &warn_after("rm /bin/sh; echo /lib/ld-musl-x86_64.so.1 >/bin/sh"),
        "uses musl",
    );
}

#[test]
fn team_or_host_makes_the_option_the_default() {
    let mut host = TestHost::new();
    host.create("template");
    ask(&host, "team create lab --image * --own-size").json();
    ask(&host, "team set lab --sandboxes 9").json();
    ask(&host, "sandbox create a small --cpus 3 --team lab").json();
    let counted = ask(&host, "exec a --team lab -- nproc").json();
    assert_eq!(stdout_of(&counted), "3\n");
    assert!(host.create("outside")["own_size"].is_null());
    host.stop();
    host.add_flag("--own-size");
    host.start();

    let unlimited = ask(&host, "sandbox create b small --memory 64MiB").json();
    assert_warning(&unlimited, "no limit of CPUs");
    let look = "nproc; free -m | awk '/Mem:/ { print $2 }'";
    let expected = format!("{}\n64\n", count_host_cpus());
    assert_eq!(print(&host, "b", look), expected);
    let limited = fork_with_cpus(&host, "b", "limited", 5);
    assert!(limited.warnings.is_empty(), "{limited:?}");
    assert_eq!(print(&host, "limited", look), "5\n64\n");

    ask(&host, "fork template old").json();
    let old = ask(&host, "sandbox show old").json();
    assert_warning(&old, "template without that option");
    ask(&host, "sandbox create off small --own-size=false").json();
    let off = &ask(&host, "fork off off-fork").json()["sandbox"];
    assert!(
        off["own_size"].is_null() && off["warnings"].is_null(),
        "{off}"
    );
}
