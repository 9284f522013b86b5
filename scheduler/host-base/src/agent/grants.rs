//! Checks each request of a team's sandbox to a model against the team's present grants.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use tidepool_model_proxy::{ServiceUse, UseCheck};
use tidepool_proto::teams::find_team;

use crate::error::Result;
use crate::sandbox::record::SandboxRecord;
use crate::teams::{Team, Teams};

/// After this time the last known grants count: a store that is away must not stop agents.
const READ_TIME: Duration = Duration::from_secs(2);

struct ModelGrants {
    teams: Arc<Teams>,
    team: String,
    /// The services whose URLs the sandbox has named itself.
    own_services: BTreeSet<String>,
    /// `None` for a team that is gone.
    last_known: Mutex<Option<Arc<Team>>>,
}

/// Returns `None` for a sandbox without a team.
pub(super) async fn build_use_check(
    teams: &Arc<Teams>,
    record: &SandboxRecord,
) -> Result<Option<UseCheck>> {
    let Some(team) = find_team(&record.name) else {
        return Ok(None);
    };
    let last_known = Mutex::new(teams.rows.find(team).await?);
    let grants = Arc::new(ModelGrants {
        teams: teams.clone(),
        team: team.to_owned(),
        own_services: record.model_urls.keys().cloned().collect(),
        last_known,
    });
    let check: UseCheck = Arc::new(move |wanted| grants.clone().check_use(wanted).boxed());
    Ok(Some(check))
}

impl ModelGrants {
    async fn check_use(self: Arc<Self>, wanted: ServiceUse) -> Result<(), String> {
        let is_own_service = self.own_services.contains(&wanted.service);
        if !wanted.has_host_key && !is_own_service {
            return Ok(());
        }
        let team = self.read_team().await;
        let has_accounts = team.as_ref().is_some_and(|t| t.info.settings.accounts);
        let (wish, option) = if wanted.has_host_key && !has_accounts {
            ("use the model keys of the hosts", "--accounts")
        } else if is_own_service && team.is_some_and(|t| t.withdrawn.private_networks) {
            ("use its own URLs of models", "--private-networks")
        } else {
            return Ok(());
        };
        Err(format!(
            "team {0} may not {wish}; an operator grants that with `tidepool team set {0} \
             {option}`",
            self.team
        ))
    }

    async fn read_team(&self) -> Option<Arc<Team>> {
        let read = tokio::time::timeout(READ_TIME, self.teams.rows.find(&self.team)).await;
        let mut last_known = self.last_known.lock();
        if let Ok(Ok(team)) = read {
            *last_known = team;
        }
        last_known.clone()
    }
}
