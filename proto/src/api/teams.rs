//! Teams, their quotas and their tokens.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Isolation;

/// The quotas and grants of a team. An absent quota is no limit.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct TeamSettings {
    /// The most sandboxes that run or are paused. A build counts as one.
    pub sandboxes: Option<u64>,
    /// The largest sum of their CPU limits, in thousandths of a CPU.
    pub cpu_millis: Option<u64>,
    /// The largest sum of their memory limits.
    pub memory_bytes: Option<u64>,
    /// From so many bytes in its images, newest checkpoints and recorded output on, it can add no
    /// sandbox or image.
    pub stored_bytes: Option<u64>,
    /// From so many bytes in its older checkpoints on, it can add no sandbox or image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub history_bytes: Option<u64>,
    /// From 1 to 6,000,000.
    pub requests_per_minute: Option<u64>,
    /// Images without a team that it may use. `*` stands for all.
    pub images: Vec<String>,
    /// Directories of hosts that it may mount, as `PATH` or `PATH:ro`.
    pub mounts: Vec<String>,
    /// It may use the hosts' registry logins and model keys.
    pub accounts: bool,
    /// Its sandboxes, builds, pulls and model URLs may reach private addresses.
    pub private_networks: bool,
    /// The default of `model_at` for its new sandboxes and forks. These servers may be private.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub model_at: Vec<String>,
    /// The isolation that its new sandboxes and forks must have. With `vm`, it cannot run builds.
    pub isolation: Option<Isolation>,
    /// The default of `own_size` for its new sandboxes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub own_size: bool,
}

/// Creates a team, or replaces its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SetTeam {
    /// The version that it replaces, or 0 for a new team. Any other one is a conflict.
    #[serde(default)]
    pub version: u64,
    #[serde(default)]
    pub settings: TeamSettings,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TeamInfo {
    pub name: String,
    pub version: u64,
    pub created_ms: u64,
    pub settings: TeamSettings,
    /// Present only when one team is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<TeamUsage>,
    /// Its sandboxes with a mount or a network whose grant was taken back. Those that run keep it,
    /// and the others cannot start. Present only when one team is shown or changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub beyond_grants: Vec<String>,
}

/// The amounts that count against the quotas of the same names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TeamUsage {
    pub sandboxes: u64,
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub stored_bytes: u64,
    /// The part of `stored_bytes` that is output of commands, or answers of models.
    #[serde(default)]
    pub output_bytes: u64,
    #[serde(default)]
    pub history_bytes: u64,
}

/// Makes a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct CreateToken {
    pub team: String,
    /// Names its holder in events. Several tokens may have one name.
    pub name: String,
    /// It reads all of its team, also files, and changes nothing.
    pub read_only: bool,
    /// Default: it does not expire.
    pub lifetime_s: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenInfo {
    /// 16 hex digits, with which the token's own digits begin.
    pub id: String,
    pub team: String,
    pub name: String,
    pub read_only: bool,
    pub created_ms: u64,
    /// Its maker, as events name it. A token from before 0.7 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_by: Option<String>,
    pub expires_ms: Option<u64>,
    pub revoked_ms: Option<u64>,
    /// Present only at its creation: the cluster keeps a hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

impl TokenInfo {
    /// Names its holder as events do.
    pub fn name_actor(&self) -> String {
        format!("token:{}/{}#{}", self.team, self.name, self.id)
    }
}

/// The sender of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CallerInfo {
    /// Its name in events.
    pub actor: String,
    /// The team to which it is confined.
    pub team: Option<String>,
    pub read_only: bool,
    /// The addresses of up to 8 living hosts, if the request asks for them. A client falls back on
    /// them if its own hosts are down.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hosts: Vec<String>,
}

/// The most addresses in [`CallerInfo::hosts`].
pub const MAX_SPARE_HOSTS: usize = 8;

/// Asks for more than the sender itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
pub struct CallerQuery {
    /// Also lists addresses of the cluster's hosts.
    pub with_hosts: Option<bool>,
}
