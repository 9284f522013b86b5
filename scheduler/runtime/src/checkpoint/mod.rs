//! Process images: dump the processes of a sandbox, and restore a sandbox from them.
//!
//! `dump` and `restore` tell the steps. `criu` drives CRIU, `memory` moves the pages past it, and
//! `repairs` has the state that it cannot keep. `images` and `frozen` are their tools.

mod criu;
mod dump;
pub(crate) mod frozen;
mod images;
mod memory;
mod repairs;
mod restore;

pub(crate) use criu::direct_restore::DirectRestore;
pub(crate) use criu::rpc::{Criu, WORKER_LOG};
pub(crate) use criu::target::CriuTarget;
pub(crate) use criu::waiting_workers::WaitingWorkers;
pub(crate) use dump::{dump_processes, undo_interrupted_dump};
pub use images::size::ImageEstimate;
pub(crate) use images::size::estimate_images;
pub(crate) use memory::kernel::{AddressSpace, TRACKER_FLAGS, Tracker};
pub use memory::lazy::{Delivery, LazyPlan, StoredImages};
pub use memory::lazy::{EagerRestore, LargeMemory, LazyRestore, OpenPack, PageServerState};
pub(crate) use memory::lazy::{
    fill_after, read_state as read_page_server_state, try_kernel as try_lazy_memory,
};
pub(crate) use memory::{CALL_NOTE, TrackedMemory, try_write_tracking};
pub use memory::{DumpSerial, DumpedPages, PageBuffer, PagePart, PageSource, Reuse};
pub(crate) use repairs::files::inotify_paths::list_watched_paths;
pub(crate) use repairs::files::open_files::read_warning as read_identity_warning;
pub use repairs::files::shared_volumes::PreparedVolumes;
pub(crate) use repairs::files::shared_volumes::{VolumeUser, find_volumes, save_volumes};
pub use repairs::processes::calls::use_wait_reader;
pub(crate) use repairs::processes::calls::{
    note_next_wake, read_next_wake, take_cut_calls, thaw_sandbox,
};
pub(crate) use repairs::processes::programs_at_risk::{
    note_risks, read_random_risk, read_risks, read_start_time_users,
};
pub(crate) use repairs::processes::vfork::freeze_for_dump;
pub(crate) use repairs::sockets::tcp::{
    FrozenMember, rebuild_group_connections, save_group_connections,
};
pub(crate) use restore::restore_processes;
