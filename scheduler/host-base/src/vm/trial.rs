//! Proves on a guest without a sandbox that this host, with its accelerator, reports every written
//! page and block. Until then, `machine.rs` copies all.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use tidepool_fs::page_files::copy_ranges;
use tidepool_guest::messages::Request;
use tidepool_proto::TreeId;
use tidepool_runtime::vm::Shape;

use crate::error::{Context, Result};
use crate::state::state_dir::StagingDir;
use crate::vm::guest::Guest;
use crate::vm::host::{Proof, VmHost};
use crate::vm::link::Chunks;
use crate::vm::machine::copy_pages;
use crate::vm::templates::{link_template, with_scratch_guest};

const ROUNDS: u8 = 3;
/// The exercise writes within this part of the disk.
const DISK_BYTES: usize = 8 << 20;

/// A trial that cannot run is repeated at the next start of a microVM.
pub(super) async fn prove_tracking(
    host: Arc<VmHost>,
    image: TreeId,
    shape: Shape,
    scratch: StagingDir,
) {
    let run = || async {
        link_template(&host, image, shape, scratch.path()).await?;
        let copies = [
            host.create_spool(shape.memory_bytes)?,
            host.create_spool(shape.disk_bytes)?,
        ];
        let order = host.build_order(shape, scratch.path());
        let proof =
            with_scratch_guest(&host, order, move |guest| run_rounds(guest, &copies)).await?;
        tracing::info!(proof.memory, proof.disk, "tried the tracking of microVMs");
        host.cache
            .write_note(&proof)
            .map(|()| proof)
            .context("noting the result")
    };
    if let Err(error) = host.proof.get_or_try_init(run).await {
        tracing::warn!(%error, "cannot try the tracking of microVMs, copying all their memory");
    }
}

fn run_rounds(guest: &Guest, copies: &[File; 2]) -> Result<Proof> {
    let mut proof = Proof {
        memory: true,
        disk: true,
    };
    for round in 0..ROUNDS {
        guest.wake(false)?;
        guest.call::<()>(&Request::Exercise { round }, Chunks::None)?;
        update_and_compare(guest, copies, &mut proof).context("comparing a guest with its copy")?;
    }
    Ok(proof)
}

/// Copies only the reported ranges, and then compares every byte that the guest may have written.
fn update_and_compare(
    guest: &Guest,
    [pages, blocks]: &[File; 2],
    proof: &mut Proof,
) -> io::Result<()> {
    let (mut monitor, memory, disk) = (
        guest.vm.open_monitor()?,
        guest.vm.open_memory()?,
        guest.vm.open_disk()?,
    );
    monitor.stop()?;
    monitor.save_devices()?;
    // A kernel without tracking reports nothing, and so fails.
    let written = memory
        .take_written_pages()
        .ok()
        .flatten()
        .unwrap_or_default();
    copy_pages(&memory, &written, |part, at| pages.write_all_at(part, at))?;
    copy_ranges(
        &disk,
        &monitor.take_written_blocks(guest.identity.shape.disk_bytes)?,
        blocks,
    )?;

    let read = |file: &File, at, len| {
        let mut bytes = vec![0; len];
        file.read_exact_at(&mut bytes, at).map(|()| bytes)
    };
    proof.disk &= read(&disk, 0, DISK_BYTES)? == read(blocks, 0, DISK_BYTES)?;
    copy_pages(&memory, &memory.list_own_pages()?, |part, at| {
        proof.memory &= read(pages, at, part.len())? == part;
        Ok(())
    })
}
