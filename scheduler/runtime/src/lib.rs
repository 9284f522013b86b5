//! The sandboxes of a host: OCI containers with CRIU checkpoints, and microVMs.
//!
//! [`Resources`] owns the records, ids, cgroups and networks of all sandboxes. On those,
//! [`Containers`] creates, checkpoints and restores containers, and [`vm::Vms`] starts microVMs.
//! PID 1 of a container is `tidepool-init` ([`INIT_BINARY`]), which runs jobs for an
//! [`InitClient`]. Every process belongs to its tree, so CRIU dumps and restores all of them.
//!
//! Layers, from top to bottom:
//! - `container`, [`vm`]: the two back ends, neither of which names the other; `sandbox_freezer`
//! - `checkpoint`: process images; `init_client`: jobs; `page_server`: restored memory
//! - `resources`, `network`, `root`: the parts of every sandbox, which name no back end
//! - `inits`, `programs`, `processes`: the host's programs, `/proc`
//! - `command`, `files`, `mount_table`, `config`, `link_range`, `shortcuts`, `program_paths`,
//!   `fingerprints`, `pagemap`, `userfault`, `error`
//!
//! Invariants:
//! - The record of a sandbox is written first and removed last, so [`Resources::destroy`] finds
//!   everything after any crash.
//! - Every program runs with a time limit.
//! - A failed checkpoint leaves the sandbox as it was.
//!
//! The host daemon decides when to checkpoint and where the images go. Trees are in `tidepool-fs`.
//!
//! ```no_run
//! use std::path::Path;
//! use tidepool_runtime::{Containers, JobRequest, Layers, Resources, RuntimeConfig};
//! use tidepool_runtime::{SandboxName, SandboxSpec};
//!
//! # async fn example() -> tidepool_runtime::Result<()> {
//! let config = RuntimeConfig::new("/run/example".into(), "/var/lib/example".into());
//! let runtime = Containers::new(Resources::open(config).await?).await?;
//! let layers = Layers {
//!     lower: vec!["/srv/debian".into()],
//!     contents: Vec::new(),
//!     upper: "/srv/box/upper".into(),
//!     work: "/srv/box/work".into(),
//!     merged: "/srv/box/merged".into(),
//! };
//! let (name, key) = (SandboxName::new("box")?, [7; 32]);
//! runtime.create(&name, &SandboxSpec::default(), &layers, &key).await?;
//! runtime.start(&name).await?;
//!
//! let init = runtime.connect(&name, &key).await?;
//! let job = JobRequest {
//!     job: "1".into(),
//!     argv: vec![b"uname".into()],
//!     ..JobRequest::default()
//! };
//! let finished = init.spawn(job).await?.wait(4096).await?;
//! assert_eq!(finished.stdout, b"Linux\n");
//!
//! runtime.checkpoint(&name, Path::new("/srv/box/images")).await?;
//! runtime.destroy(&name).await
//! # }
//! ```

mod checkpoint;
mod command;
mod config;
mod container;
mod error;
mod files;
mod fingerprints;
mod init_client;
mod inits;
mod link_range;
mod mount_table;
mod network;
mod own_size;
mod page_server;
mod pagemap;
mod processes;
mod program_paths;
mod programs;
mod resources;
mod root;
mod sandbox_freezer;
mod shortcuts;
pub mod signs_of_life;
mod total_memory;
mod userfault;
pub mod vm;

pub use checkpoint::{Delivery, LazyPlan, StoredImages};
pub use checkpoint::{DumpSerial, DumpedPages, PageBuffer, PagePart, PageSource, Reuse};
pub use checkpoint::{EagerRestore, LargeMemory, LazyRestore, OpenPack, PageServerState};
pub use checkpoint::{ImageEstimate, PreparedVolumes, use_wait_reader};
pub use config::{
    BoundDir, HostMount, INIT_PORTS_OF_GROUP, Layers, MemberSetup, Network, RuntimeConfig,
    SandboxName, SandboxSpec, TotalLimits,
};
pub use container::builds::{MemoryMount, MemorySource};
pub use container::call_watch::CallWatch;
pub use container::containers::{Capabilities, Containers, Created, State};
pub use container::dumps::Dump;
pub use container::groups::Groups;
pub use container::input_pipe::InputPipe;
pub use container::restores::RestoreWarnings;
pub use container::spares::SpareContainer;
pub use error::{Result, SandboxError};
pub use init_client::{Finished, InitClient, Job, JobControl, JobEvent, JobRequest};
pub use inits::Inits;
pub use link_range::LinkRange;
pub use network::firewall::{NetworkProblem, check_firewall};
pub use network::resolv_conf::list_search_domains;
pub use network::router::{NameAnswer, Router};
pub use network::traffic::Traffic;
pub use network::unread_bytes::count_unread_bytes;
pub use network::waiting::ListenerPlace;
pub use page_server::job::LazyMemory;
pub use page_server::packs::PackDir;
pub use page_server::process::{ARGUMENT as PAGE_SERVER_ARGUMENT, run as run_page_server};
pub use page_server::slots::{SPENT_PACK, SlotChannel, SlotMemory, SlotRequest};
pub use processes::{HeldFile, Hold, Process, open_files, read_age, read_process};
pub use resources::Resources;
pub use resources::blocked_threads::Blocker;
pub use resources::cgroup::Usage;
pub use resources::cpu_waits::CpuWait;
pub use resources::helper_cgroup::join_helper_cgroup;
pub use resources::processors::ProcessorShares;
pub use root::device_number::update_library;
pub use root::first_files::FirstFiles;
pub use root::new_files::update_git_config;
pub use sandbox_freezer::SandboxFreezer;
pub use shortcuts::{Shortcut, Shortcuts};
pub use tidepool_init::PORT as INIT_PORT;
pub use tidepool_init::aligned_hasher::AlignedHasher;
pub use tidepool_init::auth::Key;
pub use tidepool_init::message::{
    ErrorKind, ExitStatus, JobDetails, JobInfo, LogPiece, SignalScope,
};
pub use tidepool_init::{AS_SERVICE, PIPED_SSH_PREFIX, TMPFS_PREFIX, WITHOUT_LOGIN};
pub use total_memory::TotalMemory;

/// The static init program of sandboxes, built together with this crate.
pub static INIT_BINARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/tidepool-init"));

/// The CRIU plugin of `criu-plugin.rs`.
static CRIU_PLUGIN: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/criu-plugin.so"));
