//! Loads the devices that each release has saved with its own QEMU into the QEMU of this build.
//! `docs/design/104-cpus-and-stored-machines.md` tells how to add those of a release.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use tidepool_proto::api::Isolation;
use tidepool_runtime::SandboxSpec;
use tidepool_runtime::vm::{Origin, Shape, VmOrder, Vms, find_programs};

use crate::common::{Host, sh, unique};

/// The guest never runs, so zeros can stand in for its memory, its image and its disk.
fn stage_machine(stored: &Path, dir: &Path) -> VmOrder {
    let shape = fs::read(stored.join("shape.json")).unwrap();
    let shape: Shape = serde_json::from_slice(&shape).unwrap();
    let create = |name: &str, len| {
        File::create(dir.join(name)).unwrap().set_len(len).unwrap();
        dir.join(name)
    };
    let (from, to) = (stored.display(), dir.display());
    sh(&format!("gzip -d <'{from}/devices.gz' >'{to}/devices'"));
    // The device `kvm-tpr-opt` reads the size of its option ROM from this area, and refuses 0.
    let memory = create("memory", shape.memory_bytes);
    let file = File::options().write(true).open(&memory).unwrap();
    file.write_all_at(&vec![18; 0x2_0000], 0xc_0000).unwrap();
    VmOrder {
        shape,
        programs: find_programs().expect("ops/packaging/bundle-vm has run"),
        memory,
        image: create("image", shape.image_bytes),
        disk: create("disk", shape.disk_bytes),
        origin: Origin::Devices(dir.join("devices")),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn devices_of_each_release_load_and_half_of_them_does_not() {
    let host = Host::new().await;
    let vms = Vms::new(host.runtime.resources().clone());
    let spec = SandboxSpec {
        isolation: Isolation::Vm,
        ..SandboxSpec::default()
    };
    for stored in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/machines")).unwrap() {
        let (stored, name) = (stored.unwrap().path(), unique("machine"));
        let order = stage_machine(&stored, host.dir.path());
        if let Err(e) = vms.start_vm(&name, &spec, order.clone()).await {
            panic!("{} does not load: {e}", stored.display());
        }
        vms.resources().destroy(&name).await.unwrap();

        let devices = host.dir.path().join("devices");
        let state = fs::read(&devices).unwrap();
        fs::write(devices, &state[..state.len() / 2]).unwrap();
        let refused = format!("{:?}", vms.start_vm(&name, &spec, order).await.err());
        assert!(refused.contains("load of migration failed"), "{refused}");
    }
}
