//! The fuzzer catches each broken inspector within 2,000 turns, and reports nothing for a sound
//! one. Needs root and eBPF.

use anyhow::{Result, ensure};
use tidepool_cluster_tests::kernel::limit_probe_set;

use crate::common::run_fuzzer;

fn expect_caught(broken: &str) -> Result<()> {
    let arguments = [
        "--json", "--seeds", "0..10", "--turns", "200", "--break", broken,
    ];
    let run = run_fuzzer(&arguments, "missed")?;
    let counts = run.counts;
    ensure!(!run.found_nothing, "{broken} was not caught: {counts}");
    ensure!(counts["turns"].as_u64() <= Some(2000), "{counts}");
    println!("{broken}: caught after {} turns", counts["turns"]);
    Ok(())
}

/// On a kernel that is too old for `wanted`, it tests the set that a host would choose.
fn expect_no_miss(wanted: &str) -> Result<()> {
    let probe_set = limit_probe_set(wanted);
    let arguments = [
        "--json",
        "--seeds",
        "1000..1002",
        "--turns",
        "150",
        "--probe-set",
        probe_set,
    ];
    let run = run_fuzzer(&arguments, "missed")?;
    let counts = run.counts;
    ensure!(run.found_nothing, "something was missed: {}", run.text);
    ensure!(counts["turns"] == 300, "{counts}");
    ensure!(counts["probe_set"] == probe_set, "{counts}");
    // A run without operations would miss nothing either.
    ensure!(counts["operations_done"].as_u64() > Some(300), "{counts}");
    ensure!(counts["checked"].as_u64() > Some(50), "{counts}");
    Ok(())
}

#[test]
fn ctime_probes_miss_nothing() -> Result<()> {
    expect_no_miss("ctime")
}

#[test]
fn ext4_probes_miss_nothing() -> Result<()> {
    expect_no_miss("ext4")
}

#[test]
fn walk_misses_nothing() -> Result<()> {
    expect_no_miss("walk")
}

#[test]
fn ext4_probes_with_the_writeback_hook_alone_are_caught() -> Result<()> {
    expect_caught("w-only")
}

#[test]
fn ext4_probes_without_the_journal_hook_are_caught() -> Result<()> {
    expect_caught("no-journal")
}

#[test]
fn ctime_probes_with_the_page_hook_alone_are_caught() -> Result<()> {
    expect_caught("pages-only")
}

#[test]
fn map_that_forgets_dirty_inodes_is_caught() -> Result<()> {
    expect_caught("lru")
}

#[test]
fn missing_rearm_of_mappings_is_caught() -> Result<()> {
    expect_caught("no-rearm")
}

#[test]
fn rearm_of_mappings_by_name_is_caught() -> Result<()> {
    expect_caught("rearm-by-name")
}

#[test]
fn missed_second_change_within_a_tick_is_caught() -> Result<()> {
    expect_caught("no-tick-guard")
}

#[test]
fn ignored_memory_files_are_caught() -> Result<()> {
    expect_caught("no-tmpfs")
}

#[test]
fn ignored_directories_are_caught() -> Result<()> {
    expect_caught("no-directories")
}

#[test]
fn ignored_processes_are_caught() -> Result<()> {
    expect_caught("no-processes")
}

#[test]
fn ignored_writes_of_the_host_are_caught() -> Result<()> {
    expect_caught("no-outside")
}

#[test]
fn ignored_writes_to_memory_are_caught() -> Result<()> {
    expect_caught("no-pokes")
}

#[test]
fn ignored_surroundings_are_caught() -> Result<()> {
    expect_caught("no-surroundings")
}

#[test]
fn capture_of_changed_ranges_misses_nothing_and_reads_little() -> Result<()> {
    let run = run_fuzzer(
        &["ranges", "--json", "--seeds=0..1", "--turns=80"],
        "missed",
    )?;
    ensure!(run.found_nothing, "{}", run.text);
    ensure!(
        run.counts["partial_reads"].as_u64() > Some(20),
        "{}",
        run.text
    );
    Ok(())
}

#[test]
fn unreported_block_of_a_large_file_is_caught() -> Result<()> {
    let run = run_fuzzer(&["ranges", "--json", "--break=short-writes"], "missed")?;
    ensure!(!run.found_nothing, "{}", run.text);
    Ok(())
}

#[test]
fn writes_that_pass_the_disk_hook_by_lead_to_whole_reads() -> Result<()> {
    let arguments = [
        "ranges",
        "--json",
        "--seeds=0..1",
        "--turns=20",
        "--break=no-hook",
    ];
    let run = run_fuzzer(&arguments, "missed")?;
    ensure!(run.found_nothing, "{}", run.text);
    Ok(())
}
