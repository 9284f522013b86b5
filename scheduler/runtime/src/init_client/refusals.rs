//! Gives the refusals of init and its file tool a reason, for the errors of the host's API.
//!
//! Their protocol has only a text for these. Checkpoints keep the init of their release, so a new
//! field would not spare the host from reading that text.

use tidepool_proto::ErrorReason;

/// Finds the reason in the text with which a request was refused as invalid.
pub fn find_refusal_reason(text: &str) -> ErrorReason {
    if text.starts_with("cannot enter the working directory of") && text.ends_with("(os error 2)") {
        ErrorReason::MissingCwd
    } else if text.contains("no user named \"") && text.ends_with("sandbox's /etc/passwd") {
        ErrorReason::UnknownUser
    } else {
        ErrorReason::Other
    }
}
