//! Packs the files and directories that the services of a project bind.

use std::collections::HashMap;
use std::fs::{File, Metadata};
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_host_client::calls;
use tidepool_proto::api::compose::{COPY_ENTRY, ComposeCopy};
use tidepool_proto::api::groups::{Group, MAX_GROUP_ARCHIVE_BYTES};
use tokio_util::io::ReaderStream;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// The highest user or group id in a sandbox. Root gets the files of higher ids.
const MAX_ID: u32 = 65_535;
const BUFFER_BYTES: usize = 256 << 10;

struct Packer {
    archive: tar::Builder<BufWriter<File>>,
    /// The first name of each file with several names, by its device and its inode.
    first_names: HashMap<(u64, u64), PathBuf>,
    ui: Ui,
}

/// Puts small copies into the request, and uploads the others.
pub(super) async fn add_copies(
    group: &mut Group,
    copies: &[ComposeCopy],
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let mut room = MAX_GROUP_ARCHIVE_BYTES as u64;
    for copy in copies {
        let Some(volume) = group.volumes.iter_mut().find(|v| v.name == copy.volume) else {
            continue;
        };
        ui.note(&format!("copying {}", human::escape(&copy.path)));
        let fail = |e| Failure::failed(human::escape(&format!("cannot copy {}: {e}", copy.path)));
        let archive = tar::Builder::new(BufWriter::new(tempfile::tempfile().map_err(fail)?));
        let packer = Packer {
            archive,
            first_names: HashMap::new(),
            ui,
        };
        let mut tar = packer.pack_copy(copy).map_err(fail)?;
        if let Some(left) = room.checked_sub(tar.metadata().map_err(fail)?.len()) {
            let mut bytes = Vec::new();
            tar.read_to_end(&mut bytes).map_err(fail)?;
            (volume.archive, room) = (Some(STANDARD.encode(bytes)), left);
            continue;
        }
        let key = name_content(&mut tar).map_err(fail)?;
        let content = ReaderStream::with_capacity(tokio::fs::File::from(tar), BUFFER_BYTES);
        if client.ask(&calls::show_context(&key)).await.is_err() {
            client
                .host
                .upload(&calls::upload_context(&key), content)
                .await?;
        }
        volume.context = Some(key);
    }
    Ok(())
}

/// The same files get the same key, so that a retry is the same request and uploads nothing.
fn name_content(tar: &mut File) -> io::Result<String> {
    let hash = blake3::Hasher::new().update_reader(&mut *tar)?.finalize();
    tar.rewind().map(|()| format!("bind-{hash}"))
}

impl Packer {
    fn pack_copy(mut self, copy: &ComposeCopy) -> io::Result<File> {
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
        let mut tar = self.archive.into_inner()?.into_inner()?;
        tar.rewind().map(|()| tar)
    }

    fn pack_tree(&mut self, top: PathBuf) -> io::Result<()> {
        let mut waiting = vec![(top, PathBuf::from(COPY_ENTRY))];
        while let Some((path, name)) = waiting.pop() {
            let name_path = |e: io::Error| io::Error::other(format!("{}: {e}", path.display()));
            let found = path.symlink_metadata().map_err(name_path)?;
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
        if found.is_file() && found.nlink() > 1 {
            let first = self.first_names.entry((found.dev(), found.ino()));
            let first = first.or_insert_with(|| name.to_owned());
            if first != name {
                header.set_entry_type(tar::EntryType::Link);
                header.set_size(0);
                return self.archive.append_link(&mut header, name, first);
            }
        }
        if found.is_symlink() {
            self.archive
                .append_link(&mut header, name, path.read_link()?)
        } else if found.is_dir() {
            self.archive.append_data(&mut header, name, io::empty())
        } else if found.is_file() {
            // The file may have changed its size since the look at it.
            let mut entry = self.archive.append_writer(&mut header, name)?;
            io::copy(&mut File::open(path)?, &mut entry)?;
            entry.finish()
        } else {
            (self.ui).warn(&format!(
                "{path:?} is a socket, a pipe or a device, and is not copied"
            ));
            Ok(())
        }
    }
}
