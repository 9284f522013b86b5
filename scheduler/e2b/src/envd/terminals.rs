//! The journal of keys typed into a terminal, for `processes.rs`.
//!
//! A key must not be lost, since a shell line that lacks a part is another command. A dump for each
//! would be slow. So the keys of a line go to the sandbox's record, and its end takes a checkpoint.
//! After a restore, the next input brings the lost keys along.

use tidepool_proto::api::JobInfo;

use crate::error::{Code, Result, allow};
use crate::record::{Phase, TypedKeys};
use crate::sandbox::Sandbox;

/// The most journaled bytes of one terminal.
const MAX_LINE: usize = 1024;
/// The most terminals of one sandbox with journaled keys. Others take checkpoints.
const MAX_TERMINALS: usize = 16;

/// The journaled input of one command. It stays empty for a command without a terminal.
pub(super) struct TypedLine {
    sandbox: Sandbox,
    key: String,
    /// The length of the input that the command has.
    received: u64,
    /// The journaled bytes, if they reach up to `received` or beyond.
    keys: Option<TypedKeys>,
    /// The record has an entry for the command.
    is_listed: bool,
    has_room: bool,
}

impl TypedLine {
    pub(super) async fn load(sandbox: &Sandbox, job: &JobInfo) -> Result<Self> {
        let mut line = Self {
            sandbox: sandbox.clone(),
            key: job.request.key.clone(),
            received: job.stdin_bytes,
            keys: None,
            is_listed: false,
            has_room: false,
        };
        if job.request.tty.is_some() {
            let mut typed = sandbox.read_record().await?.typed;
            let keys = typed.remove(&line.key);
            (line.is_listed, line.has_room) = (keys.is_some(), typed.len() < MAX_TERMINALS);
            let reaches = |k: &TypedKeys| k.offset..=k.offset + k.bytes.len() as u64;
            line.keys = keys.filter(|keys| reaches(keys).contains(&job.stdin_bytes));
        }
        Ok(line)
    }

    /// Returns the keys that a restore has taken from the terminal.
    pub(super) fn find_lost(&self) -> &[u8] {
        match &self.keys {
            Some(keys) => &keys.bytes[(self.received - keys.offset) as usize..],
            None => &[],
        }
    }

    /// Returns whether input may be journaled instead of a checkpoint.
    pub(super) fn can_take(&self, data: &[u8]) -> bool {
        let len = self.keys.as_ref().map_or(0, |keys| keys.bytes.len()) + data.len();
        let ends_line = data.iter().any(|byte| b"\r\n".contains(byte));
        self.has_room && len <= MAX_LINE && !data.is_empty() && !ends_line
    }

    /// Journals input that the terminal has got.
    pub(super) async fn append(self, data: &[u8]) -> Result<()> {
        let mut keys = self.keys.unwrap_or(TypedKeys {
            offset: self.received,
            bytes: Vec::new(),
        });
        keys.bytes.extend_from_slice(data);
        // A new line is the occasion to forget terminals that have ended.
        let jobs = if self.is_listed {
            None
        } else {
            Some(self.sandbox.list_jobs().await?)
        };
        let journaled = self.sandbox.update_record(|record| {
            if record.phase != Phase::Running {
                return Err(self.sandbox.describe_absence(Code::NotRunning));
            }
            if let Some(jobs) = &jobs {
                (record.typed).retain(|key, _| jobs.iter().any(|job| job.request.key == *key));
            }
            record.typed.insert(self.key.clone(), keys.clone());
            Ok(())
        });
        journaled.await.map(drop)
    }

    /// Forgets the keys, which a checkpoint holds now.
    pub(super) async fn clear(self) -> Result<()> {
        if !self.is_listed {
            return Ok(());
        }
        let cleared = self.sandbox.update_record(|record| {
            // A pause under way must find the record as it left it.
            if record.phase == Phase::Running {
                record.typed.remove(&self.key);
            }
            Ok(())
        });
        allow(Code::NotFound, cleared.await).map(drop)
    }
}
