//! The sandboxes of a host: OCI containers on an overlay, with CRIU checkpoints.
//!
//! [`Runtime`] creates, freezes, checkpoints, restores and destroys sandboxes. PID 1 of each is
//! `tidepool-init` ([`INIT_BINARY`]), which runs jobs for an [`InitClient`]. Every process belongs
//! to its tree, so CRIU dumps and restores all of them.
//!
//! Layers, each of which imports only lower ones:
//! - `runtime`: [`Runtime`], the life cycle of a sandbox; `sandbox_freezer`
//! - [`vm`]: a QEMU in place of a container
//! - `checkpoint`: process images; `init_client`: jobs
//! - `network`, `container`, `page_server`: the parts of a sandbox
//! - `record`, `inits`, `programs`, `processes`: records on disk, the host's programs, `/proc`
//! - `id_range`, `claims`: numbers that only one sandbox of a machine can have
//! - `command`, `files`, `mount_table`, `config`, `link_range`, `shortcuts`, `program_paths`,
//!   `userfault`, `error`
//!
//! Invariants:
//! - The record of a sandbox is written first and removed last, so [`Runtime::destroy`] finds
//!   everything after any crash.
//! - Every program runs with a time limit.
//! - A failed checkpoint leaves the sandbox as it was.
//!
//! The host daemon decides when to checkpoint and where the images go. Trees are in `tidepool-fs`.
//!
//! ```no_run
//! use std::path::Path;
//! use tidepool_runtime::{JobRequest, Layers, Runtime, RuntimeConfig, SandboxName, SandboxSpec};
//!
//! # async fn example() -> tidepool_runtime::Result<()> {
//! let config = RuntimeConfig::new("/run/example".into(), "/var/lib/example".into());
//! let runtime = Runtime::new(config).await?;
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
mod claims;
mod command;
mod config;
mod container;
mod error;
mod files;
mod helper_cgroup;
mod id_range;
mod init_client;
mod inits;
mod link_range;
mod mount_table;
mod network;
mod page_server;
mod processes;
mod program_paths;
mod programs;
mod record;
mod runtime;
mod sandbox_freezer;
mod shortcuts;
pub mod signs_of_life;
mod userfault;
pub mod vm;

pub use checkpoint::use_wait_reader;
pub use checkpoint::{DumpSerial, DumpedPages, PagePart, PageSource, Reuse};
pub use checkpoint::{LazyPlan, LazyRestore, PageServerState, StoredImages};
pub use config::{
    HostMount, Layers, Network, RuntimeConfig, SandboxName, SandboxSpec, TotalLimits,
};
pub use container::call_watch::CallWatch;
pub use container::cgroup::Usage;
pub use container::device_number::update_library;
pub use container::new_files::update_git_config;
pub use error::{Result, SandboxError};
pub use helper_cgroup::join_helper_cgroup;
pub use init_client::refusals::find_refusal_reason;
pub use init_client::{Finished, InitClient, Job, JobControl, JobEvent, JobRequest};
pub use inits::Inits;
pub use link_range::LinkRange;
pub use network::firewall::{NetworkProblem, check_firewall};
pub use network::router::{NameAnswer, Router};
pub use network::traffic::Traffic;
pub use network::unread_bytes::count_unread_bytes;
pub use page_server::job::LazyMemory;
pub use page_server::packs::PackDir;
pub use page_server::process::{ARGUMENT as PAGE_SERVER_ARGUMENT, run as run_page_server};
pub use processes::{HeldFile, Hold, Process, open_files, read_age, read_process};
pub use runtime::builds::{MemoryMount, MemorySource};
pub use runtime::dumps::Dump;
pub use runtime::processors::ProcessorShares;
pub use runtime::spares::SpareContainer;
pub use runtime::{Capabilities, Created, Runtime, State};
pub use sandbox_freezer::SandboxFreezer;
pub use shortcuts::{Shortcut, Shortcuts};
pub use tidepool_init::PORT as INIT_PORT;
pub use tidepool_init::WITHOUT_LOGIN;
pub use tidepool_init::auth::Key;
pub use tidepool_init::message::{ErrorKind, ExitStatus, JobDetails, JobInfo, SignalScope};

/// The static init program of sandboxes, built together with this crate.
pub static INIT_BINARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/tidepool-init"));

/// The CRIU plugin of `criu-plugin.rs`.
static CRIU_PLUGIN: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/criu-plugin.so"));
