//! The images. Most sandboxes have one static program, so that a turn costs little beside Tidepool.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use tempfile::TempDir;
use tidepool_cluster_tests::registry::pack_layer;
use tidepool_cluster_tests::run_command;

pub(crate) const IMAGE: &str = "chaos";
/// The E2B API looks for its account with these programs.
const SHELL_PROGRAMS: [&str; 2] = ["/bin/sh", "/bin/grep"];

/// The files of the images, which all runs share.
pub(crate) struct Images {
    /// The root file system of [`IMAGE`].
    pub(crate) root: PathBuf,
    /// The same files as a layer.
    pub(crate) base_layer: Vec<u8>,
    /// Adds a shell and E2B's account to them.
    pub(crate) shell_layer: Vec<u8>,
    _dir: TempDir,
}

impl Images {
    pub(crate) fn build() -> Result<Self> {
        let dir = TempDir::with_prefix("tp-chaos-")?;
        let [root, shell] = ["root", "shell"].map(|name| dir.path().join(name));
        build_root(&root)?;
        build_shell(&shell)?;
        Ok(Self {
            base_layer: pack_layer(&root),
            shell_layer: pack_layer(&shell),
            root,
            _dir: dir,
        })
    }
}

fn build_root(root: &Path) -> Result<()> {
    for dir in [
        "etc",
        "tmp",
        "root",
        "w/d0",
        "w/d1",
        "w/d2",
        "w/ignored",
        "w/ballast",
    ] {
        fs::create_dir_all(root.join(dir))?;
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/chaos\n")?;
    let [source, program] = ["chaos.c", "chaos"].map(|name| root.join(name).display().to_string());
    fs::write(&source, include_str!("workload.c"))?;
    run_command("cc", &["-O2", "-static", "-s", "-o", &program, &source]);
    Ok(())
}

/// Copies this machine's own programs, with their libraries.
fn build_shell(root: &Path) -> Result<()> {
    let needed = run_command("ldd", &SHELL_PROGRAMS);
    let words = needed.split([' ', '\t', '\n', ':']);
    for path in words.filter(|word| word.starts_with('/')) {
        let copy = root.join(&path[1..]);
        fs::create_dir_all(copy.parent().unwrap_or(root))?;
        fs::copy(path, copy)?;
    }
    fs::create_dir_all(root.join("etc"))?;
    let accounts = "root:x:0:0::/root:/bin/sh\nuser:x:0:0::/root:/bin/sh\n";
    Ok(fs::write(root.join("etc/passwd"), accounts)?)
}
