//! Idempotency keys of requests and turns.

use tidepool_proto::turn::MAX_KEY;

use crate::error::{HostError, Result};

/// The start of the ids of file jobs and hooks. No command may have such a key.
pub const FILE_JOB_PREFIX: &str = "(file-job)";

/// The id of the job that runs the program of a service. No command can have it.
pub const SERVICE_JOB: &str = "(file-job).service";

/// The key of the command that runs the entrypoint of an image, so that it starts once.
pub const ENTRYPOINT_KEY: &str = "entrypoint";

pub(crate) fn is_file_job(id: &str) -> bool {
    id.starts_with(FILE_JOB_PREFIX)
}

/// Refuses a text that cannot be an idempotency key.
pub fn check_key(key: &str) -> Result<()> {
    if key.starts_with(FILE_JOB_PREFIX) {
        return Err(HostError::invalid(format!(
            "keys that begin with {FILE_JOB_PREFIX} are reserved"
        )));
    }
    if key.len() <= MAX_KEY && key.bytes().all(|b| b.is_ascii_graphic()) {
        return Ok(());
    }
    Err(HostError::invalid(format!(
        "an idempotency key is at most {MAX_KEY} printable characters without spaces"
    )))
}

/// Checks an idempotency key. If it is empty, generates one that begins with `prefix`.
pub fn checked_key(key: String, prefix: &str) -> Result<String> {
    if key.is_empty() {
        return Ok(generate_key(prefix));
    }
    check_key(&key)?;
    Ok(key)
}

/// Makes up an idempotency key that begins with `prefix`.
pub fn generate_key(prefix: &str) -> String {
    format!("{prefix}-{}", hex::encode(rand::random::<[u8; 12]>()))
}
