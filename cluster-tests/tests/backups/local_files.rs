//! A backup disk that goes away, and files of passphrases as editors save them.

use std::path::{Path, PathBuf};
use std::process::Command;

use tidepool_cluster_tests::output::EXIT_UNAVAILABLE;
use tidepool_cluster_tests::{TestHost, run_command};

use super::run;

/// Exported by release 38169c27 from a file with a byte order mark, `cafe\u{301} by the harbour`
/// and two blanks.
const RELEASED_KEY: &str = include_str!("key-38169c27.json");

struct Mount(PathBuf);

impl Mount {
    fn bind(source: &Path, target: &Path) -> Self {
        run_command("mount", &[Path::new("--bind"), source, target]);
        Self(target.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

#[test]
fn backups_do_not_begin_anew_while_their_disk_or_directory_is_gone() {
    let [disk, target, image] = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (mount, location) = (
        Mount::bind(disk.path(), target.path()),
        target.path().join("backups"),
    );
    let mut host = TestHost::prepare();
    host.add_option("--backup-to", &location);
    host.start();
    run(
        &host,
        &format!("image import own {}", image.path().display()),
    )
    .json();
    run(&host, "backup create").json();
    drop(mount);
    run(&host, "backup create").assert_refused(EXIT_UNAVAILABLE, "is not mounted");
    assert!(
        host.wait_for_condition("backup_failed")
            .message
            .contains("is not mounted")
    );
    assert!(!location.exists());
    let _mount = Mount::bind(disk.path(), target.path());
    assert_eq!(run(&host, "backup create").json()["backup"]["number"], 2);
    host.wait_for_end_of_condition("backup_failed");

    host.stop();
    std::fs::remove_dir_all(&location).unwrap();
    host.add_option("--backup-every", "1h");
    host.start();
    assert!(
        host.wait_for_condition("backup_failed")
            .message
            .contains("have vanished")
    );
    assert_eq!(run(&host, "backup create").json()["backup"]["number"], 1);
    host.wait_for_end_of_condition("backup_failed");
}

#[test]
fn passphrase_opens_its_key_however_it_is_saved() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, bytes: &[u8]| std::fs::write(dir.path().join(name), bytes).unwrap();
    let succeeds = |verb: &str, key: &str, passphrase: &[u8]| {
        write("words", passphrase);
        let mut command = Command::new(tidepool_cluster_tests::program("tidepool"));
        command.args([
            "backup",
            verb,
            key,
            "--passphrase-file=words",
            "--state-dir=.",
        ]);
        command
            .current_dir(dir.path())
            .output()
            .unwrap()
            .status
            .success()
    };
    let saved = "\u{feff}cafe\u{301} by the harbour  \r\n";
    let wide = Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes));
    write("domain.key", &[7; 32]);
    assert!(succeeds("export-key", "new.json", &wide));
    assert!(succeeds(
        "import-key",
        "new.json",
        "caf\u{e9} by the harbour".as_bytes()
    ));
    write("old.json", format!("\u{feff}{RELEASED_KEY}").as_bytes());
    assert!(succeeds("import-key", "old.json", saved.as_bytes()));
}
