//! A back end for tests, whose instances live in the memory of the host's process. It lets
//! `daemon/tests/` try everything above the seam without runc, CRIU or the inspector.
//!
//! The files of an instance are a set of names, and its checkpoints have no processes.

mod init;
mod instance;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::subtree::{Action, FileEdit, Subtree, TreeAccess, edit_file, list_files};
use tidepool_proto::api::HostStatus;
use tidepool_proto::api::volumes::VolumeTarget;
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::tree::{Content, Kind};
use tidepool_proto::{ChunkName, SandboxId};
use tidepool_runtime::SandboxName;
use tidepool_scheduler_core::groups::GroupSpec;

use self::instance::MemoryInstance;
use crate::backend::capturer::{Capture, CaptureRequest, Capturer, FileSummary, ProcessActivity};
use crate::backend::{
    Adoption, Backend, EndCauses, Launch, Staged, Started, describe_missing_step,
};
use crate::error::{Context, Result};
use crate::images::joined::join_images;
use crate::progress::Reporter;
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::store::transfer::Store;
use crate::volumes::trees::read_trees;

type Names = BTreeSet<String>;

/// The only file of a checkpoint. It has a line for each name.
const NAMES_FILE: &str = "names";

#[derive(Clone)]
pub(crate) struct MemoryBackend {
    store: Store,
    instances: Arc<Mutex<HashMap<SandboxName, Arc<MemoryInstance>>>>,
}

impl MemoryBackend {
    pub(crate) fn new(store: Store) -> Self {
        let instances = Arc::default();
        Self { store, instances }
    }

    /// `saved` has the files of the checkpoint from which the instance starts.
    async fn start_with(&self, launch: &Launch<'_>, saved: Option<Names>) -> Result<Started> {
        std::fs::create_dir_all(&launch.dir.0).context("making the directory of a sandbox")?;
        let files = Arc::new(Mutex::new(saved.clone().unwrap_or_default()));
        let instance = Arc::new(MemoryInstance::start(launch, &files).await?);
        (self.instances.lock()).insert(launch.name.clone(), instance.clone());
        Ok(Started {
            instance,
            capturer: Box::new(MemoryCapturer {
                store: self.store.clone(),
                group: launch.spec.group.clone(),
                files,
                saved,
                pending: None,
            }),
            pristine: None,
            identity_lost: None,
            programs_at_risk: None,
            random_risk: None,
            start_time_users: None,
            next_wake: Default::default(),
        })
    }
}

#[async_trait]
impl Backend for MemoryBackend {
    async fn start(&self, launch: &Launch<'_>, _: &Reporter) -> Result<Started> {
        self.start_with(launch, None).await
    }

    async fn stage(
        &self,
        _: SandboxId,
        manifest: &Manifest,
        _: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        let upper = manifest.upper;
        let entries = read_trees(&self.store, move |source| {
            let top = Subtree::load(source, upper)?;
            list_files(source, &top, "", 1)
        });
        let mut names = Names::new();
        for (_, entry) in entries.await? {
            if let Kind::File {
                content: Content::Inline(text),
                ..
            } = entry.kind
            {
                names.extend(String::from_utf8_lossy(&text).lines().map(String::from));
            }
        }
        let backend = self.clone();
        Ok(Box::new(StagedNames { backend, names }))
    }

    /// No instance outlives the process.
    async fn adopt(&self, _: &Launch<'_>, _: bool) -> Result<Adoption> {
        Ok(Adoption::Absent)
    }

    fn feature(&self) -> Option<&'static str> {
        None
    }

    fn complete_status(&self, _: &mut HostStatus) {}

    fn can_save_processes(&self) -> bool {
        false
    }

    fn depends_on_host(&self) -> bool {
        true
    }

    fn list_misfits(&self, _: &Compat, _: &CheckpointNotes) -> Vec<String> {
        Vec::new()
    }

    fn explain_end(&self, _: &SandboxName) -> EndCauses {
        EndCauses::default()
    }

    async fn release(&self, name: &SandboxName) {
        if let Some(instance) = self.instances.lock().remove(name) {
            instance.end();
        }
    }
}

struct StagedNames {
    backend: MemoryBackend,
    names: Names,
}

#[async_trait]
impl Staged for StagedNames {
    fn fetched_bytes(&self) -> u64 {
        0
    }

    fn has_all_files(&self) -> Result<bool> {
        Ok(true)
    }

    async fn fetch_all_files(&mut self) -> Result<()> {
        Ok(())
    }

    fn has_processes(&self) -> bool {
        false
    }

    fn drop_processes(&mut self) {}

    async fn restage(
        self: Box<Self>,
        next: &Manifest,
        report: &Reporter,
    ) -> Result<Box<dyn Staged>> {
        self.backend.stage(next.sandbox, next, report).await
    }

    async fn start(&self, launch: &Launch<'_>, _: &Reporter) -> Result<Started> {
        (self.backend.start_with(launch, Some(self.names.clone()))).await
    }
}

struct MemoryCapturer {
    store: Store,
    group: Option<Box<GroupSpec>>,
    files: Arc<Mutex<Names>>,
    /// The files of the last checkpoint, if they are known.
    saved: Option<Names>,
    pending: Option<Names>,
}

impl MemoryCapturer {
    async fn store_files(
        &self,
        names: &Names,
        request: &CaptureRequest<'_>,
    ) -> Result<FileSummary> {
        let text = String::from_iter(names.iter().map(|name| format!("{name}\n")));
        let bytes = text.len() as u64;
        let edit = FileEdit {
            action: Action::Write(Content::Inline(text.into())),
            target: VolumeTarget {
                path: NAMES_FILE.into(),
                ..VolumeTarget::default()
            },
            now_ms: 0,
        };
        let store = self.store.clone();
        let mut sink = request.upload.sink();
        let tree = tasks::spawn_blocking(move || {
            let source = &mut store.fetcher();
            let access = &mut TreeAccess {
                key: &store.key,
                source,
                sink: &mut sink,
            };
            let edited = edit_file(access, &Subtree::new(0o755, 0), &edit)?;
            edited.tree.store(access)
        });
        Ok(FileSummary {
            tree: tree.await??,
            bytes,
            read_bytes: bytes,
            changes: None,
            ignorable: None,
        })
    }
}

#[async_trait]
impl Capturer for MemoryCapturer {
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        if let (Some(plan), None) = (&self.group, request.previous) {
            join_images(&self.store, plan, request.upload.sink()).await?;
        }
        let names = self.files.lock().clone();
        request.turn.end_capture();
        let mut files = None;
        if request.previous.is_none() || self.saved.as_ref() != Some(&names) {
            files = Some(self.store_files(&names, request).await?);
        }
        self.pending = Some(names);
        Ok(Capture {
            files,
            processes: None,
            lacks_processes: None,
            dumped: false,
            kept_dump_at: None,
            observed_at: Instant::now(),
            captured_at: Instant::now(),
            frozen_for: Duration::ZERO,
            reasons: Vec::new(),
            happened: Vec::new(),
            not_covered: Vec::new(),
            connections: Vec::new(),
            beside_tree: Vec::new(),
        })
    }

    async fn allow_commit(&self, _: &Capture) -> Result<()> {
        Ok(())
    }

    async fn remember(&mut self, _: Option<HashSet<ChunkName>>) -> Result<()> {
        self.saved = self.pending.take();
        Ok(())
    }

    fn forget(&mut self) {
        self.saved = None;
    }

    fn knows_files(&self) -> bool {
        self.saved.is_some()
    }

    async fn read_activity(&self, _: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity {
        ProcessActivity::Rested
    }

    async fn read_files(&mut self) -> Result<TreeIndex> {
        Err(describe_missing_step("read_files"))
    }
}
