//! Shares the copying of pages between threads, for dumps and restores.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(super) fn count_cores() -> usize {
    std::thread::available_parallelism().map_or(1, |cores| cores.get())
}

/// Calls `work` with each number below `tasks` and with a buffer of its thread, and returns the
/// results in order. Tasks begin in order, and none begins after a failure.
pub(super) fn run_tasks<T: Send>(
    tasks: usize,
    threads: usize,
    work: impl Fn(usize, &mut Vec<u8>) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let run = || -> io::Result<Vec<(usize, T)>> {
        let (mut results, mut buffer) = (Vec::new(), Vec::new());
        loop {
            let task = next.fetch_add(1, Ordering::Relaxed);
            if task >= tasks {
                return Ok(results);
            }
            let result = work(task, &mut buffer);
            let stop = |_: &io::Error| next.store(tasks, Ordering::Relaxed);
            results.push((task, result.inspect_err(stop)?));
        }
    };
    let mut results = std::thread::scope(|scope| {
        let start = |_| std::thread::Builder::new().spawn_scoped(scope, run).ok();
        let helpers: Vec<_> = (1..threads.min(tasks)).filter_map(start).collect();
        let mut results = run()?;
        for helper in helpers {
            let joined = helper.join();
            results.extend(joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        io::Result::Ok(results)
    })?;
    results.sort_unstable_by_key(|(task, _)| *task);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
