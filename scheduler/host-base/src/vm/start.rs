//! Starts and adopts microVMs, for the back end in `mod.rs`.

use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::guest_tree::list_node_chunks;
use tidepool_guest::messages::{Request, Serial, Start};
use tidepool_proto::teams::strip_team;
use tidepool_runtime::vm::Note;
use tidepool_runtime::vm::inside::FirstFiles;
use tidepool_runtime::{INIT_PORT, InitClient, SandboxError};

use crate::backend::instance::Member;
use crate::backend::{Adoption, Launch, Started, offer_files_only};
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::vm::capturer::{Known, VmCapturer};
use crate::vm::files::Base;
use crate::vm::guest::{Guest, Identity};
use crate::vm::host::VmHost;
use crate::vm::instance::{GuestInterior, MicroVm};
use crate::vm::last_saved::LastSaved;
use crate::vm::link::Chunks;
use crate::vm::machine::StoredPages;
use crate::vm::staging::{Contents, FILES, StagedVm};
use crate::vm::upkeep::look_after;

pub(super) async fn start_staged(
    staged: &StagedVm,
    launch: &Launch<'_>,
    report: &Reporter,
) -> Result<Started> {
    report.progress("starting", 0, None);
    let (host, guest) = (&staged.host, start_qemu(staged, launch).await);
    match &staged.contents {
        Contents::Files(index) => {
            let guest = guest?;
            let files = start_init(host, &guest, launch, index.clone()).await?;
            Ok(hand_over(
                host,
                guest,
                launch,
                Known {
                    observation: None,
                    files,
                },
                None,
            ))
        }
        Contents::Machine {
            description,
            memory,
            disk,
        } => {
            let (serial, tree) = (description.serial, description.upper);
            let known = Known {
                observation: Some(serial),
                files: Some(Base {
                    serial,
                    tree,
                    index: None,
                }),
            };
            let version = description.qemu.as_deref().unwrap_or("10.0");
            let guest =
                guest.map_err(|e| e.context(format!("loading a machine of QEMU {version}")));
            let pages = StoredPages::of_restore(memory.clone(), disk.clone());
            Ok(hand_over(
                host,
                guest.map_err(offer_files_only)?,
                launch,
                known,
                Some(pages),
            ))
        }
    }
}

async fn start_qemu(staged: &StagedVm, launch: &Launch<'_>) -> Result<Arc<Guest>> {
    std::fs::rename(staged.dir.path(), &launch.dir.0).context("placing the files of a microVM")?;
    let order = staged
        .host
        .build_order(staged.shape, &launch.dir.0.join(FILES));
    let vm = staged
        .host
        .vms
        .start_vm(&launch.name, launch.spec, order)
        .await?;
    let fork_name = launch
        .is_new_fork
        .then(|| strip_team(launch.sandbox).to_owned());
    let identity = Identity {
        instance: rand::random(),
        shape: staged.shape,
        image_digest: staged.image_digest.clone(),
        fork_name,
    };
    vm.write_note(
        Note::Instance,
        &serde_json::to_string(&identity).map_err(HostError::caused_by)?,
    )?;
    if let Some((_, Some(machine))) = staged.trees {
        LastSaved(&vm).set(machine, false)?;
    }
    Ok(Guest::new(vm, identity))
}

/// The guest indexes a computed disk from its tree, so that its first capture reads only changes.
#[tracing::instrument(level = "debug", skip_all)]
async fn start_init(
    host: &VmHost,
    guest: &Arc<Guest>,
    launch: &Launch<'_>,
    index: Option<Arc<TreeIndex>>,
) -> Result<Option<Base>> {
    let (serial, tree) = (
        Serial(rand::random()),
        index.as_ref().map(|index| index.tree()),
    );
    let request = Request::Start(Box::new(Start {
        spec: launch.spec.clone(),
        init_key: launch.init_key,
        files: FirstFiles::new(&launch.spec.hostname, launch.spec),
        base: tree.map(|tree| (serial, tree)),
        disk_bytes: guest.identity.shape.disk_bytes,
        is_new_fork: launch.is_new_fork,
        wants_boot_id: launch.wants_boot_id,
    }));
    let (nodes, mut source) = (
        index.as_deref().map(list_node_chunks).unwrap_or_default(),
        host.store.fetcher(),
    );
    guest.set_paused(false).await?;
    guest
        .work(move |guest| guest.call::<()>(&request, Chunks::Served(&nodes, &mut source)))
        .await?;
    Ok(tree.map(|tree| Base {
        serial,
        tree,
        index,
    }))
}

pub(super) async fn adopt(
    host: &Arc<VmHost>,
    launch: &Launch<'_>,
    paused: bool,
) -> Result<Adoption> {
    let vm = match host.vms.find_vm(&launch.name) {
        Ok(Some(vm)) => vm,
        Ok(None) => return Ok(Adoption::Dead),
        Err(SandboxError::NotFound(_)) => return Ok(Adoption::Absent),
        Err(e) => return Err(e.into()),
    };
    let identity = serde_json::from_str(&vm.read_note(Note::Instance).unwrap_or_default());
    let guest = Guest::new(vm, identity.map_err(HostError::caused_by)?);
    // The last daemon may have died during a capture.
    let is_stuck = !paused && host.disks.space.is_exhausted()? && give_up_if_stuck(&guest).await;
    if is_stuck {
        return Ok(Adoption::Dead);
    }
    if let Err(e) = guest.set_paused(paused).await {
        return give_up_if_stuck(&guest)
            .await
            .then_some(Adoption::Dead)
            .ok_or(e);
    }
    Ok(Adoption::Alive(hand_over(
        host,
        guest,
        launch,
        Known::default(),
        None,
    )))
}

/// A guest that waits for space cannot answer a wake. Its disk counts as failed, so it is restored.
async fn give_up_if_stuck(guest: &Arc<Guest>) -> bool {
    let is_stuck = guest.work(|guest| {
        let mut monitor = guest.open_monitor()?;
        let is_stuck = monitor.is_waiting_for_space().context("asking QEMU")?;
        if is_stuck {
            // On a full disk the note stays empty, which counts too.
            let cause = "it waited for space on the disk of its host when the daemon started";
            let _ = guest.vm.write_note(Note::DiskFailure, cause);
        }
        Ok(is_stuck)
    });
    is_stuck.await.unwrap_or(false)
}

fn hand_over(
    host: &Arc<VmHost>,
    guest: Arc<Guest>,
    launch: &Launch<'_>,
    known: Known,
    pages: Option<StoredPages>,
) -> Started {
    tasks::spawn(look_after(host.clone(), guest.clone()));
    let dialed = guest.clone();
    let dial = move || {
        let guest = dialed.clone();
        async move {
            guest
                .connect(INIT_PORT)
                .await
                .map_err(|e| SandboxError::Init(e.message))
        }
    };
    let inside = Arc::new(GuestInterior {
        guest: guest.clone(),
    });
    Started {
        capturer: Box::new(VmCapturer::new(host.clone(), guest.clone(), known, pages)),
        instance: Arc::new(MicroVm {
            resources: host.vms.resources().clone(),
            name: launch.name.clone(),
            guest,
            member: Member::alone(InitClient::new(dial, launch.init_key), inside),
        }),
        pristine: None,
        identity_lost: None,
        programs_at_risk: None,
        random_risk: None,
        start_time_users: None,
        next_wake: Default::default(),
    }
}
