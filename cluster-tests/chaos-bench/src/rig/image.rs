//! The image of all sandboxes: one static program, so that a turn costs little beside Tidepool.

use std::fs;
use std::path::Path;

use anyhow::Result;
use tidepool_cluster_tests::run_command;

pub(crate) const IMAGE: &str = "chaos";

pub(crate) fn build_root(root: &Path) -> Result<()> {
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
