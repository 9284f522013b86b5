//! The methods of [`Containers`] for the container of a build's command, which is never dumped.

use super::containers::Containers;
use crate::config::{Layers, SandboxName, SandboxSpec};
use crate::container::call_watch::CallWatch;
use crate::error::{Context, Result, blocking};
use crate::files::{read_json, write_unsynced};
use crate::init_client::setup::pipe_setup;
use crate::resources::destroy::clean_up_failure;
use crate::resources::record::Record;
use crate::root::first_files::FirstFiles;
use crate::root::user_namespace::run_as_root_inside;
use rustix::mount::MountFlags;
use serde_json::{Value, json};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::Path;
use std::{fs, io};
use tidepool_init::auth::Key;

const MAX_CONFIG_BYTES: u64 = 16 << 20;

/// A mount that lies on no disk.
pub struct MemoryMount {
    /// The path inside, absolute.
    pub target: String,
    pub read_only: bool,
    pub source: MemorySource,
}

pub enum MemorySource {
    Directory {
        max_bytes: Option<u64>,
    },
    /// Its user and group are ids inside.
    File {
        content: Vec<u8>,
        mode: u32,
        owner: (u32, u32),
    },
}

impl Containers {
    /// Like [`Self::create`], but adds only the network's files to the root.
    pub async fn create_for_build(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        key: &Key,
        mounts: Vec<MemoryMount>,
    ) -> Result<CallWatch> {
        let create = async {
            // The OCI runtime loads the filter, which differs from that of sandboxes.
            let record = self.create_resources(name, spec, layers, None).await?;
            let (own_record, own_spec, bundle) = (
                record.clone(),
                spec.clone(),
                self.resources.records.dir(name),
            );
            let watch =
                blocking(move || prepare_bundle(&own_record, &own_spec, &mounts, &bundle)).await?;
            self.create_container(&record, spec, pipe_setup(spec, key)?)
                .await?;
            Ok(watch)
        };
        let created = create.await;
        clean_up_failure(name, created, self.destroy(name)).await
    }
}

fn prepare_bundle(
    record: &Record,
    spec: &SandboxSpec,
    mounts: &[MemoryMount],
    bundle: &Path,
) -> Result<CallWatch> {
    let (root, hostname) = (&record.layers.merged, spec.hostname_or(&record.name));
    run_as_root_inside(record.ids, || {
        FirstFiles::new(hostname, spec).write_network_files(root, true)
    })?;
    let mut config: Value = read_json(&bundle.join("config.json"), MAX_CONFIG_BYTES)?;
    if let Some(all) = config["mounts"].as_array_mut() {
        for (index, mount) in mounts.iter().enumerate() {
            let provided = provide_mount(record, mount, index);
            all.push(provided.context(|| format!("cannot provide {}", mount.target))?);
        }
        // A mount must not hide one below it.
        all.sort_by_key(|mount| {
            mount["destination"]
                .as_str()
                .map(|path| path.matches('/').count())
        });
    }
    let watch = CallWatch::start(&record.stage.join("calls"), &mut config["linux"]["seccomp"]);
    write_unsynced(&bundle.join("config.json"), config.to_string().as_bytes())?;
    watch.context(|| "cannot watch the system calls of the build".into())
}

/// Returns the entry for the OCI configuration. A file goes away with the container's stage.
fn provide_mount(record: &Record, mount: &MemoryMount, index: usize) -> io::Result<Value> {
    let access = if mount.read_only { "ro" } else { "rw" };
    let mut options = ["nosuid", "nodev", access].map(String::from).to_vec();
    let (kind, source) = match &mount.source {
        MemorySource::Directory { max_bytes } => {
            options.extend(max_bytes.map(|bytes| format!("size={bytes}")));
            ("tmpfs", "tmpfs".into())
        }
        MemorySource::File {
            content,
            mode,
            owner,
        } => {
            let dir = record.stage.join(format!("memory-{index}"));
            fs::create_dir(&dir)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            // Unlike a tmpfs, it is never swapped to a disk.
            rustix::mount::mount("ramfs", &dir, "ramfs", flags, Some(c"mode=711"))?;
            let file = dir.join("file");
            let on_host = |id: u32| {
                record
                    .ids
                    .ids()
                    .nth(id as usize)
                    .ok_or(io::ErrorKind::InvalidInput)
            };
            fs::write(&file, content)?;
            chown(&file, Some(on_host(owner.0)?), Some(on_host(owner.1)?))?;
            fs::set_permissions(&file, fs::Permissions::from_mode(*mode))?;
            options.extend(["bind", "rprivate"].map(String::from));
            ("bind", file)
        }
    };
    Ok(json!({"destination": mount.target, "type": kind, "source": source, "options": options}))
}
