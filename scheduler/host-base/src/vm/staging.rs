//! Puts the files of a microVM into a directory that becomes that of its sandbox: the image, and
//! either a stored machine, or a template with a disk that is computed from the tree.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::dump_tree::DumpTree;
use tidepool_fs::erofs::{ImageTree, measure_contents, measure_metadata, write_whole};
use tidepool_proto::manifest::{Manifest, ProcessImage};
use tidepool_proto::recipe::Recipe;
use tidepool_proto::{ErrorKind, SandboxId, TreeId};
use tidepool_runtime::SandboxSpec;
use tidepool_runtime::vm::{Accelerator, CpuModel, Shape, find_kvm_defect};

use crate::backend::{Launch, offer_files_only, offer_salvage};
use crate::disks::computed::DiskOrder;
use crate::disks::sandbox_disk::{BLOCK, choose_size, write_empty_disk};
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::history::restore_error;
use crate::vm::cache::SHORT_LIVED;
use crate::vm::host::{DEVICES, DISK, IMAGE, MEMORY, VmHost, create_file};
use crate::vm::machine::{DESCRIPTION, Description, VERSION};
use crate::vm::templates::{create_scratch, link_template};
use crate::vm::trial::prove_tracking;

/// The place of the files in a sandbox's directory.
pub(super) const FILES: &str = "vm";
const IMAGE_DIGEST: &str = "image-digest";
/// The guest maps its memory and its image in such units.
const UNIT: u64 = 2 << 20;

pub(super) enum Contents {
    /// A template, with an empty disk or with these files.
    Files(Option<Arc<TreeIndex>>),
    Machine {
        description: Description,
        memory: Recipe,
        disk: Recipe,
    },
}

pub(super) struct StagedVm {
    pub(super) host: Arc<VmHost>,
    pub(super) dir: StagingDir,
    pub(super) shape: Shape,
    pub(super) image_digest: String,
    pub(super) contents: Contents,
    pub(super) trees: Option<(TreeId, Option<TreeId>)>,
    pub(super) fetched_bytes: u64,
}

pub(super) fn list_trees(manifest: &Manifest) -> (TreeId, Option<TreeId>) {
    (
        manifest.upper,
        manifest.processes.as_ref().map(|image| image.tree),
    )
}

/// Rounds the limits of a sandbox to sizes that a guest can have. The image comes later.
fn choose_shape(spec: &SandboxSpec, accelerator: Accelerator, cpu_model: CpuModel) -> Shape {
    Shape {
        accelerator,
        cpu_model,
        cpus: spec.cpu_millis.map_or(1, |millis| millis.div_ceil(1000)),
        memory_bytes: spec.memory_bytes.unwrap_or_default() / UNIT * UNIT,
        disk_bytes: choose_size(spec.disk_bytes.unwrap_or_default()) / BLOCK * BLOCK,
        image_bytes: 0,
    }
}

impl StagedVm {
    fn begin(host: &Arc<VmHost>, id: SandboxId, spec: &SandboxSpec) -> Result<Self> {
        let dir = StagingDir::create(&host.staging_dir, &format!("{id}."))?;
        fs::create_dir(dir.path().join(FILES)).context("making the directory of a microVM")?;
        let shape = choose_shape(spec, host.setup.accelerator, host.setup.cpu_model);
        Ok(Self {
            host: host.clone(),
            dir,
            shape,
            image_digest: String::new(),
            contents: Contents::Files(None),
            trees: None,
            fetched_bytes: 0,
        })
    }

    fn files(&self) -> PathBuf {
        self.dir.path().join(FILES)
    }

    pub(super) async fn of_image(
        host: &Arc<VmHost>,
        launch: &Launch<'_>,
        report: &Reporter,
    ) -> Result<Self> {
        let mut this = Self::begin(host, launch.id, launch.spec)?;
        let (disk, limit) = (
            create_file(&this.files().join(DISK), this.shape.disk_bytes)?,
            launch.spec.disk_bytes,
        );
        tasks::spawn_blocking(move || write_empty_disk(&disk, limit.unwrap_or_default())).await??;
        this.add_template(launch.image, report).await?;
        Ok(this)
    }

    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) async fn of_checkpoint(
        host: &Arc<VmHost>,
        id: SandboxId,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<Self> {
        let spec = host.store.open_spec(manifest)?;
        let mut this = Self {
            trees: Some(list_trees(manifest)),
            ..Self::begin(host, id, &spec)?
        };
        if let Some(machine) = &manifest.processes {
            this.add_machine(manifest, machine, report)
                .await
                .map_err(offer_files_only)?;
            return Ok(this);
        }
        let limit = spec.disk_bytes.unwrap_or_default();
        report.progress("fetching files", 0, Some(manifest.upper_bytes));
        let order = DiskOrder {
            sandbox: id,
            dir: this.files(),
            tree: manifest.upper,
            limit,
            lazy_from: None,
        };
        let (disk, disks) = (
            create_file(&order.dir.join(DISK), this.shape.disk_bytes)?,
            host.disks.clone(),
        );
        let computed =
            tasks::spawn_blocking(move || disks.computed.write_unmounted(&order, &disk)).await?;
        let (index, fetched_bytes) = computed.map_err(offer_salvage).context("restoring files")?;
        (this.contents, this.fetched_bytes) = (Contents::Files(Some(index.into())), fetched_bytes);
        this.add_template(manifest.image, report).await?;
        Ok(this)
    }

    async fn add_image(&mut self, image: TreeId, report: &Reporter) -> Result<()> {
        let host = self.host.clone();
        let write = |new: PathBuf| async move {
            report.progress("fetching the image", 0, None);
            tasks::spawn_blocking(move || write_image(&host, image, &new))
                .await?
                .context("fetching the image")
        };
        self.host
            .cache
            .link(&format!("image-{image}"), &self.files(), write)
            .await?;
        self.shape.image_bytes = fs::metadata(self.files().join(IMAGE))
            .context("reading an image")?
            .len();
        self.image_digest =
            fs::read_to_string(self.files().join(IMAGE_DIGEST)).context("reading an image")?;
        Ok(())
    }

    async fn add_template(&mut self, image: TreeId, report: &Reporter) -> Result<()> {
        self.add_image(image, report).await?;
        report.progress("booting", 0, None);
        link_template(&self.host, image, self.shape, &self.files()).await?;
        if let Some(trial) = self.prepare_trial(image)? {
            trial.await;
        }
        Ok(())
    }

    fn prepare_trial(&self, image: TreeId) -> Result<Option<impl Future<Output = ()> + use<>>> {
        if self.host.proof.initialized() {
            return Ok(None);
        }
        let scratch = create_scratch(&self.host, self.shape, &self.files())?;
        Ok(Some(prove_tracking(
            self.host.clone(),
            image,
            self.shape,
            scratch,
        )))
    }

    async fn add_machine(
        &mut self,
        manifest: &Manifest,
        machine: &ProcessImage,
        report: &Reporter,
    ) -> Result<()> {
        let (host, tree, upper) = (self.host.clone(), machine.tree, manifest.upper);
        let (description, memory, disk) =
            tasks::spawn_blocking(move || open_machine(&host, tree, upper)).await??;
        check_cpu(&self.host, description.shape.cpu_model).await?;
        let _space = self
            .host
            .disks
            .space
            .promise(machine.bytes, "the checkpoint")?;
        report.progress("fetching the machine", 0, Some(machine.bytes));
        let of_disk = fetch_files(&self.host, tree, &[DISK], self.files()).await?;
        let mut of_memory = 0;
        let (name, cache) = (format!("{SHORT_LIVED}{tree}"), &self.host.cache);
        cache
            .link(&name, &self.files(), |new| async {
                of_memory = fetch_files(&self.host, tree, &[MEMORY, DEVICES], new).await?;
                Ok(())
            })
            .await?;
        (self.shape, self.fetched_bytes) = (description.shape, of_disk + of_memory);
        self.add_image(manifest.image, report).await?;
        if self.image_digest != description.image_digest {
            return Err(HostError::failed(
                "this release lays the image out otherwise than the saved machine knows it",
            ));
        }
        self.contents = Contents::Machine {
            description,
            memory,
            disk,
        };
        // The trial may need a boot, for which a failover does not wait.
        drop(self.prepare_trial(manifest.image)?.map(tasks::spawn));
        Ok(())
    }
}

fn write_image(host: &VmHost, image: TreeId, dir: &Path) -> Result<()> {
    let (file, mut source) = (create_file(&dir.join(IMAGE), 0)?, host.store.fetcher());
    let tree = ImageTree::load(image, &mut source).map_err(|e| restore_error(&e))?;
    let sizes = measure_contents(&tree, &mut source).map_err(|e| restore_error(&e))?;
    let bytes = measure_metadata(&tree) + sizes.iter().sum::<u64>();
    let _space = host.disks.space.promise_image(bytes)?;
    write_whole(&tree, &file, &mut source).map_err(|e| restore_error(&e))?;
    let padded = file
        .metadata()
        .and_then(|status| file.set_len(status.len().next_multiple_of(UNIT)));
    padded.context("sizing an image")?;
    let note_digest = || {
        let digest = blake3::Hasher::new()
            .update_reader(fs::File::open(dir.join(IMAGE))?)?
            .finalize();
        fs::write(dir.join(IMAGE_DIGEST), digest.to_string())
    };
    note_digest().context("hashing an image")
}

/// Checks that this host can run a machine, and returns the recipes of its memory and its disk too.
fn open_machine(
    host: &VmHost,
    tree: TreeId,
    upper: TreeId,
) -> Result<(Description, Recipe, Recipe)> {
    let read = || {
        let mut dump = DumpTree::load(tree, host.store.fetcher())?;
        Ok((
            dump.read_files(|name| name == DESCRIPTION)?,
            dump.read_recipes(|_| true)?,
        ))
    };
    let (files, mut recipes) = read().map_err(|e| restore_error(&e))?;
    let json = files.get(DESCRIPTION).map_or(&[][..], |json| json);
    let description = read_description(json, host.setup.accelerator, &host.setup.cpu_vendor)?;
    match (recipes.remove(MEMORY), recipes.remove(DISK)) {
        (Some(memory), Some(disk)) if description.upper == upper => Ok((description, memory, disk)),
        _ => Err(HostError::failed(
            "the saved machine does not belong to the checkpoint's files",
        )),
    }
}

/// Reads the description of a machine, and refuses a machine that a host of this kind cannot run.
fn read_description(json: &[u8], accelerator: Accelerator, vendor: &str) -> Result<Description> {
    let description = serde_json::from_slice::<Description>(json).ok();
    let why = match description.filter(|found| found.version <= VERSION) {
        Some(found) if found.shape.accelerator == accelerator && found.cpu_vendor == vendor => {
            return Ok(found);
        }
        Some(_) => "it ran with another accelerator, or on a CPU of another maker",
        None => "it is of a later release",
    };
    Err(refuse_machine(why))
}

/// Tries a model that this host has not chosen. If the trial cannot run, the start decides.
async fn check_cpu(host: &VmHost, model: CpuModel) -> Result<()> {
    if ![CpuModel::Basic, host.setup.cpu_model].contains(&model)
        && let Ok(Some(defect)) = find_kvm_defect(&host.setup.programs, model).await
    {
        let why = format!("it has the CPU model {}, and {defect}", model.name());
        return Err(refuse_machine(&why));
    }
    Ok(())
}

fn refuse_machine(why: &str) -> HostError {
    let text = format!("this host cannot run the saved machine: {why}");
    HostError::new(ErrorKind::Unavailable, text).about_processes()
}

/// Writes some files of a machine to an empty directory. Returns the bytes that came from the store.
async fn fetch_files(
    host: &VmHost,
    tree: TreeId,
    names: &'static [&str],
    dir: PathBuf,
) -> Result<u64> {
    let (source, key) = (host.store.fetcher(), host.store.key.clone());
    let fetched = source.fetched();
    let restore = move || {
        DumpTree::load(tree, source)?
            .keep_only(names)
            .restore(&key, &dir)
    };
    tasks::spawn_blocking(restore)
        .await?
        .map_err(|e| restore_error(&e))?;
    Ok(fetched.load(Relaxed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use Accelerator::{Kvm, Tcg};

    #[test]
    fn guest_gets_whole_cpus_no_more_memory_than_its_limit_and_room_for_its_files() {
        let spec = SandboxSpec {
            cpu_millis: Some(1001),
            memory_bytes: Some((257 << 20) + 5),
            disk_bytes: Some((1 << 30) + 5),
            ..SandboxSpec::default()
        };
        let shape = choose_shape(&spec, Tcg, CpuModel::Basic);
        assert_eq!((shape.cpus, shape.memory_bytes), (2, 256 << 20));
        assert!(shape.disk_bytes > 1 << 30 && shape.disk_bytes.is_multiple_of(BLOCK));
        assert_eq!(
            choose_shape(&SandboxSpec::default(), Tcg, CpuModel::Basic).cpus,
            1
        );
    }

    #[test]
    fn machine_of_version_1_has_the_basic_cpu() {
        let json = serde_json::json!({
            "version": 1, "cpu_vendor": "AMD", "image_digest": "", "upper": TreeId([1; 32]),
            "serial": 1,
            "shape": {
                "accelerator": "kvm", "cpus": 1,
                "memory_bytes": 2, "image_bytes": 3, "disk_bytes": 4
            },
        });
        let found = read_description(json.to_string().as_bytes(), Kvm, "AMD");
        assert_eq!(found.unwrap().shape.cpu_model, CpuModel::Basic);
    }

    #[test]
    fn machine_of_another_kind_of_host_is_left_to_other_hosts_with_the_reason() {
        let encode = |version| {
            let description = Description {
                version,
                shape: choose_shape(&SandboxSpec::default(), Kvm, CpuModel::Zen),
                qemu: None,
                cpu_vendor: "AMD".into(),
                image_digest: String::new(),
                upper: TreeId([1; 32]),
                serial: tidepool_guest::messages::Serial(1),
            };
            serde_json::to_vec(&description).unwrap()
        };
        assert!(read_description(&encode(VERSION), Kvm, "AMD").is_ok());
        for (json, accelerator, vendor, why) in [
            (encode(VERSION), Tcg, "AMD", "another accelerator"),
            (encode(VERSION), Kvm, "Intel", "another maker"),
            (encode(VERSION + 1), Kvm, "AMD", "later release"),
            (Vec::new(), Kvm, "AMD", "later release"),
        ] {
            let refusal = read_description(&json, accelerator, vendor).err().unwrap();
            assert!(refusal.message.contains(why), "{}", refusal.message);
            assert!(refusal.kind == ErrorKind::Unavailable && refusal.concerns_processes);
        }
    }
}
