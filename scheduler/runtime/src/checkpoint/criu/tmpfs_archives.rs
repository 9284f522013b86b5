//! Packs `/dev` and `/dev/shm` of a frozen sandbox, for `dump`.
//!
//! CRIU would run `tar` and `gzip` for each. It skips them if they are declared external. The host
//! takes that back in the images, and writes the same kind of archive without compression. Unusual
//! contents are left to CRIU.

use super::external_mounts::ContainerMounts;
use super::rpc::ExternalMount;
use crate::checkpoint::frozen::sandbox::kernel_device;
use crate::checkpoint::images::edits::Images;
use crate::resources::id_range::IdRange;
use flate2::Compression;
use flate2::write::GzEncoder;
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use tar::{Builder, EntryType, Header};

const MOUNT_POINTS: [&str; 2] = ["/dev", "/dev/shm"];
/// Their name as external mounts. Those of real ones are paths.
const EXTERNAL_NAME: &[u8] = b"packed-by-the-host";
/// The tag of that name in `mnt_entry`.
const EXTERNAL_KEY: u32 = 18;
/// Limits of the contents that the host packs. Its archives store holes as zeros.
const MAX_ENTRIES: usize = 512;
const MAX_HOLE_BYTES: u64 = 2 << 20;
/// The id of files whose owner is not of the sandbox.
const NOBODY: u64 = 65534;

/// The memory file systems of a frozen sandbox.
pub(crate) struct TmpfsArchives {
    /// As the host reaches them.
    roots: [PathBuf; 2],
    ids: IdRange,
}

/// A file, by its path below the root of its file system.
struct Entry {
    path: PathBuf,
    status: Metadata,
}

impl TmpfsArchives {
    /// Returns nothing if `tar` has to do the work.
    pub(crate) fn plan(mounts: &ContainerMounts, init_pid: i32, ids: IdRange) -> Option<Self> {
        let points = MOUNT_POINTS.map(Path::new);
        if !mounts.list("tmpfs").eq(points) || mounts.list("bind").any(|p| points.contains(&p)) {
            return None;
        }
        let roots = MOUNT_POINTS.map(|point| format!("/proc/{init_pid}/root{point}").into());
        let this = Self { roots, ids };
        let is_plain = |root: &PathBuf| {
            // CRIU may still add some temporary names.
            list_entries(root, MAX_ENTRIES).is_ok_and(|entries| are_plain(&entries))
        };
        this.roots.iter().all(is_plain).then_some(this)
    }

    /// Lists the mounts that CRIU must skip.
    pub(crate) fn list_external(&self) -> [ExternalMount; 2] {
        MOUNT_POINTS.map(|point| ExternalMount {
            key: point.into(),
            value: EXTERNAL_NAME.into(),
        })
    }

    /// Adds the archives to the images. Call it while CRIU's temporary names exist.
    pub(crate) fn write(&self, images: &Path) -> io::Result<()> {
        make_mounts_internal(images)?;
        for root in &self.roots {
            let entries = list_entries(root, usize::MAX)?;
            let device = kernel_device(entries[0].status.dev());
            let path = images.join(format!("tmpfs-dev-{device}.tar.gz.img"));
            let file = File::create_new(path)?;
            let mut archive = Builder::new(GzEncoder::new(
                BufWriter::with_capacity(256 << 10, file),
                Compression::none(),
            ));
            self.append_all(&mut archive, root, &entries)?;
            archive.into_inner()?.finish()?.flush()?;
        }
        Ok(())
    }

    fn append_all(
        &self,
        archive: &mut Builder<impl Write>,
        root: &Path,
        entries: &[Entry],
    ) -> io::Result<()> {
        let mut first_names: HashMap<u64, &Path> = HashMap::new();
        for Entry { path, status } in entries {
            let is_mount = status.dev() != entries[0].status.dev();
            let mut header = self.build_header(status, is_mount);
            let (file_type, mut link) = (status.file_type(), None);
            let kind = if status.is_dir() {
                EntryType::Directory
            } else if is_mount {
                EntryType::Regular
            } else if file_type.is_socket() {
                // CRIU binds sockets anew.
                continue;
            } else if *first_names.entry(status.ino()).or_insert(path) != path {
                link = Some(first_names[&status.ino()].to_owned());
                EntryType::Link
            } else if file_type.is_symlink() {
                link = Some(fs::read_link(root.join(path))?);
                EntryType::Symlink
            } else if file_type.is_fifo() {
                EntryType::Fifo
            } else if status.is_file() {
                header.set_size(status.len());
                EntryType::Regular
            } else {
                return Err(io::Error::other("a device has appeared"));
            };
            let mut fields = vec![("path", path.as_os_str().as_encoded_bytes())];
            fields.extend(
                link.iter()
                    .map(|l| ("linkpath", l.as_os_str().as_encoded_bytes())),
            );
            let time = format!("{}.{:09}", status.mtime(), status.mtime_nsec());
            fields.extend((!is_mount).then_some(("mtime", time.as_bytes())));
            archive.append_pax_extensions(fields)?;
            header.set_entry_type(kind);
            header.set_cksum();
            match header.size()? {
                0 => archive.append(&header, io::empty())?,
                len => archive.append(&header, File::open(root.join(path))?.take(len))?,
            }
        }
        Ok(())
    }

    /// Builds a header without names and time, which are extended fields. The file below a mount
    /// is out of reach, and only has to exist.
    fn build_header(&self, status: &Metadata, is_mount: bool) -> Header {
        let map = |id: u32| match self.ids.ids() {
            _ if is_mount => 0,
            ids if ids.contains(&id) => u64::from(id - ids.start),
            _ => NOBODY,
        };
        let mut header = Header::new_ustar();
        header.as_old_mut().name[0] = b'-';
        header.set_mode(if is_mount {
            0o755
        } else {
            status.mode() & 0o7777
        });
        header.set_uid(map(status.uid()));
        header.set_gid(map(status.gid()));
        header.set_mtime(0);
        header.set_size(0);
        header
    }
}

fn make_mounts_internal(images: &Path) -> io::Result<()> {
    let mut changed = 0;
    for entry in fs::read_dir(images)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !name.starts_with("mountpoints-") {
            continue;
        }
        let mut image = Images::new(images).read(&name)?;
        for mount in &mut image.entries {
            if mount.bytes(EXTERNAL_KEY) == EXTERNAL_NAME {
                mount.remove(EXTERNAL_KEY);
                changed += 1;
            }
        }
        fs::write(images.join(name), image.encode())?;
    }
    if changed != MOUNT_POINTS.len() {
        return Err(io::Error::other(
            "CRIU has found other mounts than the host",
        ));
    }
    Ok(())
}

/// Lists a file system without entering its mounts: the root first, each directory before its
/// contents. Nothing runs meanwhile that could put a link into a path.
fn list_entries(root: &Path, max_entries: usize) -> io::Result<Vec<Entry>> {
    let (mut entries, mut pending) = (Vec::new(), vec![PathBuf::from(".")]);
    let device = fs::symlink_metadata(root)?.dev();
    while let Some(path) = pending.pop() {
        let status = fs::symlink_metadata(root.join(&path))?;
        if status.is_dir() && status.dev() == device {
            let first = pending.len();
            for child in fs::read_dir(root.join(&path))? {
                pending.push(path.join(child?.file_name()));
                if entries.len() + pending.len() > max_entries {
                    return Err(io::Error::other(format!("more than {max_entries} files")));
                }
            }
            pending[first..].sort_unstable();
        }
        entries.push(Entry { path, status });
    }
    Ok(entries)
}

fn are_plain(entries: &[Entry]) -> bool {
    let all = entries.iter().map(|entry| &entry.status);
    let mut own = all.filter(|status| status.dev() == entries[0].status.dev());
    let files = own.clone().filter(|status| status.is_file());
    let holes = files.map(|status| status.len().saturating_sub(status.blocks() * 512));
    holes.fold(0, u64::saturating_add) <= MAX_HOLE_BYTES
        && own.all(|status| {
            let kind = status.file_type();
            status.mtime() >= 0 && !kind.is_char_device() && !kind.is_block_device()
        })
}
