//! Writes the planned memory into restored processes before they run, without a page server and
//! without files: see `docs/design/121-memory-without-tracking.md`.

use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::memory::layout::StoredRun;
use crate::checkpoint::memory::sandbox_prints::SandboxPrints;
use crate::checkpoint::memory::workers::{count_cores, run_tasks};
use crate::fingerprints::Fingerprinter;
use crate::page_server::job::LazyMemory;
use crate::page_server::packs::locate_run;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// Neighbouring packs go to one thread. Two threads in one huge page would both clear it.
const PACKS_PER_TASK: usize = 4;
/// A thread may wait for the store, so even a small host has this many.
const LEAST_THREADS: usize = 16;
const MAX_THREADS: usize = 64;

/// Returns the verified plaintext of the pack with this name. Blocks.
pub type OpenPack = Arc<dyn Fn(&[u8; 32]) -> io::Result<Vec<u8>> + Send + Sync>;

/// The memory that the images of a restore lack, and the source of its packs.
#[derive(Clone)]
pub struct EagerRestore {
    pub memory: Arc<LazyMemory>,
    pub open_pack: OpenPack,
}

/// Pages of one pack, and their process.
#[derive(Clone, Copy)]
struct Piece {
    /// Inside the sandbox.
    pid: i32,
    host_pid: i32,
    run: StoredRun,
}

impl EagerRestore {
    /// Call it while the processes have their areas, and cannot run.
    #[tracing::instrument(name = "pages", level = "debug", skip_all)]
    pub(crate) fn write_pages(&self, target: &CriuTarget, host_pids: &[i32]) -> io::Result<()> {
        let packs = self.list_pieces(host_pids)?;
        let tasks = Vec::from_iter(packs.chunks(PACKS_PER_TASK));
        let prints = SandboxPrints::draw_key();
        let printer = Fingerprinter::new(prints.key);
        let prints = Mutex::new(prints);
        let write_pack = |pieces: &Vec<Piece>| -> io::Result<()> {
            let Some(first) = pieces.first() else {
                return Ok(());
            };
            let pack = (self.open_pack)(&first.run.pack)?;
            for Piece { pid, host_pid, run } in pieces {
                let start = run.offset as usize;
                let pages = pack.get(start..start + run.len as usize);
                let pages = pages.ok_or_else(|| io::Error::other("a pack is too short"))?;
                write_memory(*host_pid, run.address, pages).map_err(|e| {
                    io::Error::other(format!("process {pid} at {:#x}: {e}", run.address))
                })?;
                let taken = printer.print_pages(pages);
                prints.lock().written.note(*pid, *run, &taken);
            }
            Ok(())
        };
        let threads = count_cores().clamp(LEAST_THREADS, MAX_THREADS);
        run_tasks(tasks.len(), threads, |task, _| {
            tasks[task].iter().try_for_each(write_pack)
        })?;
        (target.memory).note_restore(&target.record.name, prints.into_inner());
        Ok(())
    }

    /// Lists the pieces of each pack.
    fn list_pieces(&self, host_pids: &[i32]) -> io::Result<Vec<Vec<Piece>>> {
        let memory = &self.memory;
        let mut packs = vec![Vec::new(); memory.packs.len()];
        for (process, host_pid) in memory.processes.iter().zip(memory.find_pids(host_pids)?) {
            let (pid, mut slices) = (process.pid, Vec::new());
            for run in &process.runs {
                locate_run(&process.slices, *run, &mut slices)?;
            }
            for slice in &slices {
                let run = StoredRun::of_slice(slice, &memory.packs);
                packs[slice.pack as usize].push(Piece { pid, host_pid, run });
            }
        }
        Ok(packs)
    }
}

fn write_memory(pid: i32, address: u64, pages: &[u8]) -> io::Result<()> {
    let [local, remote] = [pages.as_ptr(), address as *const u8].map(|base| libc::iovec {
        iov_base: base.cast_mut().cast(),
        iov_len: pages.len(),
    });
    // SAFETY: in this process, the kernel only reads `pages`.
    let written = unsafe { libc::process_vm_writev(pid, &local, 1, &remote, 1, 0) };
    let written = usize::try_from(written).unwrap_or(0);
    if written == pages.len() {
        return Ok(());
    }
    // A kernel may lack that call. This way is slower, and reports the errors.
    let path = format!("/proc/{pid}/mem");
    let memory = File::options().write(true).open(path)?;
    memory.write_all_at(&pages[written..], address + written as u64)
}
