//! Packs the files and directories that the services of a project bind.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_proto::api::compose::{COPY_ENTRY, ComposeCopy};
use tidepool_proto::api::groups::{Group, MAX_GROUP_ARCHIVE_BYTES};

use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// The highest user or group id in a sandbox. Root gets the files of higher ids.
const MAX_ID: u32 = 65_535;

struct Packer {
    archive: tar::Builder<Vec<u8>>,
    /// The bytes that the earlier copies have left.
    limit: usize,
    ui: Ui,
}

pub(super) fn add_copies(group: &mut Group, copies: &[ComposeCopy], ui: Ui) -> Result<(), Failure> {
    let mut limit = MAX_GROUP_ARCHIVE_BYTES;
    for copy in copies {
        ui.note(&format!("copying {}", human::escape(&copy.path)));
        let archive = tar::Builder::new(Vec::new());
        let packed = Packer { archive, limit, ui }.pack_copy(copy).map_err(|e| {
            Failure::failed(human::escape(&format!("cannot copy {}: {e}", copy.path)))
        })?;
        limit = limit.saturating_sub(packed.len());
        if let Some(volume) = group.volumes.iter_mut().find(|v| v.name == copy.volume) {
            volume.archive = Some(STANDARD.encode(packed));
        }
    }
    Ok(())
}

impl Packer {
    fn pack_copy(mut self, copy: &ComposeCopy) -> io::Result<Vec<u8>> {
        let top = Path::new(&copy.path);
        let resolved = top.canonicalize().unwrap_or(top.into());
        let mut missing = std::collections::BTreeSet::new();
        for (path, must_exist) in &copy.mounted {
            let below = Path::new(path)
                .strip_prefix(top)
                .map_err(io::Error::other)?;
            let refuse = |why: &str| Err(io::Error::other(format!("{path} {why}")));
            match Path::new(path).canonicalize() {
                Ok(real) if real != resolved.join(below) => {
                    return refuse(
                        "is bound too, and leads through a link; bind the link's target",
                    );
                }
                Ok(real) if real.is_file() || real.is_dir() => {}
                Ok(_) => {
                    return refuse("is a socket, a pipe or a device, which no sandbox reaches");
                }
                Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
                Err(_) if *must_exist => return refuse("does not exist"),
                Err(_) => {
                    let text = format!("{path} does not exist, so its bind is an empty directory");
                    self.ui.warn(&human::escape(&text));
                    missing.extend(below.ancestors().filter(|p| !top.join(p).exists()));
                }
            }
        }
        if top.exists() {
            self.pack_tree(resolved)?;
        }
        for below in missing {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(tar::EntryType::Directory);
            header.set_mode(0o755);
            header.set_size(0);
            header.set_uid(0);
            header.set_gid(0);
            let name = Path::new(COPY_ENTRY).join(below);
            self.archive.append_data(&mut header, name, io::empty())?;
        }
        self.archive.into_inner()
    }

    fn pack_tree(&mut self, top: PathBuf) -> io::Result<()> {
        let mut waiting = vec![(top, PathBuf::from(COPY_ENTRY))];
        while let Some((path, name)) = waiting.pop() {
            let name_path = |e: io::Error| io::Error::other(format!("{}: {e}", path.display()));
            let found = path.symlink_metadata().map_err(name_path)?;
            if self.archive.get_ref().len() as u64 + found.len() > self.limit as u64 {
                return Err(io::Error::other(format!(
                    "the binds of a project have at most {} MiB; put large files into an image",
                    MAX_GROUP_ARCHIVE_BYTES >> 20
                )));
            }
            self.pack_entry(&path, &name, &found).map_err(name_path)?;
            if found.is_dir() {
                let entries = path.read_dir().map_err(name_path)?;
                let names = entries.map(|entry| entry.map(|entry| entry.file_name()));
                let mut names = names.collect::<io::Result<Vec<_>>>()?;
                // A retry with the same key must send the same bytes.
                names.sort();
                waiting.extend(
                    names
                        .iter()
                        .map(|child| (path.join(child), name.join(child))),
                );
            }
        }
        Ok(())
    }

    fn pack_entry(&mut self, path: &Path, name: &Path, found: &Metadata) -> io::Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(found);
        let fit = |id: u32| if id > MAX_ID { 0 } else { id.into() };
        header.set_uid(fit(found.uid()));
        header.set_gid(fit(found.gid()));
        if found.is_symlink() {
            self.archive
                .append_link(&mut header, name, path.read_link()?)
        } else if found.is_dir() {
            self.archive.append_data(&mut header, name, io::empty())
        } else if found.is_file() {
            // The file may have changed its size since the look at it.
            let content = std::fs::read(path)?;
            header.set_size(content.len() as u64);
            self.archive.append_data(&mut header, name, &content[..])
        } else {
            (self.ui).warn(&format!(
                "{path:?} is a socket, a pipe or a device, and is not copied"
            ));
            Ok(())
        }
    }
}
