//! Loop devices, which make a block device of a file. The disks of sandboxes and their images are
//! mounted through them.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

// From `linux/loop.h`.
const GET_FREE: u32 = 0x4C82;
const CONFIGURE: u32 = 0x4C0A;
/// The device frees itself when nobody uses it any more.
const AUTOCLEAR: u32 = 4;
/// The file's pages are not kept in memory a second time.
const DIRECT_IO: u32 = 16;
/// Another program may take the free device first.
const TRIES: usize = 64;

/// `struct loop_config`.
#[repr(C)]
struct LoopConfig {
    file: u32,
    block_size: u32,
    /// `struct loop_info64` begins here and ends within `more`. Only its `flags` are set.
    info: [u64; 6],
    key_size: u32,
    flags: u32,
    names: [u8; 160],
    more: [u64; 10],
}

const _: () = assert!(size_of::<LoopConfig>() == 304);

/// A loop device that lasts until this is dropped and its file system is unmounted.
pub(crate) struct LoopDevice {
    pub(crate) path: PathBuf,
    _open: File,
}

impl LoopDevice {
    /// Makes a device of `file`, which must be open for writing.
    pub(crate) fn attach(file: &File) -> io::Result<Self> {
        Self::configure(file, AUTOCLEAR | DIRECT_IO)
    }

    /// Makes a read-only device of an image. It reads through the page cache, since direct reads
    /// would first wait until a new image is on the disk.
    pub(crate) fn attach_image(path: &Path) -> io::Result<Self> {
        Self::configure(&File::open(path)?, AUTOCLEAR)
    }

    fn configure(file: &File, flags: u32) -> io::Result<Self> {
        let control = open_device(Path::new("/dev/loop-control"))?;
        let mut config = LoopConfig {
            file: file.as_raw_fd().unsigned_abs(),
            block_size: 0,
            info: [0; 6],
            key_size: 0,
            flags,
            names: [0; 160],
            more: [0; 10],
        };
        for _ in 0..TRIES {
            // SAFETY: this request has no argument.
            let number = check(unsafe { libc::ioctl(control.as_raw_fd(), GET_FREE as _) })?;
            let path = PathBuf::from(format!("/dev/loop{number}"));
            let device = open_device(&path)?;
            // SAFETY: the kernel reads a structure of this size, which outlives the call.
            let configured =
                check(unsafe { libc::ioctl(device.as_raw_fd(), CONFIGURE as _, &raw mut config) });
            match configured {
                Ok(_) => {
                    return Ok(Self {
                        path,
                        _open: device,
                    });
                }
                Err(e) if e.raw_os_error() == Some(libc::EBUSY) => {}
                Err(e) => return Err(e),
            }
        }
        Err(io::ErrorKind::ResourceBusy.into())
    }
}

fn open_device(path: &Path) -> io::Result<File> {
    File::options().read(true).write(true).open(path)
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}
