//! A microVM as its host sees it: a confined QEMU, its memory and its disk. The daemon's back end of
//! microVMs gets a [`Vm`] from `Vms`. See `docs/design/85-microvms.md`.
//!
//! `hardware` has QEMU's options, `jail` starts it, and `monitor` controls it. `memory` and `blocks`
//! find the written ranges. `kvm` tries the models of `cpu` on the host's KVM. All methods block.

mod blocks;
mod cpu;
mod hardware;
mod jail;
mod kvm;
mod memory;
mod monitor;
mod vms;

pub use cpu::CpuModel;
pub use hardware::{Accelerator, Origin, Shape, VmOrder, find_programs};
pub use kvm::find_kvm_defect;
pub use memory::GuestMemory;
pub use monitor::Monitor;
pub use vms::Vms;

/// The parts of a container's start that the guest's agent does inside.
pub mod inside {
    pub use crate::init_client::setup::pipe_setup;
    pub use crate::link_range::{GATEWAY, INNER};
    pub use crate::network::tap::{AGENT_ADDRESS, HOST_ADDRESS};
    pub use crate::root::boot_id::{create_file as create_boot_id, mount_file as mount_boot_id};
    pub use crate::root::device_number::write_real_number;
    pub use crate::root::first_files::FirstFiles;
    pub use crate::root::identity::{renew as renew_identity, renew_random_numbers};
    pub use crate::root::overlay::OPTIONS as OVERLAY_OPTIONS;
    pub use tidepool_init::LISTENER_VARIABLE;
}

use self::jail::Jail;
use crate::error::{Context, Result};
use crate::network::netns;
use crate::network::tap::{HOST_ADDRESS, Tap, end_connections, read_namespace_cookie};
use crate::resources::cgroup::Cgroups;
use crate::resources::record::Record;
use crate::signs_of_life::wait_for_end;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::fs::{self, File};
use std::io;
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::path::PathBuf;
use tidepool_basics::tasks;

/// A fact about a running microVM that outlives the daemon.
#[derive(Debug, Clone, Copy)]
pub enum Note {
    /// The daemon's description of it.
    Instance,
    /// Its last stored machine, and whether its guest has run since.
    SavedAs,
    /// The result of the trial of write tracking that holds for its QEMU.
    Proof,
    OomKills,
    DiskFailure,
}

impl Note {
    fn locate(self, record: &Record) -> PathBuf {
        record.stage.join(match self {
            Self::Instance => "instance",
            Self::SavedAs => "saved-as",
            Self::Proof => "proof",
            Self::OomKills => "oom-kills",
            Self::DiskFailure => "disk-failure",
        })
    }

    fn read(self, record: &Record) -> Option<String> {
        fs::read_to_string(self.locate(record)).ok()
    }
}

/// A handle on a QEMU. Dropping it leaves the process alone.
pub struct Vm {
    record: Record,
    cgroups: Cgroups,
    pid: u32,
    log: File,
}

impl Vm {
    fn start(
        record: Record,
        cgroups: Cgroups,
        order: &VmOrder,
        links: [Tap; 2],
        tracks_memory: bool,
    ) -> Result<Self> {
        let jail = Jail(&record);
        jail.build(order)?;
        let log = jail::create_log().context(|| "cannot make a log for QEMU".into())?;
        let pid = jail
            .spawn(&cgroups, order, links, &log)
            .context(|| "cannot run QEMU".into())?;
        let vm = Self {
            record,
            cgroups,
            pid,
            log,
        };
        let prepared = vm.prepare(order, tracks_memory);
        prepared.context(|| format!("cannot start QEMU{}", vm.quote_log()))?;
        vm.end_connections_at_death()
    }

    fn prepare(&self, order: &VmOrder, tracks_memory: bool) -> io::Result<()> {
        let mut monitor = self.open_monitor()?;
        monitor.serve_blocks()?;
        // From here on, QEMU reads bytes that a guest has made.
        Jail(&self.record).seal()?;
        if tracks_memory {
            self.open_memory()?.begin_tracking()?;
        }
        if let Origin::Devices(_) = order.origin {
            monitor.load_devices()?;
        }
        monitor.begin_tracking_blocks()
    }

    fn open(record: Record, cgroups: Cgroups, pid: u32) -> Result<Self> {
        let log =
            File::open(format!("/proc/{pid}/fd/2")).context(|| "cannot open QEMU's log".into())?;
        Self {
            record,
            cgroups,
            pid,
            log,
        }
        .end_connections_at_death()
    }

    fn end_connections_at_death(self) -> Result<Self> {
        let (pid, cookie) = (
            self.pid,
            read_namespace_cookie(self.create_socket()?.as_raw_fd()),
        );
        tasks::spawn(async move {
            wait_for_end(pid).await;
            tasks::spawn_blocking(move || cookie.map(end_connections));
        });
        Ok(self)
    }

    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns the messages of QEMU and the guest's console, also after their end.
    pub fn read_log(&self) -> String {
        String::from_utf8_lossy(&jail::read_log(&self.log)).into_owned()
    }

    /// Returns the end of those messages, to append to an error.
    pub fn quote_log(&self) -> String {
        jail::quote_log(&self.log)
    }

    /// QEMU serves one monitor at a time.
    pub fn open_monitor(&self) -> io::Result<Monitor> {
        Monitor::connect(Jail(&self.record))
    }

    pub fn open_memory(&self) -> io::Result<GuestMemory> {
        GuestMemory::open(self.pid, &Jail(&self.record).root().join(hardware::MEMORY))
    }

    pub fn open_disk(&self) -> io::Result<File> {
        File::open(Jail(&self.record).root().join(hardware::DISK))
    }

    /// Makes an unconnected socket on the link to the guest's agent.
    pub fn create_socket(&self) -> Result<TcpStream> {
        netns::run_inside(&self.record.netns, || {
            let flags = SocketFlags::CLOEXEC;
            let socket =
                rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None);
            Ok(socket.context(|| "cannot make a socket".into())?.into())
        })
    }

    /// Listens on that link.
    pub fn listen(&self, port: u16) -> Result<TcpListener> {
        let bind = || TcpListener::bind((HOST_ADDRESS, port));
        netns::run_inside(&self.record.netns, || {
            bind().context(|| format!("cannot listen on port {port}"))
        })
    }

    /// Returns whether the lease guard has frozen QEMU itself.
    pub fn is_frozen(&self) -> bool {
        self.cgroups.is_frozen(&self.record.cgroup).unwrap_or(false)
    }

    pub fn thaw(&self) -> Result<()> {
        self.cgroups.set_frozen(&self.record.cgroup, false)
    }

    pub fn read_note(&self, note: Note) -> Option<String> {
        note.read(&self.record)
    }

    pub fn write_note(&self, note: Note, text: &str) -> Result<()> {
        fs::write(note.locate(&self.record), text)
            .context(|| "cannot note the state of a microVM".into())
    }
}
