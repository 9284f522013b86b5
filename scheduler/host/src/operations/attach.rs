//! The first files of a new sandbox: named volumes, mounted images, and the volumes of a group.
//! `create.rs` calls this.
//!
//! Their directories become the sandbox's first upper, and it starts as from a checkpoint without
//! processes. See `docs/design/94-volumes.md`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use tidepool_fs::subtree::{MountPoint, Subtree, Totals, TreeAccess, build_upper};
use tidepool_proto::api::volumes::{AttachedVolume, VolumeAccess, VolumeWriter};
use tidepool_proto::api::{CreateSandbox, ResultDurability};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::Verdict;
use tidepool_proto::{Epoch, GcRound, TreeId};
use tidepool_runtime::BoundDir;
use tidepool_scheduler_core::groups::find_default;
use tidepool_scheduler_core::incident_book::IncidentBook;

use crate::backend::BEFORE_CREATION;
use crate::egress::trust::install_authority;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::operations::groups::volumes::OwnVolumes;
use crate::progress::Reporter;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::{RunningSandbox, Sandbox};
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::volumes::trees::{Pinned, edit_trees_with, read_trees};
use crate::volumes::{Volumes, describe_second_writer};

const MAX_MOUNTS: usize = 16;
const MAX_DEPTH: usize = 16;

struct Mount {
    info: AttachedVolume,
    point: MountPoint,
    files: Subtree,
}

/// The first files of a new sandbox.
pub(super) struct Attachments {
    mounts: Vec<Mount>,
    /// In a group, the mounts lie in this service.
    service: Option<String>,
    own: Option<StoredVolumes>,
    /// The lowest round of the collection in which one of their sources was in the store.
    round: GcRound,
    upper: Upper,
}

/// The first files of a group's own volumes.
struct StoredVolumes {
    dirs: Vec<(MountPoint, Subtree)>,
    pinned: Pinned,
}

struct Upper {
    tree: TreeId,
    totals: Totals,
    pinned: Pinned,
}

/// Refuses the settings that cannot go together with volumes, before anything is pulled.
pub(super) fn check_request(request: &CreateSandbox) -> Result<()> {
    let mut written = request.volumes.iter().filter(|mount| !mount.read_only);
    let is_written_twice = |name: &str| written.clone().filter(|m| m.name == name).count() > 1;
    let text = if request.volumes.len() + request.image_mounts.len() > MAX_MOUNTS {
        format!("a sandbox has at most {MAX_MOUNTS} volumes and mounted images")
    } else if let Some(twice) = written.clone().find(|m| is_written_twice(m.name.as_str())) {
        format!(
            "the volume {:.100} can be written at only one path",
            twice.name
        )
    } else if request.durability == ResultDurability::Journaled && written.next().is_some() {
        "the writer of a volume cannot have --durability journaled: others would miss the files \
         of a result that has returned"
            .into()
    } else {
        return Ok(());
    };
    Err(HostError::invalid(text))
}

/// Lists how a request wants to use its volumes and mounted images.
pub(super) fn list_accesses(request: &CreateSandbox) -> Vec<VolumeAccess> {
    let volumes = request.volumes.iter().map(|mount| match mount.read_only {
        true => VolumeAccess::Read,
        false => VolumeAccess::Write,
    });
    let images = request.image_mounts.iter().map(|_| VolumeAccess::Image);
    volumes.chain(images).collect()
}

impl Attachments {
    /// Reads the volumes and images of a request, and adds them to the record. Returns `None` if
    /// the sandbox begins with only its images.
    pub(super) async fn prepare(
        host: &Host,
        request: &CreateSandbox,
        record: &mut SandboxRecord,
        own: Option<OwnVolumes>,
        report: &Reporter,
    ) -> Result<Option<Self>> {
        let own = own.filter(|own| !own.list_names().is_empty());
        if !request.has_volumes() && own.is_none() {
            return Ok(None);
        }
        let images = record.list_images();
        let mut round = GcRound::NONE;
        for (name, tree) in &images {
            round = round.lower(host.images.load_image_round(name, *tree).await?);
        }
        for context in own
            .iter()
            .flat_map(OwnVolumes::list_contexts)
            .cloned()
            .collect::<Vec<_>>()
        {
            round = round.lower(
                host.images
                    .load_image_round(&context.name, context.tree)
                    .await?,
            );
        }
        let default = (record.spec.group.as_ref()).map_or(0, |plan| find_default(&plan.group));
        let image = images[default].1;
        let volumes = Volumes(&host.store);
        let mut mounts = Vec::new();
        for wanted in &request.volumes {
            let (name, version) = (&wanted.name, volumes.read(&wanted.name).await?);
            let access = match &version.writer {
                _ if wanted.read_only => VolumeAccess::Read,
                // An earlier try of this request may be the writer.
                Some(writer) if writer.sandbox != request.name => {
                    return Err(describe_second_writer(name, writer));
                }
                _ => VolumeAccess::Write,
            };
            round = round.lower(version.round);
            let point = find_point(host, image, &wanted.path).await?;
            mounts.push(Mount::new(name, access, point, version.files));
        }
        for wanted in &request.image_mounts {
            let found = host.images.obtain_image(&wanted.image, report).await?;
            round = round.lower(
                host.images
                    .load_image_round(&found.name, found.tree)
                    .await?,
            );
            let files = volumes.load_tree(found.tree).await?;
            let point = find_point(host, image, &wanted.path).await?;
            mounts.push(Mount::new(&found.name, VolumeAccess::Image, point, files));
        }
        let mut paths = Vec::from_iter(mounts.iter().map(|mount| mount.info.path.clone()));
        let service = record.choose_service(None)?;
        let mut others = Vec::from_iter(request.mounts.iter().map(|mount| &mount.target));
        others.extend(request.tmpfs.iter().map(|tmpfs| &tmpfs.target));
        if let Some(service) = service {
            others.extend(service.mounts.iter().map(|mount| &mount.target));
            others.extend(service.tmpfs.iter().map(|tmpfs| &tmpfs.target));
        }
        // The path of another mount may be that of a file, or be refused later.
        for target in others.into_iter().filter(|_| request.has_volumes()) {
            let point = find_point(host, image, target).await;
            paths.push(point.map_or_else(|_| target.clone(), |point| point.path()));
        }
        check_overlaps(&paths, mounts.len())?;
        let service = service.map(|service| service.name.clone());
        let own = match own {
            Some(own) => Some(store_volumes(host, own).await?),
            None => None,
        };
        if let Some(own) = &own {
            round = round.lower(own.pinned.round());
        }
        let upper = store_upper(host, &mounts, service.as_deref(), own.as_ref()).await?;
        let attachments = Self {
            mounts,
            service,
            own,
            round,
            upper,
        };
        if request.has_volumes() {
            attachments.add_to(record)?;
        }
        Ok(Some(attachments))
    }

    /// Gives a new sandbox its mounts, and a disk that holds their files beyond its limit.
    fn add_to(&self, record: &mut SandboxRecord) -> Result<()> {
        // The order of paths puts a directory before those in it.
        let mut dirs = BTreeMap::new();
        for mount in &self.mounts {
            // A renamed parent would take the volume away from its path.
            dirs.extend(
                mount
                    .point
                    .list_new_parents()
                    .into_iter()
                    .zip([false; MAX_DEPTH]),
            );
            dirs.insert(mount.point.path(), !mount.is_written());
            record.volumes.push(mount.info.clone());
        }
        let bind = |(path, read_only): (String, bool)| BoundDir {
            path: path.into(),
            read_only,
        };
        let (spec, added) = (&mut record.spec, self.upper.totals.count_disk_bytes());
        spec.bound_dirs = dirs.into_iter().map(bind).collect();
        spec.disk_bytes = spec.disk_bytes.map(|limit| limit.saturating_add(added));
        Ok(record.spec.validate()?)
    }

    /// Makes a registered sandbox the writer of its volumes, and starts it. Keep `self` until the
    /// first commit.
    pub(super) async fn start(
        &mut self,
        host: &Host,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        self.claim_volumes(host, sandbox).await?;
        let record = &sandbox.record;
        let manifest = Manifest {
            sandbox: sandbox.id,
            epoch,
            turn: BEFORE_CREATION,
            parent: None,
            created_ms: record.created_ms,
            verdict: Verdict::Files,
            domain: record.domain.clone(),
            image_name: record.image_name.clone(),
            image: record.image,
            upper: self.upper.tree,
            processes: None,
            spec: (host.store).seal_spec(&record.spec, &CheckpointNotes::default()),
            init_nonce: record.init_nonce,
            upper_bytes: self.upper.totals.bytes,
        };
        let staged = host.stage(sandbox.id, &manifest, None, report).await?;
        let launcher = &host.launcher;
        let start = (staged, None, IncidentBook::default());
        let running = launcher.start_staged(sandbox, epoch, &manifest, start, report);
        let running = running.await?;
        install_authority(host, sandbox, &running).await?;
        Ok(running)
    }

    /// Returns the round on which the first commit rests.
    pub(super) fn round(&self) -> GcRound {
        self.round.lower(self.upper.pinned.round())
    }

    /// The older round also protects newer files, since these were in the store at a later one.
    async fn claim_volumes(&mut self, host: &Host, sandbox: &Sandbox) -> Result<()> {
        let mut is_outdated = false;
        for mount in self.mounts.iter_mut().filter(|mount| mount.is_written()) {
            let writer = VolumeWriter {
                sandbox: sandbox.record.name.clone(),
                id: sandbox.id,
                path: mount.locate(self.service.as_deref()).path(),
            };
            let files = Volumes(&host.store).claim(&mount.info.name, &writer);
            let files = files.await?;
            is_outdated |= files != mount.files;
            mount.files = files;
        }
        if is_outdated {
            let service = self.service.as_deref();
            self.upper = store_upper(host, &self.mounts, service, self.own.as_ref()).await?;
        }
        Ok(())
    }
}

impl Mount {
    fn new(name: &str, access: VolumeAccess, point: MountPoint, files: Subtree) -> Self {
        let (name, path) = (name.to_owned(), point.path());
        let info = AttachedVolume { name, path, access };
        Self { info, point, files }
    }

    /// Returns its place among all files of the sandbox.
    fn locate(&self, service: Option<&str>) -> MountPoint {
        match service {
            Some(service) => self.point.clone().below(service),
            None => self.point.clone(),
        }
    }

    fn is_written(&self) -> bool {
        self.info.access == VolumeAccess::Write
    }
}

/// This is an edit of its own, because an edit cannot read the chunks that it has made.
async fn store_volumes(host: &Host, own: OwnVolumes) -> Result<StoredVolumes> {
    let (dirs, pinned) = edit_trees_with(&host.store, move |access| own.load(access)).await?;
    Ok(StoredVolumes { dirs, pinned })
}

/// An empty volume that the sandbox writes begins with the files of the image, as under Docker.
async fn store_upper(
    host: &Host,
    mounts: &[Mount],
    service: Option<&str>,
    own: Option<&StoredVolumes>,
) -> Result<Upper> {
    let choose_files = |mount: &Mount| match mount.files.clone() {
        files if mount.is_written() => (mount.locate(service), mount.point.fill_if_empty(files)),
        files => (mount.locate(service), files),
    };
    let mut dirs = Vec::from_iter(mounts.iter().map(choose_files));
    dirs.extend(own.iter().flat_map(|own| own.dirs.clone()));
    let build = move |access: &mut TreeAccess<'_>| {
        let built = build_upper(access, &dirs).map_err(HostError::from);
        built.context("reading the volumes")
    };
    let ((tree, totals), pinned) = edit_trees_with(&host.store, build).await?;
    Ok(Upper {
        tree,
        totals,
        pinned,
    })
}

async fn find_point(host: &Host, image: TreeId, path: &str) -> Result<MountPoint> {
    let refuse = |why: &str| HostError::invalid(format!("cannot mount at \"{path:.300}\": {why}"));
    if !path.starts_with('/') {
        return Err(refuse("the path is not absolute"));
    }
    let own = path.to_owned();
    let point = read_trees(&host.store, move |source| {
        MountPoint::resolve(source, image, &own)
    });
    let point = point.await.context("finding the place of a mount")?;
    if point.path().matches('/').count() > MAX_DEPTH {
        return Err(refuse(&format!("it has over {MAX_DEPTH} levels")));
    }
    Ok(point)
}

/// Refuses a path among the first `count` that lies in any other, or has another in it.
fn check_overlaps(paths: &[String], count: usize) -> Result<()> {
    for (position, path) in paths[..count].iter().enumerate() {
        let mut later = paths[position + 1..].iter();
        if let Some(other) = later.find(|other| overlap(path, other)) {
            return Err(HostError::invalid(format!(
                "the mounts at {path:.300} and {other:.300} overlap; choose separate directories"
            )));
        }
    }
    Ok(())
}

fn overlap(one: &str, other: &str) -> bool {
    Path::new(one).starts_with(other) || Path::new(other).starts_with(one)
}
