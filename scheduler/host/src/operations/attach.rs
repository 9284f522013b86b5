//! Volumes and mounted images in a new sandbox. `create.rs` calls this.
//!
//! Their directories become the sandbox's first upper, and it starts as from a checkpoint without
//! processes. See `docs/design/94-volumes.md`.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use tidepool_fs::subtree::{MountPoint, Subtree, Totals, build_upper};
use tidepool_proto::api::volumes::{AttachedVolume, VolumeAccess, VolumeWriter};
use tidepool_proto::api::{CreateSandbox, ImageInfo, ResultDurability};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::Verdict;
use tidepool_proto::{Epoch, GcRound, TreeId, needs};
use tidepool_runtime::BoundDir;

use crate::backend::BEFORE_CREATION;
use crate::egress::trust::install_authority;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::{RunningSandbox, Sandbox};
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::volumes::trees::{Pinned, edit_trees, read_trees};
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
    /// The lowest round of the collection in which one of their sources was in the store.
    round: GcRound,
    upper: Upper,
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

impl Attachments {
    /// Reads the volumes and images of a request. Returns `None` if it has none.
    pub(super) async fn prepare(
        host: &Host,
        request: &CreateSandbox,
        image: &ImageInfo,
        report: &Reporter,
    ) -> Result<Option<Self>> {
        if !request.has_volumes() {
            return Ok(None);
        }
        let (volumes, mut mounts) = (Volumes(&host.store), Vec::new());
        let mut round = host
            .images
            .load_image_round(&image.name, image.tree)
            .await?;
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
        // The path of a host mount may be that of a file, or be refused later.
        for of_host in &request.mounts {
            let point = find_point(host, image, &of_host.target).await;
            paths.push(point.map_or_else(|_| of_host.target.clone(), |point| point.path()));
        }
        check_overlaps(&paths, mounts.len())?;
        let upper = store_upper(host, &mounts).await?;
        Ok(Some(Self {
            mounts,
            round,
            upper,
        }))
    }

    /// Gives a new sandbox its mounts, and a disk that holds their files beyond its limit.
    pub(super) fn add_to(&self, record: &mut SandboxRecord) -> Result<()> {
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
        if !record.needs.iter().any(|need| need == needs::VOLUMES) {
            record.needs.push(needs::VOLUMES.into());
        }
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
        let running = launcher.start_staged(sandbox, epoch, &manifest, (staged, None), report);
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
                path: mount.info.path.clone(),
            };
            let files = Volumes(&host.store).claim(&mount.info.name, &writer);
            let files = files.await?;
            is_outdated |= files != mount.files;
            mount.files = files;
        }
        if is_outdated {
            self.upper = store_upper(host, &self.mounts).await?;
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

    fn is_written(&self) -> bool {
        self.info.access == VolumeAccess::Write
    }
}

/// An empty volume that the sandbox writes begins with the files of the image, as under Docker.
async fn store_upper(host: &Host, mounts: &[Mount]) -> Result<Upper> {
    let choose_files = |mount: &Mount| match mount.files.clone() {
        files if mount.is_written() => (mount.point.clone(), mount.point.fill_if_empty(files)),
        files => (mount.point.clone(), files),
    };
    let dirs = Vec::from_iter(mounts.iter().map(choose_files));
    let built = edit_trees(&host.store, move |access| build_upper(access, &dirs));
    let ((tree, totals), pinned) = built.await.context("reading the volumes")?;
    Ok(Upper {
        tree,
        totals,
        pinned,
    })
}

async fn find_point(host: &Host, image: &ImageInfo, path: &str) -> Result<MountPoint> {
    let refuse = |why: &str| HostError::invalid(format!("cannot mount at \"{path:.300}\": {why}"));
    if !path.starts_with('/') {
        return Err(refuse("the path is not absolute"));
    }
    let (tree, own) = (image.tree, path.to_owned());
    let point = read_trees(&host.store, move |source| {
        MountPoint::resolve(source, tree, &own)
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
