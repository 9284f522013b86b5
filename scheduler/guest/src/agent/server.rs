//! Carries out the host's requests, each connection on a thread.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::TcpStream;
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use serde_json::{Value, to_value};
use tidepool_fs::ext4::{Geometry, load_tree};
use tidepool_fs::restore::apply_edits;
use tidepool_guest::frames::{Frame, receive, send_message};
use tidepool_guest::messages::{Process, Reply, Report, Request, Start, Wake, tame_line};
use tidepool_runtime::vm::inside::renew_identity;
use tidepool_runtime::{INIT_PORT, count_unread_bytes, read_age, read_process};

use crate::child::{Child, run_in_child};
use crate::host::Host;
use crate::network::{Network, relay};
use crate::observer::{Observer, Probes};
use crate::standstill::{Standstill, reseed, set_clock};
use crate::system::{DISK, MERGED, count_oom_kills, end_machine};
use crate::{exercise, sandbox};

/// So many fit a frame.
const MAX_PROCESSES: usize = 768;

struct Sandbox {
    init: i32,
    observer: Mutex<Observer>,
}

pub(crate) struct Agent {
    probes: Arc<Probes>,
    network: Network,
    sandbox: OnceLock<Sandbox>,
    standstill: Mutex<Standstill>,
    instance: AtomicU64,
    /// Those of earlier instances.
    old_oom_kills: AtomicU32,
}

impl Agent {
    pub(crate) fn new(probes: Probes, network: Network) -> Self {
        Self {
            probes: probes.into(),
            network,
            sandbox: OnceLock::new(),
            standstill: Mutex::default(),
            instance: 0.into(),
            old_oom_kills: 0.into(),
        }
    }

    pub(crate) fn serve(&self, stream: TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        while let Frame::Message(request) = receive(&stream, usize::MAX)? {
            let mut server = None;
            let reply = match self.carry_out(request, &stream, &mut server) {
                Ok(result) => Reply::Done(result),
                Err(e) => Reply::Failed {
                    text: tame_line(&format!("{e:#}")),
                    errno: e.downcast_ref().and_then(io::Error::raw_os_error),
                },
            };
            send_message(&stream, &reply)?;
            if let Some(server) = server {
                return relay(&stream, &server);
            }
        }
        Ok(())
    }

    /// `server` gets the connection to which the host's is relayed after the reply.
    fn carry_out(
        &self,
        request: Request,
        stream: &TcpStream,
        server: &mut Option<TcpStream>,
    ) -> Result<Value> {
        let sandbox = || self.sandbox.get().context("no sandbox has started");
        Ok(match request {
            Request::Start(start) => self.start(&start, stream)?.into(),
            Request::Observe { serial, known } => to_value(Report {
                oom_kills: count_oom_kills()? - self.old_oom_kills.load(Relaxed),
                ..sandbox()?.observer.lock().observe(serial, known)?
            })?,
            Request::SendFiles { serial, base } => {
                // Locked to the end, so that no wake thaws the disk meanwhile.
                let mut standstill = self.standstill.lock();
                standstill.freeze_disk()?;
                to_value(sandbox()?.observer.lock().send_files(
                    serial,
                    base,
                    &mut Host::new(stream),
                )?)?
            }
            Request::Hold => self.standstill.lock().hold_cpus()?.into(),
            Request::Wake(wake) => self.wake(&wake, stream)?.into(),
            Request::Edit(edits) => {
                let (merge, ids) = (edits.decode()?, 0..u32::MAX);
                run_in_child(|| {
                    Ok(apply_edits(
                        MERGED.as_ref(),
                        &ids,
                        &merge,
                        &mut Host::new(stream),
                    )?)
                })?
                .into()
            }
            Request::Connect { port } => {
                *server = Some(self.network.connect(port)?);
                Value::Null
            }
            Request::Listen { port } => self.network.listen(port)?.into(),
            Request::CountUnread {
                listener_port,
                client_port,
            } => {
                // In the order in which the bytes travel.
                let count = |pid| count_unread_bytes(pid, listener_port, client_port);
                (count(1) + count(sandbox()?.init.unsigned_abs())).into()
            }
            Request::HasFile { path } => {
                let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
                openat2(
                    File::open(MERGED)?,
                    path,
                    OFlags::PATH | OFlags::CLOEXEC,
                    Mode::empty(),
                    inside,
                )
                .is_ok()
                .into()
            }
            Request::ListProcesses => to_value(list_children(sandbox()?.init)?)?,
            Request::ReadActivity { known } => {
                to_value(sandbox()?.observer.lock().read_activity(known)?)?
            }
            Request::ReadFreeBytes => rustix::fs::statvfs(DISK)
                .map(|disk| disk.f_bavail * disk.f_frsize)?
                .into(),
            Request::Exercise { round } => {
                ensure!(sandbox().is_err(), "the disk is in use");
                exercise::write_everywhere(round)?.into()
            }
        })
    }

    fn start(&self, start: &Start, stream: &TcpStream) -> Result<()> {
        sandbox::mount_disk(start.spec.disk_bytes.unwrap_or(start.disk_bytes))?;
        let mut base = None;
        if let Some((serial, tree)) = start.base {
            let geometry =
                Geometry::new(start.disk_bytes).context("the disk is larger than 15 TiB")?;
            base = Some((
                serial,
                load_tree(tree, geometry, None, &mut Host::new(stream))?.index,
            ));
        }
        if start.spec.network != tidepool_runtime::Network::None {
            self.network.open_route()?;
        }
        let mut child = sandbox::fork_init(start, &self.network)?;
        let init = child.pid;
        let mut observer = Observer::new(self.probes.clone(), init.unsigned_abs(), base)?;
        child.begin()?;
        std::thread::Builder::new().spawn(|| end_machine(describe_end_of_init(child)))?;
        // Init greets each connection once it is ready.
        self.network.connect(INIT_PORT)?.read_exact(&mut [0])?;
        observer.note_start()?;
        self.sandbox
            .set(Sandbox {
                init,
                observer: observer.into(),
            })
            .ok()
            .context("a second start")
    }

    fn wake(&self, wake: &Wake, stream: &TcpStream) -> Result<()> {
        let mut standstill = self.standstill.lock();
        let is_restored = self.instance.load(Relaxed) != wake.instance;
        set_clock(wake.time, is_restored)?;
        if is_restored {
            reseed(&wake.seed)?;
            // A template has neither.
            if self.sandbox.get().is_some() {
                self.network.abort_old_connections(stream)?;
                self.old_oom_kills.store(count_oom_kills()?, Relaxed);
            }
            self.instance.store(wake.instance, Relaxed);
        }
        standstill.release_cpus();
        standstill.thaw_disk()?;
        if is_restored
            && let Some((sandbox, name)) = self.sandbox.get().zip(wake.fork_name.as_ref())
        {
            let _ = run_in_child(|| Ok(renew_identity(MERGED.as_ref(), sandbox.init, name)?));
        }
        standstill.set_programs_frozen(wake.freezes_programs)
    }
}

/// Waits for the end of init. In a pid namespace, reboot(2) ends init with one of two signals.
fn describe_end_of_init(init: Child) -> String {
    match init.wait() {
        Ok(status) if status.signal() == Some(libc::SIGINT) => "a program powered it off".into(),
        Ok(status) if status.signal() == Some(libc::SIGHUP) => {
            "a program asked for a reboot".into()
        }
        Ok(status) => format!("init has ended with {status}"),
        Err(e) => format!("cannot wait for init: {e}"),
    }
}

/// The first process of each job is a child of init.
fn list_children(init: i32) -> Result<Vec<Process>> {
    let pids = fs::read_to_string(format!("/proc/{init}/task/{init}/children"))?;
    let describe = |pid: &str| {
        let process = read_process(pid.parse().ok()?)?;
        Some(Process {
            pid: process.inside_pid.unsigned_abs(),
            command: tame_line(&process.cmdline.join(" ")),
            age: read_age(process.pid)?,
        })
    };
    Ok(pids
        .split(' ')
        .filter_map(describe)
        .take(MAX_PROCESSES)
        .collect())
}
