//! Chooses the model servers of a sandbox, and the addresses that they open. Creations, forks and
//! the start of the egress proxy call this. See `docs/design/109-model-servers.md`.

use tidepool_e2b::is_gateway_record;
use tidepool_egress::{
    ModelServers, Reach, check_model_servers, list_named_servers, names_private_address,
};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::teams::find_team;
use tidepool_runtime::Network;

use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::record::SandboxRecord;
use crate::teams::grants::find_reach;

/// The model servers that operators have named for the sandboxes of one team, or without a team.
#[derive(Clone, Copy)]
pub struct ModelGrants<'a> {
    of_host: &'a [String],
    team: Option<&'a TeamSettings>,
}

impl<'a> ModelGrants<'a> {
    pub fn new(host: &'a HostContext, team: Option<&'a TeamSettings>) -> Self {
        let of_host = list_named_servers(&host.config.models.model_at);
        Self { of_host, team }
    }

    fn list_default(self) -> &'a [String] {
        let of_team = self.team.map(|team| &team.model_at[..]);
        of_team
            .filter(|list| !list.is_empty())
            .unwrap_or(self.of_host)
    }

    /// The shared key of the E2B gateway counts as a team without grants.
    fn choose_reach(self, server: &str, is_of_gateway: bool) -> Reach {
        let of_team = self.team.iter().flat_map(|team| &team.model_at);
        let is_granted = self.of_host.iter().chain(of_team).any(|own| own == server);
        match self.team {
            _ if is_granted => Reach::Host,
            Some(team) => find_reach(team),
            None if is_of_gateway => Reach::Public,
            None => Reach::Host,
        }
    }

    /// Checks the servers that the request for a new sandbox names.
    pub fn check_named(self, record: &SandboxRecord) -> Result<()> {
        check_model_servers(&record.model_at).map_err(HostError::invalid)?;
        let is_closed = |server: &&String| {
            names_private_address(server)
                && self.choose_reach(server, is_gateway_record(&record.annotation)) == Reach::Public
        };
        let Some(server) = record.model_at.iter().find(is_closed) else {
            return Ok(());
        };
        let text = match find_team(&record.name) {
            Some(team) => format!(
                "team {team} may not reach the private address {server}; an operator grants that \
                 with `tidepool team set {team} --model-at {server}`"
            ),
            None => format!(
                "the shared E2B key does not open the private address {server}; use a team's \
                 token, or have an operator add that server to the option `model-at` of the hosts"
            ),
        };
        Err(HostError::new(ErrorKind::Denied, text))
    }

    /// Gives a new sandbox or fork the present default, unless it names servers or has no network.
    pub fn complete_record(self, record: &mut SandboxRecord) {
        let is_named = !record.model_at.is_empty() && !record.has_default_models;
        if !is_named && !record.refuses_default_models && record.spec.network != Network::None {
            record.model_at = self.list_default().to_vec();
            record.has_default_models = !record.model_at.is_empty();
        }
    }
}

/// Opens the servers of a sandbox that starts, as far as its team's present grants allow.
pub(super) async fn open_model_servers(
    host: &HostContext,
    record: &SandboxRecord,
) -> Result<ModelServers> {
    let found = match find_team(&record.name).filter(|_| !record.model_at.is_empty()) {
        Some(team) => Some(host.teams.rows.find(team).await?),
        None => None,
    };
    // A team that is gone has no grants.
    let (team, withdrawn) = (found.map(|found| {
        let parts = found.map(|team| (team.info.settings.clone(), team.withdrawn.clone()));
        parts.unwrap_or_default()
    }))
    .unzip();
    let grants = ModelGrants::new(host, team.as_ref());
    let choose_reach = |server: &str| {
        // After the loss of a private address, only a failover or a rollback gets here.
        let is_withdrawn = (withdrawn.as_ref()).is_some_and(|own| own.model_at.contains(server))
            && !names_private_address(server);
        if record.has_default_models && !is_withdrawn {
            return Reach::Host;
        }
        grants.choose_reach(server, is_gateway_record(&record.annotation))
    };
    ModelServers::parse(&record.model_at, choose_reach).map_err(HostError::invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_key_of_the_gateway_reaches_only_the_private_servers_of_the_host() {
        let (of_host, team) = (&["10.0.0.1:80".to_owned()], None);
        let grants = ModelGrants { of_host, team };
        assert_eq!(grants.choose_reach("10.0.0.1:80", true), Reach::Host);
        assert_eq!(grants.choose_reach("10.0.0.2:80", true), Reach::Public);
        assert_eq!(grants.choose_reach("10.0.0.2:80", false), Reach::Host);
    }

    #[test]
    fn team_reaches_a_private_server_only_by_a_grant() {
        let of_host = &["10.0.0.1:80".to_owned()];
        let mut team = TeamSettings::default();
        let judge = |team: &TeamSettings| {
            let team = Some(team);
            let grants = ModelGrants { of_host, team };
            let reaches = ["10.0.0.1:80", "10.0.0.2:80"].map(|s| grants.choose_reach(s, false));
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
