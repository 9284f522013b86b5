//! Templates: guests that have booted and loaded their probes, but have not touched their disk. Each
//! microVM without a stored machine starts from the one of its image and shape.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::TreeId;
use tidepool_proto::api::Isolation;
use tidepool_runtime::signs_of_life::is_alive;
use tidepool_runtime::vm::{Origin, Shape, VmOrder};
use tidepool_runtime::{INIT_BINARY, SandboxName, SandboxSpec};
use tidepool_scheduler_core::chunking::is_zero;
use tidepool_scheduler_core::pages::PAGE;

use crate::backend::BUILD_PREFIX;
use crate::error::{Context, Result};
use crate::state::state_dir::StagingDir;
use crate::vm::guest::{Guest, Identity};
use crate::vm::host::{DEVICES, DISK, IMAGE, MEMORY, VmHost, create_file};
use crate::vm::link::Link;
use crate::vm::machine::copy_pages;

const BOOT_TIME: Duration = Duration::from_secs(600);
const BOOT_POLL: Duration = Duration::from_millis(50);

/// Adds the memory and the devices of a template to a directory that has its image.
pub(super) async fn link_template(
    host: &Arc<VmHost>,
    image: TreeId,
    shape: Shape,
    dir: &Path,
) -> Result<()> {
    let name = format!(
        "template-{image}-{}-{}-{}-{}",
        shape.cpu_model.name(),
        shape.cpus,
        shape.memory_bytes,
        shape.disk_bytes
    );
    let linked = host
        .cache
        .link(&name, dir, |new| make_template(host, shape, dir, new));
    linked.await.context("booting a microVM")
}

/// Makes a directory with the image in `source` and a blank disk.
pub(super) fn create_scratch(host: &VmHost, shape: Shape, source: &Path) -> Result<StagingDir> {
    let dir = StagingDir::create(&host.staging_dir, BUILD_PREFIX)?;
    fs::hard_link(source.join(IMAGE), dir.path().join(IMAGE)).context("linking an image")?;
    create_file(&dir.path().join(DISK), shape.disk_bytes)?;
    Ok(dir)
}

/// Runs a guest without a sandbox, and ends it also if the caller is cancelled.
pub(super) async fn with_scratch_guest<T: Send + 'static>(
    host: &VmHost,
    order: VmOrder,
    work: impl FnOnce(&Guest) -> Result<T> + Send + 'static,
) -> Result<T> {
    let (vms, instance) = (host.vms.clone(), rand::random());
    let name = SandboxName::new(&format!("{BUILD_PREFIX}vm-{instance:x}"))?;
    let run = async move {
        let spec = SandboxSpec {
            isolation: Isolation::Vm,
            ..SandboxSpec::default()
        };
        let identity = Identity {
            instance,
            shape: order.shape,
            fork_name: None,
            image_digest: String::new(),
        };
        let result = Guest::new(vms.start_vm(&name, &spec, order).await?, identity)
            .work(work)
            .await;
        vms.resources().destroy(&name).await?;
        result
    };
    tasks::spawn(run).await?
}

async fn make_template(
    host: &Arc<VmHost>,
    shape: Shape,
    source: &Path,
    template: PathBuf,
) -> Result<()> {
    let _space = host.disks.space.promise(
        (128 << 20) + shape.memory_bytes / 32,
        "the template of a microVM",
    )?;
    let scratch = create_scratch(host, shape, source)?;
    create_file(&scratch.path().join(MEMORY), shape.memory_bytes)?;
    let (initrd, own) = (scratch.path().join("initrd"), host.clone());
    let file = create_file(&initrd, 0)?;
    tasks::spawn_blocking(move || write_initrd(&own, file))
        .await?
        .context("making an initrd")?;
    let order = VmOrder {
        origin: Origin::Initrd(initrd),
        ..host.build_order(shape, scratch.path())
    };
    let boot = move |guest: &Guest| {
        wait_for_agent(guest)?;
        let memory = create_file(&template.join(MEMORY), shape.memory_bytes)?;
        save_guest(guest, &memory, &template.join(DEVICES)).context("saving a template")
    };
    with_scratch_guest(host, order, boot).await
}

/// Appends this release's programs to the bundled initrd, as a cpio archive of the form `newc`.
fn write_initrd(host: &VmHost, mut out: fs::File) -> io::Result<()> {
    let (mut bytes, agent) = (
        fs::read(host.setup.programs.join("initrd"))?,
        fs::read(&host.setup.agent)?,
    );
    for (name, content) in [
        ("init", &agent[..]),
        (tidepool_guest::INIT_PATH, INIT_BINARY),
        ("TRAILER!!!", &[]),
    ] {
        let fields = [
            0,
            0o100_755,
            0,
            0,
            1,
            0,
            content.len(),
            0,
            0,
            0,
            0,
            name.len() + 1,
            0,
        ];
        let head = format!(
            "070701{}{name}\0",
            fields.map(|field| format!("{field:08x}")).concat()
        );
        for part in [head.as_bytes(), content] {
            bytes.resize(bytes.len().next_multiple_of(4), 0);
            bytes.extend_from_slice(part);
        }
    }
    out.write_all(&bytes)
}

fn wait_for_agent(guest: &Guest) -> Result<()> {
    let began = Instant::now();
    guest.open_monitor()?.go_on().context("starting QEMU")?;
    while let Err(e) = Link::open(&guest.vm, None, BOOT_POLL) {
        if !is_alive(guest.vm.pid()) || began.elapsed() > BOOT_TIME {
            return Err(e);
        }
        std::thread::sleep(BOOT_POLL);
    }
    tracing::info!(
        boot_ms = began.elapsed().as_millis(),
        "booted a template for microVMs"
    );
    guest.wake(false)?;
    guest
        .hang_up()
        .context("closing the connections of a template")
}

fn save_guest(guest: &Guest, to: &fs::File, devices: &Path) -> io::Result<()> {
    let (mut monitor, memory) = (guest.vm.open_monitor()?, guest.vm.open_memory()?);
    monitor.stop()?;
    fs::write(devices, monitor.save_devices()?)?;
    copy_pages(&memory, &memory.list_own_pages()?, |part, at| {
        let pages = part.chunks(PAGE).zip((at..).step_by(PAGE));
        pages
            .filter(|(page, _)| !is_zero(page))
            .try_for_each(|(page, at)| to.write_all_at(page, at))
    })
}
