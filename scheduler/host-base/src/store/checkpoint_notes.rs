//! The sealed part of a manifest: the sandbox's specification, and notes for a restore. Turns write
//! it, and `sandbox/restore_plan.rs` reads it.
//!
//! The notes are further fields of the specification's JSON, which older releases ignore.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidepool_egress::{KnownNames, LedgerMark};
use tidepool_proto::manifest::Manifest;
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::incident_book::SavedMask;

use crate::error::{HostError, Result};
use crate::store::ended_commands::EndedCommands;
use crate::store::records::is_unsealed;
use crate::store::transfer::Store;

/// The facts about a checkpoint that its manifest has no field for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CheckpointNotes {
    /// The size of a thread's registers on the CPU of the process image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub xsave_bytes: Option<u32>,
    /// Why the checkpoint has no image of the processes that lived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks_processes: Option<String>,
    /// The turn has left the processes out on purpose.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub drops_memory: bool,
    /// The mask of the state. Release 0.6 left out the incidents that a result had told.
    #[serde(rename = "harm", skip_serializing_if = "SavedMask::is_empty")]
    pub mask: SavedMask,
    /// The far end of one of the processes' connections to the outside, other than to a model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connection: Option<String>,
    /// The names of the calls to a model that the processes wait for, or have yet to repeat.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<u64>,
    /// Directories of a microVM whose files are only in its machine.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub beside_tree: Vec<String>,
    /// The keys of commands that had begun and had no turn yet. The files hold part of their work.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub open_jobs: Vec<String>,
    /// The agents and background commands that have ended in this state.
    #[serde(skip_serializing_if = "EndedCommands::is_empty")]
    pub ended: EndedCommands,
    /// The addresses that the processes of a filtered sandbox have got for allowed names.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: KnownNames,
    /// A user had paused the sandbox.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The writes to the outside that the checkpoint has seen.
    #[serde(skip_serializing_if = "LedgerMark::is_empty")]
    pub ledger: LedgerMark,
}

#[derive(Serialize)]
struct NotedSpec<'a> {
    #[serde(flatten)]
    spec: &'a SandboxSpec,
    #[serde(flatten)]
    notes: &'a CheckpointNotes,
}

impl Store {
    /// Builds [`Manifest::spec`].
    pub fn seal_spec(&self, spec: &SandboxSpec, notes: &CheckpointNotes) -> Vec<u8> {
        self.seal_record(&NotedSpec { spec, notes })
    }

    /// Reads the specification of a checkpoint's sandbox.
    pub fn open_spec(&self, manifest: &Manifest) -> Result<SandboxSpec> {
        self.open_part(manifest)
    }

    pub fn open_notes(&self, manifest: &Manifest) -> Result<CheckpointNotes> {
        if is_unsealed(&manifest.spec) {
            return Ok(CheckpointNotes::default());
        }
        self.open_part(manifest)
    }

    fn open_part<T: DeserializeOwned>(&self, manifest: &Manifest) -> Result<T> {
        let part = self.open_record("a checkpoint's sandbox", &manifest.spec)?;
        part.ok_or_else(|| HostError::not_found("the checkpoint belongs to another domain"))
    }
}
