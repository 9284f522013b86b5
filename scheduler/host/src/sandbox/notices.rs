//! The troubles and the arrival that the description of a sandbox tells of. Turns, restores and
//! failovers write them.

use tidepool_proto::api::Arrival;

/// Each field fills the field of the same name in `SandboxInfo`.
#[derive(Clone, Default)]
pub(crate) struct Notices {
    pub(crate) arrival: Option<Arrival>,
    pub(crate) capture_error: Option<String>,
    pub(crate) lacks_processes: Option<String>,
    pub(crate) processes_lost: Option<String>,
    pub(crate) diverged: Option<String>,
    pub(crate) identity_lost: Option<String>,
    pub(crate) programs_at_risk: Option<String>,
    /// The part of `programs_at_risk` about random numbers.
    pub(crate) random_risk: Option<String>,
}
