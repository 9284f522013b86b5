//! Kernel objects of sandboxes, which their removal must remove too. `HostWatch` checks them.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// The objects of all sandboxes that were seen.
#[derive(Default)]
pub(super) struct KernelObjects {
    /// Network namespaces and stages.
    paths: BTreeSet<PathBuf>,
    cgroups: BTreeSet<String>,
}

impl KernelObjects {
    /// Adds the objects in the runtime's records.
    pub(super) fn collect(&mut self, state: &Path) {
        let records = fs::read_dir(state.join("run/sandboxes"));
        for entry in records.into_iter().flatten().flatten() {
            let record = fs::read(entry.path().join("record.json")).unwrap_or_default();
            let record: Value = serde_json::from_slice(&record).unwrap_or_default();
            let paths = ["netns", "stage"]
                .iter()
                .filter_map(|name| record[*name].as_str());
            self.paths.extend(paths.map(PathBuf::from));
            self.cgroups
                .extend(record["cgroup"].as_str().map(str::to_owned));
        }
    }

    /// Lists the objects that still exist.
    pub(super) fn find_remaining(&self) -> Vec<String> {
        let mut found: Vec<String> = Vec::new();
        let paths = self.paths.iter().filter(|path| path.exists());
        found.extend(paths.map(|path| path.display().to_string()));
        // Cgroup v1 has a root for each controller in this directory; in v2 it is the root itself.
        let hierarchies = fs::read_dir("/sys/fs/cgroup")
            .into_iter()
            .flatten()
            .flatten();
        let mut roots: Vec<PathBuf> = hierarchies.map(|entry| entry.path()).collect();
        roots.push("/sys/fs/cgroup".into());
        for cgroup in &self.cgroups {
            let paths = roots.iter().map(|root| root.join(cgroup));
            found.extend(
                paths
                    .filter(|path| path.exists())
                    .map(|path| path.display().to_string()),
            );
        }
        found
    }
}
