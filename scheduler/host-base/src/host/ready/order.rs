//! Describes the start that a fork or a rollback needs, so that equal starts find each other.

use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, SandboxId};
use tidepool_runtime::SandboxSpec;

use crate::backend::abilities::Ability;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::host::e2b::wants_boot_id;
use crate::sandbox::record::SandboxRecord;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Fork,
    Rollback,
}

/// A checkpoint of one sandbox, and its use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Source {
    pub sandbox: SandboxId,
    pub checkpoint: CheckpointId,
    pub purpose: Purpose,
}

/// Everything that shapes an instance. A request takes only an instance of its own kind.
#[derive(Clone, PartialEq)]
pub(super) struct Kind {
    pub(super) source: Source,
    pub(super) has_processes: bool,
    pub(super) spec: SandboxSpec,
    pub(super) init_nonce: [u8; 32],
    pub(super) wants_boot_id: bool,
}

/// The inputs of a ready instance.
#[derive(Clone)]
pub struct Order {
    pub(super) kind: Kind,
    pub(super) manifest: Manifest,
    /// The name of the sandbox that has caused the order, with its team.
    pub(super) sandbox: String,
}

impl Order {
    /// Describes the start of the sandbox with `record` from a planned `manifest`.
    ///
    /// # Errors
    /// Invalid if such a sandbox is never restored ahead.
    pub fn new(
        host: &HostContext,
        source: Source,
        record: &SandboxRecord,
        manifest: &Manifest,
    ) -> Result<Self> {
        Ability::ReadyInstances.require(&record.name, &record.spec)?;
        if !record.spec.mounts.is_empty() {
            return Err(HostError::invalid(
                "a sandbox with directories of its host cannot have ready instances, since such a \
                 directory may be replaced while an instance waits",
            ));
        }
        let has_processes = manifest.processes.is_some();
        let (mut spec, init_nonce) = if has_processes {
            (
                host.build_restored_spec(record, manifest)?,
                manifest.init_nonce,
            )
        } else {
            (host.build_fresh_spec(record), record.init_nonce)
        };
        if source.purpose == Purpose::Fork {
            // The fork brings its own name. This one adds no line to `/etc/hosts`.
            spec.hostname = "localhost".into();
        }
        Ok(Self {
            kind: Kind {
                source,
                has_processes,
                spec,
                init_nonce,
                wants_boot_id: !has_processes && wants_boot_id(record),
            },
            manifest: manifest.clone(),
            sandbox: record.name.clone(),
        })
    }
}
