//! Process images: dump the processes of a sandbox, and restore a sandbox from them.
//!
//! `criu_rpc` drives CRIU. Most modules beside `dump` and `restore` make up for what CRIU cannot do
//! alone: see `docs/design/48-repairs.md`.

mod calls;
mod cgroup_sets;
mod criu;
mod criu_freezer;
mod criu_log;
mod criu_rpc;
mod databases;
mod dev_tty;
mod direct_restore;
mod dump;
mod external_mounts;
mod file_metadata;
mod frozen_sandbox;
mod image_format;
mod image_size;
mod images;
mod inotify_paths;
mod lazy;
mod link_remaps;
mod main_threads;
mod mapped_images;
mod memory;
mod memory_scan;
mod names_aside;
mod open_files;
mod proc_files;
mod ptrace;
mod queued_bytes;
mod record_locks;
mod removed_dirs;
mod removed_files;
mod repair;
mod repairs;
mod restore;
mod sessions;
mod socket_files;
mod sockets;
mod stand_ins;
mod survey;
mod tcp;
mod terminals;
mod tmpfs_archives;
mod tracee;
mod unix_clients;
mod unix_sockets;
mod vfork;
mod waiting_workers;

pub use calls::use_wait_reader;
pub(crate) use calls::{take_cut_calls, thaw_sandbox};
pub(crate) use criu::CriuTarget;
pub(crate) use criu_rpc::{Criu, WORKER_LOG};
pub(crate) use dump::{dump_processes, undo_interrupted_dump};
pub(crate) use image_size::estimate_images;
pub use lazy::{LazyPlan, LazyRestore, PageServerState, StoredImages};
pub(crate) use lazy::{read_state as read_page_server_state, try_kernel as try_lazy_memory};
pub(crate) use memory::{CALL_NOTE, TrackedMemory, try_write_tracking};
pub use memory::{DumpSerial, DumpedPages, PagePart, PageSource, Reuse};
pub(crate) use open_files::read_warning as read_identity_warning;
pub(crate) use restore::restore_processes;
pub(crate) use vfork::freeze_for_dump;
pub(crate) use waiting_workers::WaitingWorkers;
