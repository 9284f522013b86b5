//! Reads from the host what the services of a group see of their volume. It takes no turn.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

#[derive(Default)]
pub(super) struct View {
    pub(super) lines: BTreeSet<String>,
    pub(super) has_lost_files: bool,
    /// The first name under which each inode was met.
    names: BTreeMap<(u64, u64), String>,
}

pub(super) fn read_view(id: &str) -> Result<View> {
    let (mut view, processes) = (View::default(), list_processes(id)?);
    ensure!(!processes.is_empty(), "the group has no process");
    for ((service, pid), dir) in processes {
        let links: &[&str] = match pid {
            1 => &["root/v", "root/m", "root/f"],
            _ => &["exe", "fd/7", "cwd"],
        };
        let volume = ["root/v", "root/m"].map(|top| fs::metadata(dir.join(top)).map(|m| m.dev()));
        view.lines
            .insert(format!("{service} has the process {pid}"));
        for link in links {
            let device = fs::metadata(dir.join(link)).map(|found| found.dev());
            if device.is_ok_and(|own| volume.iter().flatten().any(|device| *device == own)) {
                view.add_file(&dir.join(link), format!("{service}:{pid}/{link}"))?;
            }
        }
    }
    Ok(view)
}

/// Returns the directories in `/proc`, by the service and the id of the process in it.
fn list_processes(id: &str) -> Result<BTreeMap<(String, u32), PathBuf>> {
    let describe = |dir: PathBuf| {
        let read = |name| fs::read_to_string(dir.join(name)).ok();
        read("cgroup").filter(|cgroups| cgroups.contains(&format!("/{id}")))?;
        let status = read("status")?;
        let ids = status.lines().find(|line| line.starts_with("NSpid"))?;
        let pid = ids.split_whitespace().skip(2).last()?.parse().ok()?;
        Some(((read("root/etc/hostname")?.trim().to_owned(), pid), dir))
    };
    let dirs = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    Ok(dirs.filter_map(describe).collect())
}

impl View {
    fn add_file(&mut self, path: &Path, name: String) -> Result<()> {
        let found = fs::metadata(path).context(name.clone())?;
        self.has_lost_files |= found.nlink() == 0;
        let first = self
            .names
            .entry((found.dev(), found.ino()))
            .or_insert(name.clone());
        let (mode, links) = (found.mode(), found.nlink());
        // Removed directories stay empty for ever, so no program can tell them apart by use.
        let first = if found.is_dir() && links == 0 {
            "removed"
        } else {
            first
        };
        let mut line = format!("{name} is {first}, with mode {mode:o} and {links} links");
        if found.is_file() {
            let content = fs::read(path).context(name.clone())?;
            let end = &content[content.len().saturating_sub(40)..];
            line += &format!(", {} bytes, the last {}", content.len(), end.escape_ascii());
        } else if links > 0 {
            let entries = fs::read_dir(path)?.flatten().map(|entry| entry.file_name());
            for entry in BTreeSet::from_iter(entries) {
                self.add_file(&path.join(&entry), format!("{name}/{}", entry.display()))?;
            }
        }
        self.lines.insert(line);
        Ok(())
    }
}
