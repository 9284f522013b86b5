//! The host's work around CRIU's restore: it edits the images before, and completes the frozen
//! processes afterwards. `restore` calls this.

use super::files::{cgroup_mounts, size_files};
use super::files::{inotify_paths, proc_files, removed_dirs, removed_files, volume_files};
use super::list::Repairs;
use super::processes::stand_ins::PlannedTree;
use super::processes::unmapped_vdso;
use super::sockets::queued_bytes::QueuedBytes;
use super::sockets::{socket_files, tcp, unix_pairs};
use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{FrozenSandbox, open_path};
use crate::checkpoint::images::edits::Images;
use crate::error::{Result, SandboxError};
use crate::network::netns;
use crate::root::user_namespace::run_as_root_inside;
use std::io;
use std::path::PathBuf;

/// The repairs of a restore that has begun.
pub(crate) struct PendingRepairs {
    repairs: Repairs,
    tree: PlannedTree,
    /// The temporary paths of the removed directories.
    dir_paths: Vec<PathBuf>,
}

pub(crate) fn fail_restore(error: io::Error) -> SandboxError {
    SandboxError::Restore {
        reason: error.to_string(),
        log: String::new(),
    }
}

impl PendingRepairs {
    /// Prepares the sandbox's files for CRIU, and returns the images as CRIU has to see them.
    pub(crate) fn prepare(target: &CriuTarget) -> Result<(Self, Images)> {
        let (record, repairs) = (&target.record, Repairs::load(&target.images)?);
        let dir_paths = run_as_root_inside(record.ids, || {
            let root = open_path(&record.layers.merged).map_err(fail_restore)?;
            removed_dirs::create(&repairs.removed_dirs, &root, record.ids).map_err(fail_restore)
        })?;
        let mut this = Self {
            repairs,
            tree: PlannedTree::default(),
            dir_paths,
        };
        let mut images = Images::new(&target.images);
        this.edit_images(&mut images).map_err(fail_restore)?;
        cgroup_mounts::edit_images(target, &mut images).map_err(fail_restore)?;
        size_files::edit_images(record, &mut images).map_err(fail_restore)?;
        volume_files::edit_images(&mut images).map_err(fail_restore)?;
        Ok((this, images))
    }

    fn edit_images(&mut self, images: &mut Images) -> io::Result<()> {
        let repairs = &self.repairs;
        for process in &repairs.main_threads {
            process.edit_images(images)?;
        }
        let (dirs, moved) = (&repairs.removed_dirs, &repairs.moved_files);
        removed_dirs::edit_images(dirs, &self.dir_paths, moved, images)?;
        removed_files::merge_copies(images)?;
        unmapped_vdso::edit_images(images)?;
        proc_files::edit_images(&repairs.proc_files, images)?;
        socket_files::edit_images(&repairs.socket_files, images)?;
        unix_pairs::edit_images(images)?;
        match PlannedTree::read(images) {
            Ok(tree) => self.tree = tree,
            // Earlier versions did not check their dumps. CRIU may still manage.
            Err(error) => tracing::warn!(%error, "cannot plan the sessions of a restore"),
        }
        self.tree.edit_images(images)
    }

    fn is_empty(&self) -> bool {
        self.repairs.is_empty() && !self.tree.needs_repair()
    }

    pub(crate) fn needs_calls(&self) -> bool {
        self.repairs.needs_calls() || self.tree.needs_repair()
    }

    /// Makes all repairs. `stopped` must be there if [`Self::needs_calls`].
    pub(crate) fn apply(
        &self,
        target: &CriuTarget,
        pids: &[i32],
        stopped: Option<&mut StoppedThreads>,
    ) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let record = &target.record;
        let sandbox = FrozenSandbox::read(pids).map_err(fail_restore)?;
        run_as_root_inside(record.ids, || {
            self.repair_files(target, &sandbox).map_err(fail_restore)
        })?;
        for terminal in &self.repairs.terminals {
            terminal.put_back(&sandbox).map_err(fail_restore)?;
        }
        if let Some(stopped) = stopped {
            let repaired = self.repair_processes(&sandbox, stopped);
            repaired.map_err(fail_restore)?;
        }
        netns::run_inside(&record.netns, || {
            self.connect_sockets(target, &sandbox).map_err(fail_restore)
        })
    }

    /// Ends the main threads that had ended before the dump. The other repairs need them.
    pub(crate) fn end_main_threads(
        &self,
        pids: &[i32],
        stopped: &mut StoppedThreads,
    ) -> Result<()> {
        if self.repairs.main_threads.is_empty() {
            return Ok(());
        }
        let sandbox = FrozenSandbox::read(pids).map_err(fail_restore)?;
        let mut processes = self.repairs.main_threads.iter();
        processes.try_for_each(|process| process.end(&sandbox, stopped).map_err(fail_restore))
    }

    fn repair_files(&self, target: &CriuTarget, sandbox: &FrozenSandbox) -> io::Result<()> {
        removed_dirs::remove(&self.repairs.removed_dirs, &self.dir_paths, &sandbox.root)?;
        for file in &self.repairs.socket_files {
            file.bind(sandbox, target.record.ids)?;
        }
        for listing in &self.repairs.listings {
            listing.resume(sandbox)?;
        }
        inotify_paths::discard_events(sandbox)
    }

    fn repair_processes(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &mut StoppedThreads,
    ) -> io::Result<()> {
        self.tree.repair(sandbox, stopped)?;
        for file in self.repairs.proc_files.values() {
            file.reopen(sandbox, stopped)?;
        }
        let mut files = self.repairs.socket_files.iter();
        files.try_for_each(|file| file.listen(sandbox, stopped))
    }

    fn connect_sockets(&self, target: &CriuTarget, sandbox: &FrozenSandbox) -> io::Result<()> {
        let queued = QueuedBytes::new(&target.images);
        for client in &self.repairs.unix_clients {
            client.load(&queued)?.connect(sandbox, target.record.ids)?;
        }
        let peers = tcp::Peers::of_one(sandbox, &target.bundle);
        tcp::rebuild_connections(&peers, &self.repairs.tcp_connections, &queued)
    }
}
