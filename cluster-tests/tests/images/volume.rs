//! The file system of images on a host whose disk is no ext4.

use std::path::Path;
use std::process::Command;

use tidepool_cluster_tests::kernel::keep_all_shortcuts;
use tidepool_cluster_tests::{TestHost, run_command, wait_until};

const GIB: u64 = 1 << 30;

fn read_size(dir: &Path) -> u64 {
    let disk = rustix::fs::statvfs(dir).unwrap();
    disk.f_blocks * disk.f_frsize
}

/// Unmounts a directory with all mounts below it.
struct Mounted(std::path::PathBuf);

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn unused_images_make_room_in_their_own_file_system_which_grows_with_its_setting() {
    // The server of an image would outlive the daemon, and keep the volume in use.
    keep_all_shortcuts();
    let mut host = TestHost::prepare();
    std::fs::create_dir(host.state()).unwrap();
    let state = host.state().display().to_string();
    run_command("mount", &["-t", "tmpfs", "-o", "size=6G", "none", &state]);
    let mounted = Mounted(host.state());
    host.add_option("--image-gib", "1");
    host.start();
    host.import_small();
    host.create("a");
    // A warning would ask for ext4. A probe set has that name too.
    let mut status = host.cli(["status"]).json();
    status["probe_set"].take();
    assert!(!status.to_string().contains("ext4"), "{status}");

    // With this ballast, the volume has room for only two further images.
    let volume = host.state().join("fs");
    let disk = rustix::fs::statvfs(&volume).unwrap();
    let ballast = std::fs::File::create(volume.join("ballast")).unwrap();
    let length = disk.f_bavail * disk.f_frsize - (25 << 20);
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, length).unwrap();
    let source = tempfile::tempdir_in("/var/tmp").unwrap();
    for number in 0..4u8 {
        std::fs::write(source.path().join("data"), vec![b'a' + number; 10 << 20]).unwrap();
        let name = format!("task-{number}");
        host.cli(["image", "import", &name, source.path().to_str().unwrap()])
            .json();
    }
    // The used image stays.
    host.exec("a", "python3 -V");
    host.cli(["sandbox", "rm", "--forget", "a"]).json();

    drop(ballast);

    // Only a daemon with `CAP_SYS_RESOURCE` can grow a mounted ext4.
    assert!(read_size(&volume) < GIB);
    host.stop();
    host.clear_options();
    host.add_option("--image-gib", "2");
    host.start();
    let is_warned = host.cli(["status"]).stdout.contains("only after a reboot");
    assert_eq!(read_size(&volume) < GIB, is_warned, "{}", host.log());

    host.stop();
    wait_until("the volume is unused, as after a reboot", || {
        let _ = Command::new("umount").arg(&volume).output();
        run_command("losetup", &["-j", &format!("{state}/fs.img")]).is_empty()
    });
    host.clear_options();
    host.start();
    assert!(read_size(&volume) > 5 * GIB, "{}", host.log());
    host.create("b");
    host.exec("b", "python3 -V");
    host.cli(["sandbox", "rm", "--forget", "b"]).json();
    host.stop_for_good();
    drop(mounted);
}
