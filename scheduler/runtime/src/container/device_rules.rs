//! The devices that a restored sandbox may open: an eBPF program for version 2 of cgroups, and a
//! list for version 1. It is the second fence: no mount of a sandbox allows other devices.

use crate::resources::cgroup::Cgroups;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::sync::OnceLock;

/// `null`, `zero`, `full`, `random`, `urandom`, `tty` and `ptmx`.
const CHARACTER_DEVICES: [(i32, i32); 7] = [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 2)];
const TERMINALS_MAJOR: i32 = 136;

// From `linux/bpf.h`.
const PROG_LOAD: i32 = 5;
const PROG_ATTACH: i32 = 8;
const PROG_TYPE_CGROUP_DEVICE: u64 = 15;
const ATTACH_CGROUP_DEVICE: u64 = 6;
const ALLOW_MULTI: u64 = 2;
const ACCESS_MKNOD: i32 = 1;
const KIND_CHARACTER: i32 = 2;

// Operations. The result is in register 0, and register 1 points to the request.
const LOAD_WORD: u8 = 0x61;
const SET: u8 = 0xb7;
const AND: u8 = 0x57;
const SHIFT_LEFT: u8 = 0x67;
const SHIFT_RIGHT: u8 = 0x77;
const OR_REGISTER: u8 = 0x4f;
const SKIP_UNLESS_EQUAL: u8 = 0x55;
const SKIP_IF_EQUAL: u8 = 0x15;
const EXIT: u8 = 0x95;

/// `struct bpf_insn`: operation, source and destination registers, offset and constant.
#[repr(C)]
#[derive(Clone, Copy)]
struct Instruction(u8, u8, i16, i32);

/// Keeps the program once it is loaded.
#[derive(Debug, Default)]
pub(crate) struct DeviceRules(OnceLock<OwnedFd>);

fn build_program() -> Vec<Instruction> {
    let exit = Instruction(EXIT, 0, 0, 0);
    let load = |register: u8, offset| Instruction(LOAD_WORD, 0x10 | register, offset, 0);
    let compute = |operation, register, value| Instruction(operation, register, 0, value);
    let allow_if = |register, value| {
        let skip = Instruction(SKIP_UNLESS_EQUAL, register, 2, value);
        [skip, compute(SET, 0, 1), exit]
    };
    // Registers 2 to 5: the access, the kind, the major and the minor number.
    let mut program = vec![load(2, 0), load(3, 0), load(4, 4), load(5, 8)];
    program.extend([compute(SET, 0, 0), compute(SHIFT_RIGHT, 2, 16)]);
    program.extend(allow_if(2, ACCESS_MKNOD));
    program.push(compute(AND, 3, 0xffff));
    program.extend([Instruction(SKIP_IF_EQUAL, 3, 1, KIND_CHARACTER), exit]);
    program.extend(allow_if(4, TERMINALS_MAJOR));
    program.extend([compute(SHIFT_LEFT, 4, 20), compute(OR_REGISTER, 0x54, 0)]);
    for (major, minor) in CHARACTER_DEVICES {
        program.extend(allow_if(4, major << 20 | minor));
    }
    program.push(exit);
    program
}

fn call_bpf(command: i32, attributes: &[u64]) -> io::Result<i32> {
    let (at, len) = (attributes.as_ptr(), size_of_val(attributes));
    // SAFETY: the kernel reads `len` bytes. Callers keep the memory that they point to alive.
    match unsafe { libc::syscall(libc::SYS_bpf, command, at, len) } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}

impl DeviceRules {
    /// Restricts a new cgroup in each hierarchy that can do so. Fails if none can.
    pub(crate) fn apply(&self, cgroups: &Cgroups, cgroup: &str) -> io::Result<()> {
        let attached = match cgroups.v2_dir(cgroup) {
            Some(dir) => self.attach(&dir),
            None => Err(io::Error::other(
                "mount cgroup version 2 or the version 1 controller `devices`",
            )),
        };
        let dirs = cgroups.find_dirs(cgroup);
        match dirs.iter().find(|dir| dir.join("devices.deny").exists()) {
            Some(dir) => write_list(dir),
            None => attached,
        }
    }

    fn load(&self) -> io::Result<&OwnedFd> {
        if let Some(loaded) = self.0.get() {
            return Ok(loaded);
        }
        let program = build_program();
        let kind_and_len = PROG_TYPE_CGROUP_DEVICE | (program.len() as u64) << 32;
        let attributes = [kind_and_len, program.as_ptr() as u64, c"".as_ptr() as u64];
        let fd = call_bpf(PROG_LOAD, &attributes)?;
        // SAFETY: the call has returned a new descriptor.
        let loaded = unsafe { OwnedFd::from_raw_fd(fd) };
        Ok(self.0.get_or_init(|| loaded))
    }

    /// Applies the rules to a cgroup of version 2, until that is removed.
    fn attach(&self, cgroup: &Path) -> io::Result<()> {
        let cgroup = File::open(cgroup)?;
        let descriptors = cgroup.as_raw_fd() as u64 | (self.load()?.as_raw_fd() as u64) << 32;
        let mode = ATTACH_CGROUP_DEVICE | ALLOW_MULTI << 32;
        call_bpf(PROG_ATTACH, &[descriptors, mode]).map(drop)
    }
}

/// Applies the rules to a cgroup of version 1. The kernel takes one rule in each write.
fn write_list(cgroup: &Path) -> io::Result<()> {
    fs::write(cgroup.join("devices.deny"), "a")?;
    let allow = |rule: &str| fs::write(cgroup.join("devices.allow"), rule);
    allow("c *:* m")?;
    allow("b *:* m")?;
    for (major, minor) in CHARACTER_DEVICES {
        allow(&format!("c {major}:{minor} rwm"))?;
    }
    allow(&format!("c {TERMINALS_MAJOR}:* rwm"))
}
