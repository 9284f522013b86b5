//! A tiny run of each bench, with the tests' build. It must yield its figures, whatever they are.

use std::process::{Command, Stdio};

use serde_json::Value;
use tidepool_cluster_tests::figures::{median, percentile, quantile};
use tidepool_cluster_tests::{is_long_run, program, rootfs};

/// Runs a bench that must succeed and report positive `figures`. Returns its report.
fn run_command(mut bench: Command, options: &str, figures: &str) -> Value {
    bench.args(options.split(' ')).arg("--json");
    let output = bench.stderr(Stdio::inherit()).output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}");
    let report: Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
    for name in figures.split(' ') {
        assert!(report[name].as_f64() > Some(0.0), "{name}: {report:#}");
    }
    report
}

fn run_bench(name: &str, options: &str, figures: &str) -> Value {
    let bench = Command::new(program(&format!("tidepool-{name}-bench")));
    run_command(bench, options, figures)
}

#[test]
fn quantile_between_two_values_is_interpolated_and_that_of_none_is_null() {
    let values = [4.0, 1.0, 3.0, 2.0];
    assert_eq!((median(&values), quantile(&values, 1.0)), (2.5, 4.0));
    assert_eq!(percentile([1.0 / 3.0], 99), 0.3333);
    assert_eq!(Value::from(percentile([], 50)), Value::Null);
}

#[test]
fn api_bench_times_commands_creations_and_transfers() {
    let figures = "exec_ratio_vs_runc create_ms_p50 upload_mb_s download_mb_s";
    run_bench("api", "--execs=2 --file-mb=1", figures);
}

fn build_checkpoint_bench() -> Command {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["checkpoint", "--binaries"]);
    bench.arg(program("tidepool-host").with_file_name(""));
    bench
}

#[test]
fn checkpoint_bench_compares_two_workspaces() {
    let mut bench = build_checkpoint_bench();
    let mut figures = "workspace_rollback_ratio workspace_fork_ratio workspace_restore_ratio \
        workspace_cold_restore_ratio workspace_row_ratio workspace_daemon_memory_large_bytes"
        .to_owned();
    if is_long_run() {
        figures += " workspace_work_ratio workspace_learned_work_ratio";
    } else {
        bench.arg("--workspace-root").arg(rootfs());
    }
    run_command(
        bench,
        "--parts=workspace --rounds=1 --scale=0.001",
        &figures,
    );
}

#[test]
#[ignore = "takes a minute: ops/test --long"]
fn checkpoint_bench_counts_round_trips() {
    let figures = "restore_delayed_ms first_command_delayed_ms files_turn_delayed_ms";
    let report = run_command(
        build_checkpoint_bench(),
        "--parts=delay --rounds=1",
        figures,
    );
    for operation in ["restore", "first_command", "files_turn"] {
        assert!(report[format!("{operation}_round_trips")].is_number());
    }
}

#[test]
fn checkpoint_bench_times_dumps_and_restores() {
    let bench = build_checkpoint_bench();
    let parts = if is_long_run() {
        "small,1gib,durable,fork,forks,ready,create,image,upload,group"
    } else {
        "1gib,upload"
    };
    let options = format!("--scale=0.01 --rounds=1 --parts={parts}");
    run_command(
        bench,
        &options,
        "frozen_ratio_1gib restore_ratio_1gib read_all_ratio_1gib upload_ratio",
    );
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn crab_bench_recovers_every_task_and_keeps_the_modes_of_turns() {
    let build = |name| {
        let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
        bench.args([name, "--quick", "--binaries"]);
        bench.arg(program("tidepool-host").with_file_name(""));
        bench
    };
    let report = run_command(
        build("crab"),
        "--densities=2",
        "crash_time_ratio sent_ratio",
    );
    assert_eq!(report["correct_share"], 1.0);
    let figures = "answers exposed_ms_p99 sent_ratio_no_dedup correct";
    run_command(build("turns"), "density --active=2 --idle=1", figures);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn egress_bench_doubles_a_write_only_without_the_ledger() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["egress", "--binaries"]);
    bench.arg(program("tidepool-host").with_file_name(""));
    let figures = "doubled_without_ledger download_ratio install_ratio";
    let report = run_command(bench, "--kills=7 --tasks=4 --rounds=1 --mib=8", figures);
    assert_eq!(report["doubled_writes"], 0);
    assert_eq!(report["swallowed_writes"], 0);
}

#[test]
fn failover_bench_recovers_from_a_kill() {
    let report = run_bench("failover", "--kills=1 --memory=1 --seed=1", "recovered");
    assert_eq!(report["digest_equal"], true);
}

#[test]
fn fleet_bench_starts_sandboxes_and_loses_a_host() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["fleet", "--binaries"]);
    bench.arg(program("tidepool-host").with_file_name(""));
    // The episodes' time limits rest on the masks for delays, which `ops/test` turns off.
    bench.env_remove("TIDEPOOL_MASK_LOST_TIME");
    bench.env_remove("TIDEPOOL_MASK_CPU_WAIT");
    let mut options = "--sandboxes=6 --hosts=3 --burst=9 --host-mib=128 --episodes=2".to_owned();
    // The first fault hits a sandbox within seconds, and the next faults follow at once.
    options += " --worker-episodes=4 --death-every=2";
    let mut figures = "start_cpu_ratio starts_per_s turns_per_s one_host_orphans".to_owned();
    figures += " worker_episodes faults touched_share";
    if is_long_run() {
        options += " --failover-episodes=1 --rounds=1";
        figures += " storm_ratio restores_per_orphan spread_ratio episodes worst_spread_ratio";
        figures += " episode_cpu_ratio churn_episodes failover_episodes";
    } else {
        options += " --parts=failover,episodes --faults=dead";
    }
    let report = run_command(bench, &options, &figures);
    assert_eq!(report["unmasked_wrong_rewards"], 0);
    if is_long_run() {
        for field in ["wrong_rewards", "noticed_reruns", "churn_wrong_rewards"] {
            assert_eq!(report[field], 0, "{field}");
        }
        assert_eq!(report["failover_unmasked_wrong_rewards"], 0);
        // This is the difference of two single starts, so noise can make it negative.
        assert!(report["network_start_cpu_many_ms"].is_number(), "{report}");
    }
}

#[test]
fn inspector_bench_times_verdicts() {
    run_bench("inspector", "--quick --only=verdicts", "verdict_ms_p50");
}

#[test]
fn sleep_bench_times_a_wake() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["sleep", "--binaries"]);
    bench.arg(program("tidepool-host").with_file_name(""));
    run_command(bench, "--sleepers=2 --rounds=1", "wake_ratio");
}

#[test]
fn ceilings_bench_counts_overlaps_and_reads() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    let binaries = program("tidepool-host").with_file_name("");
    bench.arg("ceilings").arg("--binaries").arg(&binaries);
    bench.arg("--baseline").arg(&binaries);
    let mut options = "--rounds=1 --threads=50 --turns=1 --starts=8 --delay-s=2".to_owned();
    options += " --sync-ms=2 --burst=2 --silence-s=1 --megabytes=8";
    let mut figures = "crowd_dump_ratio first_command_reads".to_owned();
    if is_long_run() {
        figures += " parallel_forks parallel_failovers quota_ratio creation_syncs_ratio";
        figures += " commit_cpu_ratio node_thread_ratio read_all_cpu_ratio";
        figures += " upload_cpu_ratio turn_cpu_ratio";
    } else {
        options += " --parts=crowd,reads";
    }
    let report = run_command(bench, &options, &figures);
    assert!(report["silent_command_reads"].is_number(), "{report}");
}

#[test]
fn month_bench_compares_two_clusters_and_runs_episodes_on_a_small_disk() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["month", "--binaries"]);
    bench.arg(program("tidepool-month-bench").with_file_name(""));
    let mut options =
        "--images=300 --sandboxes=300 --requests=1 --idle-s=2 --episodes=3".to_owned();
    options += " --image-mb=1 --disks=1";
    let mut figures = "cold_image_fetched_share sibling_image_fetched_share".to_owned();
    if is_long_run() {
        figures += " idle_bytes_ratio worst_request_ratio image_episodes";
    } else {
        options += " --parts=fetches,heap";
    }
    let report = run_command(bench, &options, &figures);
    assert!(report["bytes_per_removed_episode"].is_number(), "{report}");
    if is_long_run() {
        assert_eq!(report["failed_episodes"], 0);
    }
}

#[test]
fn soak_bench_writes_and_follows_the_disks() {
    let options = "--turns=6 --file=1 --kills=0 --certificate-lifetime=1h";
    run_bench(
        "soak",
        options,
        "turns stopped_sandboxes disk_peak_ratio rss_mib",
    );
}

#[test]
fn store_bench_times_commits_puts_and_reads() {
    let figures = "commit_ms_p50 disk_bytes_per_replica_byte ratio_vs_raw_disk read_ratio_vs_quic \
        peers_random_tidepool_wall_s peers_root_tidepool_wall_s";
    run_bench("store", "--quick --rounds=1 --no-etcd --no-peers", figures);
}

#[test]
fn turns_bench_times_parallel_streams() {
    run_bench("turns", "parallel --pairs=1", "parallel_ratio checkpoints");
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn vm_bench_compares_a_write_with_a_full_snapshot() {
    let mut bench = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../ops/bench"));
    bench.args(["vm", "--binaries"]);
    bench.arg(program("tidepool-host").with_file_name(""));
    let figures =
        "small_write_bytes_ratio small_write_pause_ratio fork_private_memory_ratio create_ratio";
    assert_eq!(
        run_command(bench, "--rounds=1", figures)["clean_turn_bytes"],
        0
    );
}
