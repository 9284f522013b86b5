//! Chooses the model servers of a sandbox, and the addresses that they open. Creations, forks and
//! the start of the egress proxy call this. See `docs/design/109-model-servers.md`.

use tidepool_egress::{ModelServers, Reach, check_model_servers, names_private_address};
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::teams::find_team;
use tidepool_proto::{ErrorKind, needs};
use tidepool_runtime::Network;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::record::SandboxRecord;

/// The model servers that operators have named for the sandboxes of one team, or without a team.
#[derive(Clone, Copy)]
pub(crate) struct ModelGrants<'a> {
    of_host: &'a [String],
    team: Option<&'a TeamSettings>,
}

impl<'a> ModelGrants<'a> {
    pub(crate) fn new(host: &'a HostContext, team: Option<&'a TeamSettings>) -> Self {
        let of_host = &host.config.models.model_at;
        Self { of_host, team }
    }

    fn list_default(self) -> &'a [String] {
        let of_team = self.team.map(|team| &team.model_at[..]);
        of_team
            .filter(|list| !list.is_empty())
            .unwrap_or(self.of_host)
    }

    fn choose_reach(self, server: &str) -> Reach {
        let Some(team) = self.team else {
            return Reach::Host;
        };
        let mut granted = self.of_host.iter().chain(&team.model_at);
        if granted.any(|own| own == server) {
            Reach::Host
        } else if team.private_networks {
            Reach::Private
        } else {
            Reach::Public
        }
    }

    /// Checks the servers that the request for a new sandbox names.
    pub(crate) fn check_named(self, sandbox: &str, servers: &[String]) -> Result<()> {
        check_model_servers(servers).map_err(HostError::invalid)?;
        let is_closed = |server: &&String| {
            names_private_address(server) && self.choose_reach(server) == Reach::Public
        };
        let Some((team, server)) = find_team(sandbox).zip(servers.iter().find(is_closed)) else {
            return Ok(());
        };
        let text = format!(
            "team {team} may not reach the private address {server}; an operator grants that with \
             `tidepool team set {team} --model-at {server}`"
        );
        Err(HostError::new(ErrorKind::Denied, text))
    }

    /// Gives a new sandbox or fork the present default, unless it names servers or has no network.
    pub(crate) fn complete_record(self, record: &mut SandboxRecord) {
        let is_named = !record.model_at.is_empty() && !record.has_default_models;
        if !is_named && record.spec.network != Network::None {
            record.model_at = self.list_default().to_vec();
            record.has_default_models = !record.model_at.is_empty();
        }
        if !record.model_at.is_empty() {
            record.add_need(needs::MODEL_SERVERS);
        }
    }
}

/// Opens the servers of a sandbox that starts, as far as its team's present grants allow.
pub(super) async fn open_model_servers(
    host: &HostContext,
    record: &SandboxRecord,
) -> Result<ModelServers> {
    // An operator has chosen a default, so it stays open after the default has changed.
    let team = if record.has_default_models || record.model_at.is_empty() {
        None
    } else {
        host.teams.find_settings(&record.name).await?
    };
    let grants = ModelGrants::new(host, team.as_ref());
    ModelServers::parse(&record.model_at, |server| grants.choose_reach(server))
        .map_err(HostError::invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn team_reaches_a_private_server_only_by_a_grant() {
        let of_host = &["10.0.0.1:80".to_owned()];
        let mut team = TeamSettings::default();
        let judge = |team: &TeamSettings| {
            let team = Some(team);
            let grants = ModelGrants { of_host, team };
            let reaches = ["10.0.0.1:80", "10.0.0.2:80"].map(|s| grants.choose_reach(s));
            (grants.list_default().join(" "), reaches)
        };
        let host_only = [Reach::Host, Reach::Public];
        assert_eq!(judge(&team), ("10.0.0.1:80".into(), host_only));
        team.private_networks = true;
        assert_eq!(judge(&team).1, [Reach::Host, Reach::Private]);
        team.model_at = vec!["10.0.0.2:80".into()];
        assert_eq!(judge(&team), ("10.0.0.2:80".into(), [Reach::Host; 2]));
    }
}
