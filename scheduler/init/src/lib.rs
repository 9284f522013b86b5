//! The wire protocol between a Tidepool host and `tidepool-init`, the PID 1 of a sandbox.
//!
//! The host connects over TCP to the loopback of the sandbox's network namespace. Processes in the
//! sandbox can reach that port too, so both ends prove that they hold a key, and every frame is
//! authenticated: see `docs/design/44-init-protocol.md`.
//!
//! [`message`] defines requests and events, [`auth`] the handshake and the frames, and [`wire`] the
//! encoding. A connection is attached to at most one job.

pub mod aligned_hasher;
pub mod auth;
mod digest;
pub mod message;
pub mod wire;

/// The version of the protocol. Checkpoints hold inits, so a later host must speak this one too.
pub const PROTOCOL_VERSION: u8 = 2;
/// The port of init on 127.0.0.1 inside the sandbox.
pub const PORT: u16 = 7421;
/// If init starts with this variable, it listens on that port. Services of a group may share a
/// loopback.
pub const PORT_VARIABLE: &str = "TIDEPOOL_INIT_PORT";
/// If init starts with this variable, its standard output is the socket on which it listens. In a
/// microVM, that socket lies in a network namespace that the sandbox's firewall does not reach.
pub const LISTENER_VARIABLE: &str = "TIDEPOOL_LISTENS_ON_STDOUT";
/// If init starts with this argument and `CAP_SYS_ADMIN`, it first loads the filter of system calls
/// in its next argument, and gives that capability up.
pub const CONFINE_ARGUMENT: &str = "confine";
/// A capability that has no effect in a user namespace. Init has it and jobs do not, so the kernel
/// lets no job look into init's memory.
pub const SHIELD_CAPABILITY: u32 = 35;
/// The name of [`SHIELD_CAPABILITY`].
pub const SHIELD_CAPABILITY_NAME: &str = "CAP_WAKE_ALARM";
/// In the variables of a request, this makes the job last until its output streams close, and its
/// time limit kill only its first process. It is a variable because older inits ignore those.
pub const END_WITH_STREAMS: &str = "TIDEPOOL_JOB_END=streams";
/// In the variables of a request, this starts the job as Docker would: without defaults for
/// `USER` and `LOGNAME`, and with its own group among the supplementary ones.
pub const WITHOUT_LOGIN: &str = "TIDEPOOL_JOB_LOGIN=no";
/// In the variables of a request, this makes the job the program of a service. The job gets the
/// signals to process 1, and all processes that it has started end with it.
pub const AS_SERVICE: &str = "TIDEPOOL_JOB_ROLE=service";
/// Begins each variable of such a request that names a tmpfs. The end of the program empties it.
pub const TMPFS_PREFIX: &str = "TIDEPOOL_JOB_TMPFS=";
/// Among the variables of the set-up, this one has the resource limits of jobs, as
/// `NAME:NUMBER:SOFT:HARD` with commas between them. `NUMBER` is that of `setrlimit`.
pub const LIMITS_VARIABLE: &str = "TIDEPOOL_JOB_LIMITS";
/// Among the variables of the set-up, this one tells that the sandbox sees its own size.
pub const WITH_OWN_SIZE: &str = "TIDEPOOL_JOB_SIZE=own";
/// Begins the id of an SSH command without a terminal. Its standard output may be a download, and
/// is not logged. The job waits a moment for the output of filters that it has started.
pub const PIPED_SSH_PREFIX: &str = "ssh-piped-";
/// Limit of a frame's payload in bytes.
pub const MAX_FRAME: usize = 4 * 1024 * 1024;
/// Limit of job output or input in one frame, in bytes.
pub const MAX_DATA: usize = 64 * 1024;
/// Limit of a job id in bytes.
pub const MAX_JOB_ID: usize = 128;
/// Limit of jobs that init keeps. Ended jobs count until they are forgotten.
pub const MAX_JOBS: usize = 1024;
/// Limit of the number of a job's arguments, and of its environment variables.
pub const MAX_STRINGS: usize = 16 * 1024;
/// Limit of the bytes in init's log. Each piece counts with [`LOG_PIECE_OVERHEAD`] more.
pub const MAX_LOG_BYTES: usize = 1024 * 1024;
/// The memory that a piece of the log takes besides its data.
pub const LOG_PIECE_OVERHEAD: usize = 64;
/// Limit of the data in one piece of the log, in bytes.
pub const MAX_LOG_PIECE: usize = 16 * 1024;
/// Bytes of each output stream that init keeps for clients that attach again.
pub const KEPT_OUTPUT_BYTES: usize = 1024 * 1024;
