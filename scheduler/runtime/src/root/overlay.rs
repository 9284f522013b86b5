//! The root file system of a sandbox: an overlay, with the files that a network needs.
//!
//! The layers are mounted with mapped ids. So their files keep the ids that the sandbox sees, and
//! every sandbox can have another id range: see `docs/design/45-user-namespaces.md`.
//!
//! `Containers` mounts the overlay before it creates or restores a container.

use super::stage::{MountCopy, Stage, make_private};
use super::user_namespace::run_as_root_inside;
use crate::config::Layers;
use crate::error::{Context, Result, SandboxError};
use crate::mount_table::{create_scratch, remove_scratch};
use crate::resources::id_range::IdRange;
use rustix::fs::StatVfsMountFlags;
use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use rustix::mount::MountFlags;
use std::ffi::{CStr, CString};
use std::fs;
use std::io::{Read, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Keeps the upper layer a plain directory that can be captured and restored without a mount.
/// `xino` gives a file one inode number for ever, though the layers are on several file systems.
pub const OPTIONS: &str = "redirect_dir=off,metacopy=off,index=off,xino=on";
/// The kernel copies mount options into one page.
const MAX_OPTION_BYTES: usize = 4096;
/// A longer `/etc/hosts` of an image is left alone.
const MAX_HOSTS_BYTES: u64 = 1 << 20;

/// The id range of a sandbox and its user namespace.
#[derive(Clone, Copy)]
pub(crate) struct Ids<'a> {
    pub(crate) range: IdRange,
    pub(crate) user_namespace: BorrowedFd<'a>,
}

/// Mounts the layers of a sandbox as its root.
pub(crate) fn mount(layers: &Layers, stage: Stage<'_>, ids: Ids<'_>) -> Result<()> {
    layers.validate()?;
    for dir in layers.lower.iter().chain([&layers.upper]) {
        if !dir.is_dir() && !is_block_device(dir) {
            return Err(SandboxError::Invalid(format!(
                "the layer {} is not a directory",
                dir.display()
            )));
        }
    }
    for dir in [&layers.work, &layers.merged] {
        fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display()))?;
    }
    create_scratch(&stage.layers())?;
    // The overlay keeps the mapped mounts. The host does not need their paths any more.
    let mounted = map_layers(layers, stage, ids)
        .and_then(|mapped| run_as_root_inside(ids.range, || mount_overlay(&mapped)));
    remove_scratch(&stage.layers())?;
    mounted?;
    // Mounts below the root must not appear in other mount namespaces of the host and keep it busy.
    make_private(&layers.merged)?;
    let cannot_check = || format!("cannot check {}", layers.merged.display());
    let flags = rustix::fs::statvfs(&layers.merged)
        .context(cannot_check)?
        .f_flag;
    // If the kernel cannot use `layers.work`, it mounts read-only instead of failing.
    if flags.contains(StatVfsMountFlags::RDONLY) {
        return Err(SandboxError::Invalid(format!(
            "the sandbox's root at {} is read-only; the kernel log names the reason",
            layers.merged.display()
        )));
    }
    Ok(())
}

/// Mounts all layers with mapped ids on the stage and returns the new paths.
fn map_layers(layers: &Layers, stage: Stage<'_>, ids: Ids<'_>) -> Result<Layers> {
    let dir = stage.layers();
    let map = |layer: &Path, name: &str| {
        let copy = MountCopy::new(layer)?;
        copy.map_ids(ids.user_namespace)?;
        let at = dir.join(name);
        copy.attach(&at).map(|()| at)
    };
    let mut lower = Vec::new();
    for (index, layer) in layers.lower.iter().enumerate() {
        let mut layer = layer.clone();
        if is_block_device(&layer) {
            layer = mount_read_only(&layer, "erofs", dir.join(format!("erofs-{index}")))?;
        }
        lower.push(map(&layer, &index.to_string())?);
    }
    // With this empty layer, older kernels put the same high bits into the image's inode numbers
    // as newer ones do without it: see `docs/design/75-images.md`.
    if matches!(&layers.lower[..], [image] if is_block_device(image)) && layers.contents.is_empty()
    {
        let empty = mount_read_only(Path::new("tmpfs"), "tmpfs", dir.join("empty"))?;
        lower.insert(0, empty);
    }
    // The kernel wants both directories on one mount.
    let common = find_common_parent(&layers.upper, &layers.work);
    let own = map(&common, "own")?;
    let find_mapped = |layer: &Path| {
        let mapped = own.join(layer.strip_prefix(&common).unwrap_or(layer));
        let inode = |path: &Path| fs::metadata(path).map(|m| (m.dev(), m.ino())).ok();
        if inode(&mapped) == inode(layer) {
            return Ok(mapped);
        }
        Err(SandboxError::Invalid(format!(
            "{} and {} are not on one mount",
            layers.upper.display(),
            layers.work.display()
        )))
    };
    Ok(Layers {
        lower,
        contents: layers.contents.clone(),
        upper: find_mapped(&layers.upper)?,
        work: find_mapped(&layers.work)?,
        merged: layers.merged.clone(),
    })
}

fn is_block_device(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|m| m.file_type().is_block_device())
}

/// Mounts a file system at a new directory, and returns that.
fn mount_read_only(source: &Path, kind: &str, at: PathBuf) -> Result<PathBuf> {
    let cannot_mount = || format!("cannot mount {} at {}", source.display(), at.display());
    fs::create_dir(&at).context(cannot_mount)?;
    rustix::mount::mount(source, &at, kind, MountFlags::RDONLY, None).context(cannot_mount)?;
    Ok(at)
}

fn find_common_parent(one: &Path, other: &Path) -> PathBuf {
    let both = one.components().zip(other.components());
    both.take_while(|(a, b)| a == b).map(|(a, _)| a).collect()
}

fn mount_overlay(layers: &Layers) -> Result<()> {
    let mount = |options: &CStr| {
        // Without `noatime`, reading would look like a change. The other flags keep users of the
        // host from running setuid programs and opening devices that the sandbox made.
        let flags = MountFlags::NOATIME | MountFlags::NOSUID | MountFlags::NODEV;
        rustix::mount::mount("overlay", &layers.merged, "overlay", flags, Some(options))
    };
    let mounted = match mount(&build_options(layers, &format!(",{OPTIONS}"))?) {
        // A kernel without one of these features does not know its option either.
        Err(Errno::INVAL) if layers.contents.is_empty() => mount(&build_options(layers, "")?),
        other => other,
    };
    mounted.context(|| {
        format!(
            "cannot mount the sandbox's root at {}",
            layers.merged.display()
        )
    })
}

fn build_options(layers: &Layers, more_options: &str) -> Result<CString> {
    let lower: Vec<_> = layers
        .lower
        .iter()
        .map(|p| p.as_os_str().as_bytes())
        .collect();
    let mut options = b"lowerdir=".to_vec();
    options.extend(lower.join(&b':'));
    for dir in &layers.contents {
        options.extend_from_slice(b"::");
        options.extend_from_slice(dir.as_os_str().as_bytes());
    }
    for (name, path) in [(",upperdir=", &layers.upper), (",workdir=", &layers.work)] {
        options.extend_from_slice(name.as_bytes());
        options.extend_from_slice(path.as_os_str().as_bytes());
    }
    // The 2 bytes are the comma before `OPTIONS` and the final zero.
    if options.len() + OPTIONS.len() + 2 > MAX_OPTION_BYTES {
        return Err(SandboxError::Invalid(format!(
            "the paths of the layers have {} bytes in total; \
             the kernel accepts about {MAX_OPTION_BYTES}",
            options.len()
        )));
    }
    options.extend_from_slice(more_options.as_bytes());
    CString::new(options)
        .map_err(|_| SandboxError::Invalid("a layer's path contains a zero byte".into()))
}

/// Writes `/etc/hostname`, `/etc/hosts` and `/etc/resolv.conf`, unless the image has its own. The
/// image's `/etc/hosts` gets a line for the host name if it has none.
///
/// They are plain files instead of mounts, so that checkpoints contain them.
pub(crate) fn write_network_files(root: &Path, hostname: &str, resolv: &str) -> Result<()> {
    let root = rustix::fs::open(
        root,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .context(|| "cannot open the sandbox's root".into())?;
    let open_inside = |path: &str, flags: OFlags, mode: u32| {
        // A link in the image must not lead to a file of the host.
        let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
        rustix::fs::openat2(
            &root,
            path,
            flags | OFlags::CLOEXEC,
            Mode::from_raw_mode(mode),
            resolve,
        )
    };
    if open_inside("etc", OFlags::PATH | OFlags::DIRECTORY, 0).is_err() {
        match rustix::fs::mkdirat(&root, "etc", Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(e) => return Err(e).context(|| "cannot create /etc in the sandbox".into()),
        }
    }
    let hosts =
        format!("127.0.0.1\tlocalhost {hostname}\n::1\tlocalhost ip6-localhost ip6-loopback\n");
    for (path, text) in [
        ("etc/hostname", format!("{hostname}\n")),
        ("etc/hosts", hosts),
        ("etc/resolv.conf", resolv.to_owned()),
    ] {
        if text.is_empty() {
            continue;
        }
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK | OFlags::NOCTTY;
        // The image has a dangling link or a directory there: leave it alone.
        let Ok(file) = open_inside(path, flags, 0o644) else {
            continue;
        };
        let mut file = fs::File::from(file);
        let text = match file.metadata() {
            Ok(m) if m.is_file() && m.len() == 0 => {
                // The daemon's umask must not hide the file from the sandbox's users.
                let _ = rustix::fs::fchmod(&file, Mode::from_raw_mode(0o644));
                text
            }
            Ok(m) if m.is_file() && path == "etc/hosts" => find_missing_hosts_line(&file, hostname),
            _ => continue,
        };
        file.write_all(text.as_bytes())
            .context(|| format!("cannot write /{path} in the sandbox"))?;
    }
    Ok(())
}

/// Removes a file of the image, such as `resolv.conf`, from a new sandbox. It describes the machine
/// that built the image, so container engines hide it too.
pub(crate) fn remove_from_etc(root: &Path, name: &str) -> Result<()> {
    let root = fs::File::open(root).context(|| "cannot open the sandbox's root".into())?;
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let etc = rustix::fs::openat2(root, "etc", flags, Mode::empty(), resolve);
    match etc.and_then(|etc| rustix::fs::unlinkat(etc, name, AtFlags::empty())) {
        Err(Errno::NOENT | Errno::NOTDIR | Errno::ISDIR | Errno::LOOP) => Ok(()),
        removed => removed.context(|| format!("cannot replace /etc/{name} in the sandbox")),
    }
}

/// Returns the line that a hosts file lacks for the host name, or an empty string.
/// It reads the file to its end, so the next write appends.
fn find_missing_hosts_line(file: &fs::File, hostname: &str) -> String {
    let mut hosts = Vec::new();
    let read = file.take(MAX_HOSTS_BYTES + 1).read_to_end(&mut hosts);
    // A file that cannot be read to its end stays as it is.
    if !matches!(read, Ok(bytes) if bytes as u64 <= MAX_HOSTS_BYTES) {
        return String::new();
    }
    let hosts = String::from_utf8_lossy(&hosts);
    let names_host = |line: &str| {
        let entry = line.split('#').next().unwrap_or_default();
        let mut names = entry.split_whitespace().skip(1);
        names.any(|name| name.eq_ignore_ascii_case(hostname))
    };
    if hosts.lines().any(names_host) {
        return String::new();
    }
    let line_end = if hosts.ends_with('\n') { "" } else { "\n" };
    format!("{line_end}127.0.0.1\t{hostname}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolv_conf_of_an_image_is_replaced_and_an_edited_one_stays() {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("etc")).expect("made");
        let path = dir.path().join("etc/resolv.conf");
        let start = || {
            write_network_files(
                dir.path(),
                "box",
                &crate::network::resolv_conf::build_for_sandbox(),
            )
            .expect("written");
            fs::read_to_string(&path).expect("read")
        };
        std::os::unix::fs::symlink("../run/absent/stub", &path).expect("linked");
        remove_from_etc(dir.path(), "resolv.conf").expect("removed");
        assert!(start().starts_with("nameserver 10.77.0.1\n"));
        fs::write(&path, "search example.com\n").expect("written");
        assert_eq!(start(), "search example.com\n");
    }

    #[test]
    fn network_file_behind_a_link_is_written_inside_the_image() {
        let dir = tempfile::tempdir().expect("a directory");
        let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
        fs::create_dir_all(root.join("real")).expect("made");
        fs::create_dir_all(&outside).expect("made");
        std::os::unix::fs::symlink(&outside, root.join("etc")).expect("linked");
        write_network_files(&root, "box", "").ok();
        assert_eq!(fs::read_dir(&outside).expect("read").count(), 0);
        fs::remove_file(root.join("etc")).expect("removed");
        std::os::unix::fs::symlink("/real", root.join("etc")).expect("linked");
        fs::write(root.join("real/hosts"), "::1 box").expect("written");
        write_network_files(&root, "box", "").expect("written");
        assert_eq!(
            fs::read_to_string(root.join("real/hosts")).expect("read"),
            "::1 box"
        );
        assert_eq!(
            fs::read_to_string(root.join("real/hostname")).expect("read"),
            "box\n"
        );
        assert!(!root.join("real/resolv.conf").exists());
    }

    #[test]
    fn hosts_file_of_an_image_gets_the_host_name_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let hosts = dir.path().join("etc/hosts");
        fs::create_dir(dir.path().join("etc")).expect("made");
        // Neither an address, nor a comment, nor a part of a name counts.
        for own in ["box localhost # box\n", "127.0.0.1 localhost box2"] {
            fs::write(&hosts, own).expect("written");
            for _ in 0..2 {
                write_network_files(dir.path(), "box", "").expect("written");
                assert_eq!(
                    fs::read_to_string(&hosts).expect("read"),
                    format!("{}\n127.0.0.1\tbox\n", own.trim_end())
                );
            }
        }
    }
}
