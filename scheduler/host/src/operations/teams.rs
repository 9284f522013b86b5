//! An operator's changes of teams and tokens. Each returns only when it holds on all hosts.

use tidepool_egress::check_model_servers;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::teams::{SetTeam, TeamInfo, TeamSettings, TeamUsage, TokenInfo};
use tidepool_proto::teams::{MAX_TEAM_BYTES, find_team, is_team_name, qualify};
use tidepool_scheduler_core::quotas::{MAX_REQUESTS_PER_MINUTE, MAX_RESERVATIONS};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::images::records::list_spellings;
use crate::operations::quotas::{count_anew, survey_running};
use crate::sandbox::record::SandboxRecord;
use crate::teams::grants::{Wishes, Withdrawn};
use crate::teams::{CACHE_TIME, Team};
use crate::volumes::Volumes;

const MAX_TEAMS: usize = 1000;
const MAX_LISTED: usize = 200;
const MAX_PATH_BYTES: usize = 512;

fn check_settings(settings: &TeamSettings) -> Result<(), String> {
    if settings.sandboxes > Some(MAX_RESERVATIONS) {
        return Err(format!(
            "a quota of sandboxes is at most {MAX_RESERVATIONS}"
        ));
    }
    if settings.cpu_millis.is_some_and(|quota| quota < 100) {
        return Err("a quota of CPUs is at least 0.1".into());
    }
    if settings
        .requests_per_minute
        .is_some_and(|n| !(1..=MAX_REQUESTS_PER_MINUTE).contains(&n))
    {
        return Err(format!(
            "a team may send 1 to {MAX_REQUESTS_PER_MINUTE} requests a minute"
        ));
    }
    if settings.images.len().max(settings.mounts.len()) > MAX_LISTED {
        return Err(format!(
            "a team has at most {MAX_LISTED} shared images, and as many mounts"
        ));
    }
    for image in settings.images.iter().filter(|image| *image != "*") {
        if image.starts_with('.') || find_team(image).is_some() || list_spellings(image).is_empty()
        {
            return Err(format!(
                "cannot share \"{image:.80}\": name an image without a team, or *"
            ));
        }
    }
    check_model_servers(&settings.model_at)?;
    for mount in &settings.mounts {
        let path = mount.strip_suffix(":ro").unwrap_or(mount);
        if !path.starts_with('/') || path.contains(':') || path.len() > MAX_PATH_BYTES {
            return Err(format!(
                "cannot grant \"{mount:.80}\": write /PATH or /PATH:ro, in at most \
                 {MAX_PATH_BYTES} bytes"
            ));
        }
    }
    Ok(())
}

pub(crate) async fn set_team(host: &Host, name: &str, new: SetTeam) -> Result<TeamInfo> {
    if !is_team_name(name) {
        return Err(HostError::invalid(format!(
            "\"{name:.80}\" cannot name a team: use 1 to {MAX_TEAM_BYTES} small letters, digits \
             and inner hyphens, beginning with a letter"
        )));
    }
    check_settings(&new.settings).map_err(HostError::invalid)?;
    if new.version == 0 {
        return create_team(host, name, new.settings).await;
    }
    let mut team = Team::clone(&*host.teams.require_team(name).await?);
    if team.info.version != new.version {
        return Err(HostError::conflict(format!(
            "team {name} has changed meanwhile; try again"
        )));
    }
    if team.info.settings.requests_per_minute != new.settings.requests_per_minute {
        host.teams.rates.reset(name).await?;
    }
    (team.withdrawn).note_change(&team.info.settings, &new.settings);
    (team.info.version, team.info.settings) = (new.version + 1, new.settings);
    host.teams.rows.save(name, team.info.version, &team).await?;
    tokio::time::sleep(CACHE_TIME).await;
    count_anew(host, name, &team.info.settings).await?;
    team.info.beyond_grants = list_beyond_grants(host, &team).await?;
    Ok(team.info)
}

/// Lists the sandboxes that need a grant which their team has lost.
async fn list_beyond_grants(host: &Host, team: &Team) -> Result<Vec<String>> {
    let mut names = Vec::new();
    if team.withdrawn == Withdrawn::default() {
        return Ok(names);
    }
    for stored in host.store.client.sandboxes().await? {
        if find_team(&stored.name) == Some(&team.info.name)
            && let Some(record) = SandboxRecord::open(&host.store, &stored)?
        {
            let wishes = Wishes {
                spec: &record.spec,
                model_at: &record.model_at,
                open_servers: &host.config.models.model_at,
            };
            let lost = team.withdrawn.find_needed(wishes, &team.info.settings);
            names.extend(lost.map(|_| stored.name));
        }
    }
    names.sort();
    Ok(names)
}

async fn create_team(host: &Host, name: &str, settings: TeamSettings) -> Result<TeamInfo> {
    let all = host.teams.rows.list().await?;
    if all.iter().any(|team| team.info.name == name) {
        return Err(HostError::conflict(format!(
            "team {name} exists; `tidepool team set` changes it"
        )));
    }
    if all.len() >= MAX_TEAMS {
        return Err(HostError::conflict(format!(
            "a domain has at most {MAX_TEAMS} teams"
        )));
    }
    // One may have been made while a team of this name was removed.
    revoke_all_tokens(host, name).await?;
    let team = Team {
        info: TeamInfo {
            name: name.to_owned(),
            version: 1,
            created_ms: now_ms(),
            settings,
            usage: None,
            beyond_grants: Vec::new(),
        },
        events_after: host.events.read_end().await?,
        withdrawn: Withdrawn::default(),
    };
    host.teams.rows.save(name, team.info.version, &team).await?;
    Ok(team.info)
}

pub(crate) async fn show_team(host: &Host, name: &str) -> Result<TeamInfo> {
    let team = host.teams.require_team(name).await?;
    let stored = host.teams.storage.measure(name).await?;
    let usage = TeamUsage {
        stored_bytes: stored.stored_bytes,
        output_bytes: stored.output_bytes,
        history_bytes: stored.history_bytes,
        ..survey_running(host, name).await?.sum_up()
    };
    Ok(TeamInfo {
        usage: Some(usage),
        beyond_grants: list_beyond_grants(host, &team).await?,
        ..team.info.clone()
    })
}

/// Removes a team that has nothing left, and revokes its tokens.
pub(crate) async fn remove_team(host: &Host, name: &str) -> Result<TeamInfo> {
    let team = host.teams.require_team(name).await?;
    check_empty(host, name).await?;
    revoke_all_tokens(host, name).await?;
    count_anew(host, name, &TeamSettings::default()).await?;
    host.teams.rates.reset(name).await?;
    host.teams.rows.remove(name).await?;
    tokio::time::sleep(CACHE_TIME).await;
    Ok(team.info.clone())
}

async fn check_empty(host: &Host, team: &str) -> Result<()> {
    let sandboxes = host
        .store
        .client
        .sandboxes()
        .await?
        .into_iter()
        .map(|s| ("sandbox", s.name));
    let images = host
        .images
        .list_images(None)
        .await?
        .into_iter()
        .map(|i| ("image", i.name));
    let secrets = host
        .store
        .list_secrets(None)
        .await?
        .into_iter()
        .map(|s| ("secret", s.info.name));
    let volumes = Volumes(&host.store).list(Some(team)).await?.into_iter();
    let volumes = volumes.map(|v| ("volume", v.name));
    let mut all = sandboxes.chain(images).chain(secrets).chain(volumes);
    match all.find(|(_, name)| find_team(name) == Some(team)) {
        Some((kind, name)) => Err(HostError::conflict(format!(
            "team {team} still has the {kind} {name}; remove that first"
        ))),
        None => Ok(()),
    }
}

async fn revoke_all_tokens(host: &Host, team: &str) -> Result<()> {
    for token in host.teams.tokens.list().await? {
        if token.team == team && token.revoked_ms.is_none() {
            host.teams.tokens.revoke(&token.id).await?;
        }
    }
    Ok(())
}

pub(crate) async fn revoke_token(host: &Host, id: &str) -> Result<TokenInfo> {
    let revoked = host.teams.tokens.revoke(id).await?;
    tokio::time::sleep(CACHE_TIME).await;
    Ok(revoked)
}

/// Adds the full names of teams' sandboxes to the error of an operator's request that has found no
/// sandbox. Such a request takes no `--team`.
pub(crate) async fn suggest_full_name(
    host: &Host,
    which: &SandboxRef,
    error: HostError,
) -> HostError {
    if error.kind != ErrorKind::NotFound || which.id().is_some() {
        return error;
    }
    let mut found = Vec::new();
    for team in host.teams.rows.list().await.unwrap_or_default() {
        let full = qualify(Some(&team.info.name), which.text());
        if let Ok(Some(_)) = host.store.client.sandbox_by_name(&full).await {
            found.push(full);
        }
    }
    if found.is_empty() {
        return error;
    }
    error.advise(&format!(
        "a team's sandbox has a full name: {}",
        found.join(", ")
    ))
}
