//! The troubles and the arrival that the description of a sandbox tells of. Turns, restores and
//! failovers write them.

use tidepool_proto::api::Arrival;

/// Each field fills the field of the same name in `SandboxInfo`.
#[derive(Clone, Default)]
pub struct Notices {
    pub arrival: Option<Arrival>,
    pub capture_error: Option<String>,
    pub lacks_processes: Option<String>,
    pub processes_lost: Option<String>,
    pub diverged: Option<String>,
    pub(crate) identity_lost: Option<String>,
    pub programs_at_risk: Option<String>,
    /// The part of `programs_at_risk` about random numbers.
    pub random_risk: Option<String>,
}
