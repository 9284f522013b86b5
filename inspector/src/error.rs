//! Errors of the inspector.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use crate::ebpf::probe_set::ProbeSet;
use crate::effects::SandboxSlot;

/// Errors of the inspector.
#[derive(Debug, thiserror::Error)]
pub enum InspectorError {
    /// The kernel lacks something that the programs need, or the caller may not load them.
    #[error("cannot use the eBPF probes on this host: {what}")]
    Unsupported {
        /// The missing feature or permission, as a sentence.
        what: String,
        /// The loader's own error, if there was one.
        #[source]
        source: Option<Box<dyn Error + Send + Sync>>,
    },
    /// The embedded eBPF object lacks a program or map that this library expects.
    #[error("the embedded eBPF object lacks {0}; rebuild tidepool-inspector")]
    Object(String),
    /// A call into the kernel failed after loading.
    #[error("{what}")]
    Kernel {
        /// The failed step, as a sentence.
        what: &'static str,
        /// The kernel's answer.
        #[source]
        source: io::Error,
    },
    /// The upper directory of a target cannot be read.
    #[error("cannot read the upper directory {path}")]
    Upper {
        /// The directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// The given pid namespace cannot belong to a sandbox.
    #[error("cannot watch pid namespace {pid_ns_inode}: {why}")]
    Namespace {
        /// Inode of the namespace.
        pid_ns_inode: u64,
        /// The reason.
        why: &'static str,
    },
    /// The limit of registered sandboxes is reached, or their table has no place for this one.
    #[error(
        "cannot register another sandbox: the limit of {limit} is reached; unregister one first"
    )]
    TooManySandboxes {
        /// The limit given at load.
        limit: u32,
    },
    /// The probe set in use lacks this feature.
    #[error("the {set} probe set cannot {what}")]
    NotInSet {
        /// The feature, as a verb.
        what: &'static str,
        /// The set in use.
        set: ProbeSet,
    },
    /// The slot was never given out, or its sandbox is no longer registered.
    #[error("no sandbox is registered under {0}")]
    UnknownSlot(SandboxSlot),
}

impl InspectorError {
    pub(crate) fn kernel(what: &'static str, e: impl Error + Send + Sync + 'static) -> Self {
        let source = match find_errno(&e) {
            Some(code) => io::Error::from_raw_os_error(code),
            None => io::Error::other(e),
        };
        Self::Kernel { what, source }
    }

    /// Says that permission is missing if that is the cause of `e`, and `what` otherwise.
    pub(crate) fn unsupported(what: &str, e: impl Error + Send + Sync + 'static) -> Self {
        let errno = find_errno(&e);
        // The verifier also rejects a program with `EACCES`, so for root that is no denial.
        let denied = errno == Some(libc::EPERM)
            || errno == Some(libc::EACCES) && !rustix::process::geteuid().is_root();
        let what = match denied {
            true => {
                "loading eBPF programs is not permitted (run as root, on a kernel whose lockdown \
                 and seccomp rules allow it)"
            }
            false => what,
        };
        Self::Unsupported {
            what: what.to_owned(),
            source: Some(Box::new(e)),
        }
    }

    /// The kernel lacks something, and no error of a call says more than `what`.
    pub(crate) fn lacking(what: String) -> Self {
        Self::Unsupported { what, source: None }
    }

    /// The reason why a probe set cannot be used, in one line.
    pub(crate) fn describe_briefly(&self) -> String {
        let text = match self {
            Self::Unsupported { what, source } => match source.as_deref() {
                Some(source) => format!("{what}: {}", find_root_cause(source)),
                None => what.clone(),
            },
            other => describe_chain(other),
        };
        text.lines().next().unwrap_or_default().to_owned()
    }
}

fn find_root_cause<'a>(e: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    e.source().map_or(e, find_root_cause)
}

/// The error number of the first `io::Error` in a chain of errors, if it has one.
fn find_errno(e: &(dyn Error + 'static)) -> Option<i32> {
    let mut next = Some(e);
    while let Some(e) = next {
        if let Some(io) = e.downcast_ref::<io::Error>() {
            return io.raw_os_error();
        }
        next = e.source();
    }
    None
}

/// An error and its causes in one sentence.
pub(crate) fn describe_chain(e: &dyn Error) -> String {
    let mut text = e.to_string();
    let mut next = e.source();
    while let Some(e) = next {
        text.push_str(": ");
        text.push_str(&e.to_string());
        next = e.source();
    }
    text
}
