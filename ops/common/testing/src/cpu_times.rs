//! The file in which `ops/test` collects the CPU times of tests. It adds up the lines of each test.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

/// The unit of times in `/proc`.
const TICK_MS: u64 = 10;

/// Charges CPU time to the test that nextest runs, if `TIDEPOOL_TEST_CPU_TIMES` names a file.
pub fn charge_running_test(time: Duration) {
    let (Some(path), Ok(binary), Ok(test)) = (
        env::var_os("TIDEPOOL_TEST_CPU_TIMES"),
        env::var("NEXTEST_BINARY_ID"),
        env::var("NEXTEST_TEST_NAME"),
    ) else {
        return;
    };
    // A single write keeps the lines of parallel tests apart.
    let line = format!("{:.2} {binary} {test}\n", time.as_secs_f64());
    let file = File::options().create(true).append(true).open(path);
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
    written.expect("the file of CPU times can be written");
}

/// Adds up the CPU time of a process and of its descendants, including those that were reaped.
pub fn measure_tree(root: u32) -> Duration {
    let mut ticks = 0;
    let mut pending = vec![root.to_string()];
    while let Some(pid) = pending.pop() {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // After the name, the fields 12 to 15 are its own times and those of its reaped children.
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        let times = fields.skip(11).take(4).flat_map(str::parse::<u64>);
        ticks += times.sum::<u64>();
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter();
        for thread in threads.flatten().flatten() {
            let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
            pending.extend(children.split_whitespace().map(String::from));
        }
    }
    Duration::from_millis(ticks * TICK_MS)
}
