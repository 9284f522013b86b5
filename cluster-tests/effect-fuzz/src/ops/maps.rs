//! Shared mappings of files, and ways to change them. `Held::operate` calls these methods; `at` is
//! the index of the mapping. A *store* here is a write to mapped memory.

use std::fs::File;
use std::io::{Seek, SeekFrom, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;

use anyhow::{Context, Result, bail, ensure};

use super::held::{Held, Mapped};

/// The size of each mapping.
const MAP_LEN: usize = 8192;

impl Held {
    pub(super) fn map(&mut self, at: usize, file: File) -> Result<()> {
        if file.metadata()?.len() < MAP_LEN as u64 {
            file.set_len(MAP_LEN as u64)?;
        }
        self.unmap(at);
        let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_SHARED);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let address = unsafe {
            libc::mmap(
                std::ptr::null_mut(),
                MAP_LEN,
                protection,
                flags,
                file.as_raw_fd(),
                0,
            )
        };
        ensure!(
            address != libc::MAP_FAILED,
            "{}",
            std::io::Error::last_os_error()
        );
        self.maps[at] = Some(Mapped {
            address: address.cast(),
            file,
            writable: true,
        });
        Ok(())
    }

    pub(super) fn unmap(&mut self, at: usize) {
        if let Some(Mapped { address, .. }) = self.maps[at].take() {
            // SAFETY: the mapping was made with this length, and nothing refers to it any more.
            unsafe { libc::munmap(address.cast(), MAP_LEN) };
        }
    }

    /// Changes the protection of a mapping.
    pub(super) fn protect(&mut self, at: usize, protection: i32) -> Result<()> {
        let mapped = self.maps[at].as_mut().context("nothing mapped")?;
        // SAFETY: the mapping has this length, and nothing stores to it while it is not writable.
        let answer = unsafe { libc::mprotect(mapped.address.cast(), MAP_LEN, protection) };
        ensure!(answer == 0, "{}", std::io::Error::last_os_error());
        mapped.writable = protection & libc::PROT_WRITE != 0;
        Ok(())
    }

    pub(super) fn store(&self, at: usize, offset: usize, byte: u8) -> Result<()> {
        let mapped = self.maps[at].as_ref().context("nothing mapped")?;
        let (address, file) = (mapped.address, &mapped.file);
        let offset = offset % MAP_LEN;
        ensure!(mapped.writable, "not writable");
        ensure!(file.metadata()?.len() > offset as u64, "past the end");
        // SAFETY: within the mapping, and within the file, which nobody else shortens: operations
        // run one at a time.
        unsafe { address.add(offset).write_volatile(byte) };
        Ok(())
    }

    /// Changes a mapped file in an unusual way, which `how` names.
    pub(super) fn change_mapped(&mut self, how: &str, at: usize, byte: u8) -> Result<()> {
        let mapped = self.maps[at].as_mut().context("nothing mapped")?;
        ensure!(mapped.writable, "not writable");
        let len = mapped.file.metadata()?.len();
        ensure!(len >= MAP_LEN as u64, "past the end");
        let offset = usize::from(byte) * 31 % MAP_LEN;
        // SAFETY: within the mapping.
        let place = unsafe { mapped.address.add(offset) };
        match how {
            // Move the mapping to another address, then store.
            "move" => {
                let fresh = libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED;
                let none = std::ptr::null_mut::<libc::c_void>();
                let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
                // SAFETY: a place of the kernel's choice, which the move then replaces.
                let to = unsafe { libc::mmap(none, MAP_LEN, libc::PROT_NONE, flags, -1, 0) };
                ensure!(
                    to != libc::MAP_FAILED,
                    "{}",
                    std::io::Error::last_os_error()
                );
                let from = mapped.address.cast();
                // SAFETY: both are this process's own, of this length, and nothing else refers to
                // them.
                let moved = unsafe { libc::mremap(from, MAP_LEN, MAP_LEN, fresh, to) };
                ensure!(
                    moved != libc::MAP_FAILED,
                    "{}",
                    std::io::Error::last_os_error()
                );
                mapped.address = moved.cast();
                self.store(at, offset, byte)
            }
            // Punch a hole through the mapping.
            "remove" => {
                // SAFETY: one page within the mapping.
                let answer =
                    unsafe { libc::madvise(mapped.address.cast(), 4096, libc::MADV_REMOVE) };
                ensure!(answer == 0, "{}", std::io::Error::last_os_error());
                Ok(())
            }
            // The kernel stores on a write to /proc/self/mem.
            "through-proc" => {
                let mut memory = std::fs::OpenOptions::new()
                    .write(true)
                    .open("/proc/self/mem")?;
                memory.seek(SeekFrom::Start(place as u64))?;
                Ok(memory.write_all(&[byte])?)
            }
            // The kernel stores the result of a read.
            "by-reading" => {
                let (reader, mut writer) = std::io::pipe()?;
                writer.write_all(&[byte])?;
                // SAFETY: one byte within the mapping.
                let got = unsafe { libc::read(reader.as_raw_fd(), place.cast(), 1) };
                ensure!(got == 1, "{}", std::io::Error::last_os_error());
                Ok(())
            }
            // Direct IO stores into pinned pages, without a page fault.
            "by-device" => {
                let flags = libc::O_DIRECT;
                let path = "from-device";
                std::fs::write(path, [byte; 4096])?;
                let file = std::fs::OpenOptions::new()
                    .read(true)
                    .custom_flags(flags)
                    .open(path)?;
                file.sync_all()?;
                // SAFETY: one page within the mapping, at its start.
                let got = unsafe { libc::read(file.as_raw_fd(), mapped.address.cast(), 4096) };
                ensure!(got == 4096, "{}", std::io::Error::last_os_error());
                Ok(())
            }
            // process_vm_writev, here on this process itself.
            "by-call" => {
                let value = [byte];
                let from = libc::iovec {
                    iov_base: value.as_ptr().cast_mut().cast(),
                    iov_len: 1,
                };
                let to = libc::iovec {
                    iov_base: place.cast(),
                    iov_len: 1,
                };
                // SAFETY: a byte of this frame and one within the mapping.
                let got = unsafe {
                    libc::process_vm_writev(libc::getpid(), &raw const from, 1, &raw const to, 1, 0)
                };
                ensure!(got == 1, "{}", std::io::Error::last_os_error());
                Ok(())
            }
            _ => bail!("no such way: {how}"),
        }
    }
}
