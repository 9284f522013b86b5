//! The secrets of this host's domain. No function here returns a value.

use tidepool_egress::{Secret, check_secret, name_placeholder};
use tidepool_proto::api::egress::{SecretInfo, SetSecret};
use tidepool_proto::teams::{find_team, split_team};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;

const MAX_SECRETS: usize = 1000;

pub(crate) async fn list_secrets(host: &Host, team: Option<&str>) -> Result<Vec<SecretInfo>> {
    let secrets = host.store.list_secrets(team).await?;
    Ok(secrets.into_iter().map(|secret| secret.info).collect())
}

pub(crate) async fn set_secret(host: &Host, name: String, new: SetSecret) -> Result<SecretInfo> {
    let (team, short) = split_team(&name);
    check_secret(short, &new).map_err(HostError::invalid)?;
    let (mut all, now) = (list_secrets(host, team).await?, now_ms());
    all.retain(|other| find_team(&other.name) == team);
    let old = all.iter().find(|old| old.name == name);
    if old.is_none() && all.len() >= MAX_SECRETS {
        return Err(HostError::conflict(format!(
            "a team or a domain has at most {MAX_SECRETS} secrets; remove a secret first"
        )));
    }
    let info = SecretInfo {
        placeholder: name_placeholder(short),
        name,
        hosts: new.hosts,
        version: old.map_or(1, |old| old.version + 1),
        metadata: new.metadata,
        created_ms: old.map_or(now, |old| old.created_ms),
        updated_ms: now,
    };
    let secret = Secret {
        info,
        value: new.value,
    };
    host.store.save_secret(&secret).await?;
    Ok(secret.info)
}

pub(crate) async fn remove_secret(host: &Host, name: &str) -> Result<SecretInfo> {
    let absent = || HostError::not_found(format!("there is no secret \"{name:.80}\""));
    let secret = host.store.find_secret(name).await?.ok_or_else(absent)?;
    host.store.remove_secret(&secret).await?;
    Ok(secret.info)
}
