//! Processes whose main thread has ended while other threads go on.
//!
//! CRIU reads a process through its main thread, and refuses these. So it is shown a `/proc` in
//! which another thread, the *deputy*, is the process. A restore starts a main thread too, and ends
//! it before anything runs: see `docs/design/48-repairs.md`. `survey` and `apply` call this.

use super::stand_ins::{list_death_signals, with_settings};
use crate::checkpoint::criu::rpc::Cover;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox};
use crate::checkpoint::images::edits::{Edit, Images, core, tree};
use crate::checkpoint::images::format::{Image, Message};
use crate::processes::{find_field, list_threads, read_lossy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

/// Limit of the mounts in CRIU's view of `/proc`.
const MAX_COVERS: usize = 4096;
/// Limit of the sockets of such processes. The host holds them all during the dump.
const MAX_SOCKETS: usize = 512;
/// Tags of a process's blocked signals and name.
const PROCESS_BLOCKED: u32 = 5;
const PROCESS_NAME: u32 = 6;
/// Tags of `thread_core_entry`.
const ROBUST_LIST: u32 = 1;
const BLOCKED: u32 = 6;
const PENDING_SIGNALS: u32 = 9;
const NAME: u32 = 13;
const RESTARTABLE_SEQUENCE: u32 = 15;
/// The tag of the address that the kernel clears when a thread ends.
const CLEARED_ADDRESS: u32 = 1;

/// A process without a main thread. The ids are those inside the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedMainThread {
    pid: i32,
    deputy: i32,
    name: Vec<u8>,
}

/// The processes of a frozen sandbox that have no main thread.
#[derive(Default)]
pub(crate) struct FoundProcesses {
    processes: Vec<EndedMainThread>,
    /// The mounts that make CRIU's view of `/proc`.
    pub(crate) covers: Vec<Cover>,
}

fn read_id(status: &str, field: &str) -> io::Result<i32> {
    let last = find_field(status, field).and_then(|ids| ids.split_whitespace().last());
    let id = last.and_then(|id| id.parse().ok());
    id.ok_or_else(|| io::Error::other("a process has ended meanwhile"))
}

fn read_status(tid: i32) -> String {
    read_lossy(format!("/proc/{tid}/status")).unwrap_or_default()
}

/// Lists the sockets of processes without a main thread. Before Linux 6.9, the host cannot
/// duplicate their descriptors.
pub(crate) fn list_hidden_sockets(sandbox: &FrozenSandbox) -> io::Result<Vec<Descriptor>> {
    let mut hidden: Vec<Descriptor> = sandbox.sockets.values().map(|all| all[0]).collect();
    hidden.retain(|holder| sandbox.without_main_thread.contains_key(&holder.pid));
    if hidden.len() > MAX_SOCKETS {
        let text = format!("processes without a main thread hold more than {MAX_SOCKETS} sockets");
        return Err(io::Error::other(text));
    }
    Ok(hidden)
}

/// Makes the deputies send these sockets to the host.
pub(crate) fn fetch_sockets(
    sandbox: &mut FrozenSandbox,
    hidden: &[Descriptor],
    stopped: &StoppedThreads,
) -> io::Result<()> {
    for holder in hidden {
        let file = stopped.fetch_descriptor(sandbox.find_host_pid(holder.pid)?, holder.fd)?;
        sandbox.fetched.insert(*holder, file);
    }
    Ok(())
}

impl FoundProcesses {
    /// Writes the files of the view into `work`.
    pub(crate) fn find(sandbox: &FrozenSandbox, work: &Path) -> io::Result<Self> {
        let (mut this, mut deputies) = (Self::default(), BTreeMap::new());
        for (&pid, &host_pid) in &sandbox.without_main_thread {
            let deputy = sandbox.find_host_pid(pid)?;
            // CRIU would aim such a timer at the main thread.
            let timers = fs::read_to_string(format!("/proc/{deputy}/timers"))?;
            if timers.contains(&format!("/tid.{deputy}\n")) {
                return Err(io::Error::other(format!(
                    "{} has no main thread, and a timer for its oldest thread; restart it",
                    sandbox.describe_process(pid)
                )));
            }
            let mut name = fs::read(format!("/proc/{host_pid}/comm"))?;
            name.pop();
            this.processes.push(EndedMainThread {
                pid,
                deputy: read_id(&read_status(deputy), "NSpid:")?,
                name,
            });
            deputies.insert(host_pid, deputy);
        }
        if !deputies.is_empty() {
            let pids: Vec<i32> = sandbox.pids.values().copied().collect();
            for tid in list_threads(&pids) {
                this.cover_thread(tid, &deputies, work)?;
            }
            for deputy in deputies.values() {
                this.cover_thread_list(*deputy, work)?;
            }
        }
        Ok(this)
    }

    /// Adds a cover, and returns the path at which to make its file.
    fn add_cover(&mut self, target: String, work: &Path) -> io::Result<PathBuf> {
        if self.covers.len() >= MAX_COVERS {
            let text = format!(
                "too many processes have no main thread, or are children of such: they need more \
                 than {MAX_COVERS} mounts"
            );
            return Err(io::Error::other(text));
        }
        let source = work.join(format!("cover-{}", self.covers.len()));
        self.covers.push(Cover {
            source: source.clone(),
            target: target.into(),
        });
        Ok(source)
    }

    /// Names the deputies in place of their processes, as a thread's children and as its parent.
    fn cover_thread(
        &mut self,
        tid: i32,
        deputies: &BTreeMap<i32, i32>,
        work: &Path,
    ) -> io::Result<()> {
        let status = read_status(tid);
        let path = format!("/proc/{}/task/{tid}/children", read_id(&status, "Tgid:")?);
        let children = fs::read_to_string(&path)?;
        let children = children.split_whitespace().filter_map(|p| p.parse().ok());
        let children: Vec<i32> = children.collect();
        if children.iter().any(|pid| deputies.contains_key(pid)) {
            let shown = children.iter().map(|pid| deputies.get(pid).unwrap_or(pid));
            let text: String = shown.map(|pid| format!("{pid} ")).collect();
            fs::write(self.add_cover(path, work)?, text)?;
        }
        let parent = read_id(&status, "PPid:")?;
        if let Some(deputy) = deputies.get(&parent) {
            let [own, shown] = [parent, *deputy].map(|pid| format!("\nPPid:\t{pid}\n"));
            let cover = self.add_cover(format!("/proc/{tid}/status"), work)?;
            fs::write(cover, status.replace(&own, &shown))?;
        }
        Ok(())
    }

    /// Lists only the living threads for a deputy.
    fn cover_thread_list(&mut self, deputy: i32, work: &Path) -> io::Result<()> {
        let pid = read_id(&read_status(deputy), "Tgid:")?;
        let dir = self.add_cover(format!("/proc/{deputy}/task"), work)?;
        fs::create_dir(&dir)?;
        let link = |tid: i32| symlink(format!("/proc/{pid}/task/{tid}"), dir.join(tid.to_string()));
        list_threads(&[pid]).into_iter().try_for_each(link)
    }

    /// Gives the deputies' images their own names. A host that knows nothing of deputies then fails
    /// to restore, instead of running one as the main thread.
    pub(crate) fn rename_images(self, images: &Path) -> io::Result<Vec<EndedMainThread>> {
        for process in &self.processes {
            let [from, to] = [process.pid, process.deputy].map(core::name);
            fs::rename(images.join(from), images.join(to))?;
        }
        Ok(self.processes)
    }
}

impl EndedMainThread {
    /// Splits the deputy's image into one of an ordinary thread and one of a main thread.
    pub(crate) fn edit_images(&self, images: &mut Images) -> io::Result<()> {
        let Image { magic, mut entries } = images.read(&core::name(self.deputy))?;
        let dumped = entries.pop().ok_or(io::ErrorKind::InvalidData)?;
        let cores = [
            (self.deputy, build_deputy(dumped.clone())?),
            (self.pid, self.build_main_thread(dumped)?),
        ];
        for (tid, entry) in cores {
            let entries = vec![entry];
            images.insert(core::name(tid), Edit::Content(Image { magic, entries }));
        }
        let mut image = images.read(tree::NAME)?;
        let mut entries = image.entries.iter_mut();
        let own = entries.find(|entry| entry.number(tree::PID) == self.pid as u64);
        let own = own.ok_or(io::ErrorKind::InvalidData)?;
        let mut threads: Vec<u64> = own.numbers(tree::THREADS).collect();
        threads.insert(threads.len().min(1), self.deputy as u64);
        own.set_numbers(tree::THREADS, &threads);
        images.insert(tree::NAME.into(), Edit::Content(image));
        Ok(())
    }

    /// Removes everything by which the end of the main thread would affect the deputy.
    fn build_main_thread(&self, mut entry: Message) -> io::Result<Message> {
        entry.edit(core::PROCESS, |process| {
            process.set_bytes(PROCESS_NAME, &self.name);
            process.set_number(PROCESS_BLOCKED, u64::MAX);
            Ok(())
        })?;
        entry.edit(core::REGISTERS, |registers| {
            registers.set_number(CLEARED_ADDRESS, 0);
            Ok(())
        })?;
        entry.edit(core::THREAD, |thread| {
            thread.set_bytes(NAME, &self.name);
            thread.set_number(ROBUST_LIST, 0);
            thread.set_bytes(PENDING_SIGNALS, b"");
            thread.remove(core::DEATH_SIGNAL);
            thread.remove(RESTARTABLE_SEQUENCE);
            Ok(())
        })?;
        Ok(entry)
    }

    /// Ends the restored main thread. Its children pass to another thread without a signal.
    pub(crate) fn end(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &mut StoppedThreads,
    ) -> io::Result<()> {
        let pid = sandbox.find_host_pid(self.pid)?;
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let children = children.split_whitespace().filter_map(|p| p.parse().ok());
        let settings = list_death_signals(&children.collect::<Vec<_>>(), stopped)?;
        with_settings(&settings, stopped, |stopped| stopped.end_main_thread(pid))
    }
}

fn build_deputy(mut entry: Message) -> io::Result<Message> {
    let blocked = entry.message(core::PROCESS)?.number(PROCESS_BLOCKED);
    entry.remove(core::PROCESS);
    entry.edit(core::THREAD, |thread| {
        thread.set_number(BLOCKED, blocked);
        Ok(())
    })?;
    Ok(entry)
}
