//! The host's work around one run of CRIU's dump: it finds the state that needs a repair, and
//! refuses the state that no restore could bring back. `dump` calls this.

use super::files::cgroup_mounts;
use super::files::removed_dirs::FoundDirs;
use super::files::terminals::TerminalQueues;
use super::files::volume_files::MountedVolumes;
use super::files::{inotify_paths, listings, proc_files, removed_files};
use super::list::Repairs;
use super::processes::main_threads;
use super::processes::main_threads::FoundProcesses;
use super::processes::programs_at_risk;
use super::processes::stand_ins::PlannedTree;
use super::sockets::queued_bytes::QueuedBytes;
use super::sockets::socket_files::FoundFiles;
use super::sockets::unix_clients::{self, AcceptQueue, WaitingClient};
use super::sockets::{tcp, unix_sockets};
use crate::checkpoint::criu::rpc::Cover;
use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::ptrace::{CAN_CALL, StoppedThreads};
use crate::checkpoint::frozen::sandbox::FrozenSandbox;
use crate::checkpoint::images::edits::Images;
use crate::checkpoint::memory::CALL_NOTE;
use crate::error::{Result, SandboxError};
use crate::network::netns;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The findings in a frozen sandbox before CRIU dumps it.
pub(crate) struct Survey {
    /// Lines for CRIU's configuration.
    pub(crate) config: String,
    processes: FoundProcesses,
    dirs: FoundDirs,
    volumes: MountedVolumes,
    socket_files: FoundFiles,
    tcp_connections: Vec<tcp::Connection>,
    clients: DetachedState,
}

/// The clients of unix sockets and the bytes of terminals, which are taken away for the dump.
/// Dropping this puts them back.
struct DetachedState {
    target: CriuTarget,
    sandbox: FrozenSandbox,
    clients: Vec<WaitingClient<Vec<u8>>>,
    terminals: Vec<TerminalQueues>,
}

/// Any failure here concerns only the processes, so the caller may still save the files.
pub(crate) fn refuse(error: io::Error) -> SandboxError {
    SandboxError::Dump {
        reason: error.to_string(),
        log: String::new(),
    }
}

impl Survey {
    /// `work` is CRIU's work directory.
    pub(crate) fn take(target: &CriuTarget, pids: &[i32], work: &Path) -> Result<Self> {
        // The thread also suits `ptrace`: only the end of their tracer releases killed threads.
        netns::run_inside(&target.record.netns, || {
            Self::take_inside(target, pids, work).map_err(refuse)
        })
    }

    fn take_inside(target: &CriuTarget, pids: &[i32], work: &Path) -> io::Result<Self> {
        let (record, mut sandbox) = (&target.record, FrozenSandbox::read(pids)?);
        sandbox.refuse_nested_namespaces()?;
        sandbox.refuse_high_descriptor()?;
        let hidden = main_threads::list_hidden_sockets(&sandbox)?;
        if !hidden.is_empty() {
            with_stopped_threads(target, |stopped| {
                main_threads::fetch_sockets(&mut sandbox, &hidden, stopped)
            })?;
        }
        let processes = FoundProcesses::find(&sandbox, work)?;
        let dirs = FoundDirs::find(&sandbox, record.ids)?;
        let volumes = match record.member {
            Some(_) => MountedVolumes::find(&sandbox, &record.layers.upper)?,
            None => MountedVolumes::default(),
        };
        volumes.refuse_moved_dirs(&sandbox)?;
        let mut known = volumes.list_sources(&sandbox);
        known.extend(dirs.links.clone());
        let scan = inotify_paths::write_cache(&sandbox, &record.layers.merged, &known, work)?;
        let socket_files = FoundFiles::find(&sandbox, record)?;
        let queues = unix_clients::find_queues(&sandbox, &socket_files.list_listeners())?;
        let queued = QueuedBytes::new(&target.images);
        let tcp_connections = if record.member.is_some() {
            // Its group saves them, after the dumps of all members.
            Vec::new()
        } else {
            tcp::save_connections(&tcp::Peers::of_one(&sandbox, &target.bundle), &queued)?
        };
        let mut clients = DetachedState {
            target: target.clone(),
            sandbox,
            clients: Vec::new(),
            terminals: Vec::new(),
        };
        clients.detach(&queues)?;
        clients.empty_terminals()?;
        unix_sockets::clear_resets(&clients.sandbox)?;
        Ok(Self {
            config: dirs.build_config() + &volumes.build_config() + scan,
            processes,
            dirs,
            volumes,
            socket_files,
            tcp_connections,
            clients,
        })
    }

    pub(crate) fn sandbox(&self) -> &FrozenSandbox {
        &self.clients.sandbox
    }

    /// Lists files of sockets, with the paths that they need while CRIU runs.
    pub(crate) fn renames(&self) -> &[(PathBuf, PathBuf)] {
        &self.socket_files.renames
    }

    /// Lists the present mount points of a group's volumes. Another member may have moved them.
    pub(crate) fn list_volume_points(&self) -> impl Iterator<Item = &Path> {
        self.volumes.mounts.iter().map(|mount| &*mount.point)
    }

    /// Lists the mounts that make CRIU's view of `/proc`.
    pub(crate) fn covers(&self) -> &[Cover] {
        &self.processes.covers
    }

    /// Checks the images that CRIU has written, and adds the list of repairs to them.
    pub(crate) fn finish(self) -> Result<()> {
        self.write_repairs().map_err(refuse)
    }

    fn write_repairs(mut self) -> io::Result<()> {
        let terminals = self.clients.fill_terminals()?;
        let DetachedState {
            target,
            sandbox,
            clients,
            ..
        } = &self.clients;
        let (mut images, queued) = (
            Images::new(&target.images),
            QueuedBytes::new(&target.images),
        );
        let main_threads = self.processes.rename_images(&target.images)?;
        cgroup_mounts::remove_from_dump(sandbox, &target.images)?;
        self.volumes.redirect_files(&target.images)?;
        programs_at_risk::save_cpu_users(sandbox, &target.images)?;
        for process in &main_threads {
            process.edit_images(&mut images)?;
        }
        removed_files::refuse_confusion(sandbox, &images)?;
        let (removed_dirs, moved_files) = self.dirs.match_images(sandbox, &images)?;
        let unix_clients = clients.iter().map(|client| client.save(&queued));
        let repairs = Repairs {
            main_threads,
            removed_dirs,
            moved_files,
            proc_files: proc_files::find(sandbox, &images, target.record.ids)?,
            socket_files: self.socket_files.match_images(sandbox, &images)?,
            unix_clients: unix_clients.collect::<io::Result<_>>()?,
            tcp_connections: self.tcp_connections,
            terminals,
            listings: listings::find(sandbox, &target.bundle.join(CALL_NOTE))?,
        };
        if (PlannedTree::read(&images)?.needs_repair() || repairs.needs_calls()) && !CAN_CALL {
            let text =
                "their sessions, threads, sockets or files in /proc can be restored only on x86-64";
            return Err(io::Error::other(text));
        }
        repairs.save(&target.images)
    }
}

/// Runs `work` while all threads can make system calls. None runs any of its own code, and the
/// sandbox is frozen again afterwards.
pub(crate) fn with_stopped_threads(
    target: &CriuTarget,
    work: impl FnOnce(&StoppedThreads) -> io::Result<()>,
) -> io::Result<()> {
    let (cgroups, cgroup) = (&target.cgroups, &target.record.cgroup);
    let list = || cgroups.list_processes(cgroup);
    let stopped =
        list().and_then(|p| StoppedThreads::stop(&p, || cgroups.set_frozen(cgroup, false)));
    let done = match &stopped {
        Ok(stopped) => {
            let all_stopped = list().and_then(|pids| stopped.require_all_of(&pids));
            all_stopped
                .map_err(io::Error::other)
                .and_then(|()| work(stopped))
        }
        Err(e) => Err(io::Error::other(e.to_string())),
    };
    cgroups
        .set_frozen(cgroup, true)
        .map_err(io::Error::other)
        .and(done)
}

impl DetachedState {
    fn empty_terminals(&mut self) -> io::Result<()> {
        let note = self.target.bundle.join(CALL_NOTE);
        for master in &self.sandbox.terminal_masters {
            let taken = TerminalQueues::take(&self.sandbox, *master, || fs::write(&note, ""));
            self.terminals.extend(taken?);
        }
        Ok(())
    }

    /// Puts the bytes of the terminals back, and returns them.
    fn fill_terminals(&mut self) -> io::Result<Vec<TerminalQueues>> {
        let terminals = std::mem::take(&mut self.terminals);
        let results = Vec::from_iter(terminals.iter().map(|t| t.put_back(&self.sandbox)));
        // Absent if no terminal held bytes.
        let _ = fs::remove_file(self.target.bundle.join(CALL_NOTE));
        results
            .into_iter()
            .collect::<io::Result<()>>()
            .map(|()| terminals)
    }

    fn detach(&mut self, queues: &[AcceptQueue]) -> io::Result<()> {
        if queues.is_empty() {
            return Ok(());
        }
        let (ids, mut queues) = (self.target.record.ids, queues.iter());
        let detached = with_stopped_threads(&self.target, |stopped| {
            queues.try_for_each(|q| q.detach(&self.sandbox, stopped, ids, &mut self.clients))
        });
        detached
            .map_err(|e| io::Error::other(format!("cannot save the clients of a unix socket: {e}")))
    }
}

impl Drop for DetachedState {
    fn drop(&mut self) {
        if let Err(error) = self.fill_terminals() {
            tracing::warn!(%error, "cannot return the bytes of a terminal after a dump");
        }
        if self.clients.is_empty() {
            return;
        }
        let record = &self.target.record;
        let connected = netns::run_inside(&record.netns, || {
            let results = self.clients.iter();
            let results = results.map(|client| client.connect(&self.sandbox, record.ids));
            // One failure must not keep the other clients from their server.
            let errors: Vec<io::Error> = results.filter_map(Result::err).collect();
            errors.into_iter().next().map(refuse).map_or(Ok(()), Err)
        });
        if let Err(error) = connected {
            tracing::warn!(%error, "cannot connect the client of a unix socket after a dump");
        }
    }
}
