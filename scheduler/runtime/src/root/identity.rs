//! Gives a fork its own host name and machine id, and restored processes new random numbers.
//!
//! `Containers::restore` renews the random numbers, and `Containers::renew_identity` the rest.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::Errno;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::error::{Context, Result};
use crate::root::overlay::write_network_files;

/// `RNDRESEEDCRNG`.
const RESEED: u32 = 0x5207;

/// Reseeds the kernel's random generator, so that processes drop the generator state in their
/// memory. Without this, two copies of a process could draw the same numbers.
pub fn renew_random_numbers() -> io::Result<()> {
    let device = File::open("/dev/urandom")?;
    // SAFETY: this request has no argument.
    match unsafe { libc::ioctl(device.as_raw_fd(), RESEED as _) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gives a fork, whose files are mounted at `root`, its own host name and machine id.
/// Call it on a thread that ends soon: the thread stays in the sandbox's UTS namespace.
pub fn renew(root: &Path, init_pid: i32, hostname: &str) -> Result<()> {
    let machine_id = format!("{:032x}", rand::random::<u128>());
    for (path, text) in [
        ("etc/machine-id", machine_id.as_str()),
        ("etc/hostname", hostname),
    ] {
        replace_content(root, path, text)
            .context(|| format!("cannot write /{path} in the sandbox"))?;
    }
    // This adds the new name to `/etc/hosts`.
    write_network_files(root, hostname, "")?;
    set_hostname(init_pid, hostname)
}

/// Call it on a thread that ends soon, as [`renew`].
pub(crate) fn set_hostname(init_pid: i32, hostname: &str) -> Result<()> {
    let rename = || -> io::Result<()> {
        let namespace = File::open(format!("/proc/{init_pid}/ns/uts"))?;
        let kind = LinkNameSpaceType::HostNameAndNISDomainName;
        move_into_link_name_space(namespace.as_fd(), Some(kind))?;
        Ok(rustix::system::sethostname(hostname.as_bytes())?)
    };
    rename().context(|| "cannot change the host name of the sandbox".into())
}

/// Replaces the content of a file, if it is there.
fn replace_content(root: &Path, path: &str, text: &str) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::TRUNC | OFlags::NONBLOCK | OFlags::CLOEXEC;
    // The sandbox may have put a link there.
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    match openat2(File::open(root)?, path, flags, Mode::empty(), inside) {
        Ok(file) => writeln!(File::from(file), "{text}"),
        Err(Errno::NOENT | Errno::LOOP) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_replaced_and_a_link_is_not_followed() {
        let root = tempfile::tempdir().expect("a directory");
        let (file, outside) = (root.path().join("id"), root.path().join("outside"));
        replace_content(root.path(), "id", "new").expect("there is no file");
        assert!(!file.exists());
        std::fs::write(&file, "an old one").expect("written");
        replace_content(root.path(), "id", "new").expect("replaced");
        assert_eq!(std::fs::read_to_string(&file).expect("read"), "new\n");
        std::fs::write(&outside, "safe").expect("written");
        std::fs::remove_file(&file).expect("removed");
        std::os::unix::fs::symlink("outside", &file).expect("linked");
        replace_content(root.path(), "id", "new").expect("left alone");
        assert_eq!(std::fs::read_to_string(&outside).expect("read"), "safe");
    }
}
