//! Updates of a sandbox's network, and the secrets that its rules may name.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Extension, Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{EgressPolicy, SecretInfo, SetSecret};
use tidepool_proto::api::egress_change::{EgressChange, list_fields};

use crate::control::documents::Options;
use crate::error::{Code, Error, Result, allow};
use crate::gateway::Gateway;
use crate::network::{Network, SECRET_PREFIX};
use crate::record::format_time;
use crate::sandbox::Sandbox;

const ID_PREFIX: &str = "sec_";
const MAX_NAME_BYTES: usize = 128;
const PAGE_SIZE: usize = 100;

type WithGateway = Extension<Arc<Gateway>>;

#[derive(Deserialize)]
struct NetworkUpdate {
    allow_internet_access: Option<bool>,
    #[serde(flatten)]
    network: Network,
}

/// Replaces the lists and the rules. An omitted one is cleared.
pub(super) async fn update_network(sandbox: Sandbox, body: Bytes) -> Result<StatusCode> {
    let update: NetworkUpdate = serde_json::from_slice(&body).map_err(Error::invalid)?;
    let (mut network, has_internet) =
        (update.network, update.allow_internet_access.unwrap_or(true));
    if network.is_private() || network.mask_request_host.is_some() {
        return Err(Error::invalid(
            "allowPublicTraffic and maskRequestHost are set at the creation",
        ));
    }
    let (new, created) = (
        network.translate(has_internet)?,
        sandbox.read_record().await?.network,
    );
    apply_rules(&sandbox, new).await?;
    network.allow_public_traffic = created.allow_public_traffic;
    network.mask_request_host = created.mask_request_host;
    let noted = sandbox.update_record(|record| {
        (record.network, record.has_internet) = (network.clone(), has_internet);
        Ok(())
    });
    noted.await.map(|_| StatusCode::NO_CONTENT)
}

/// Keeps the rules that E2B's API cannot name, such as the treatment of writes.
async fn apply_rules(sandbox: &Sandbox, new: EgressPolicy) -> Result<()> {
    let host = &sandbox.gateway.host;
    let shown = host.ask(calls::show_egress(&sandbox.id)).await;
    let Some(old) = allow(Code::Conflict, shown)? else {
        return add_first_rules(sandbox, &new).await;
    };
    let policy = EgressPolicy {
        allow: new.allow,
        allow_others: new.allow_others,
        deny: new.deny,
        headers: new.headers,
        ..old
    };
    let mut change = EgressChange {
        set: list_fields(&policy),
        ..EgressChange::default()
    };
    (change.set).retain(|name, _| ["allow", "allow_others", "deny", "headers"].contains(&&**name));
    let changed = host.ask(calls::change_egress(&sandbox.id, &change));
    changed.await.map(drop)
}

/// Filters a sandbox, unless the policy only asks for what the sandbox has without rules.
async fn add_first_rules(sandbox: &Sandbox, policy: &EgressPolicy) -> Result<()> {
    let has_internet = sandbox.read_record().await?.has_internet;
    let is_same = if has_internet {
        policy.allow_others && policy.deny.is_empty() && policy.headers.is_empty()
    } else {
        !policy.allow_others && policy.allow.is_empty()
    };
    if is_same {
        return Ok(());
    }
    if !has_internet {
        return Err(Error::not_offered(
            "a network for a sandbox that was created without internet access and without rules",
        ));
    }
    let replaced = (sandbox.gateway.host).ask(calls::replace_egress(&sandbox.id, policy));
    replaced.await.map(drop)
}

#[derive(Deserialize)]
pub(super) struct NewSecret {
    #[serde(default)]
    name: String,
    value: String,
    metadata: Option<BTreeMap<String, String>>,
}

pub(super) async fn create_secret(
    Extension(gateway): WithGateway,
    Options(new): Options<NewSecret>,
) -> Result<(StatusCode, Json<Value>)> {
    let name = new.name.to_ascii_lowercase();
    if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.starts_with(ID_PREFIX) {
        return Err(Error::invalid(format!(
            "the name of a secret has 1 to {MAX_NAME_BYTES} bytes, and does not \
             begin with {ID_PREFIX}"
        )));
    }
    if allow(Code::NotFound, find_secret(&gateway, &name).await)?.is_some() {
        return Err(Code::Conflict.because(format!("the secret {name} exists")));
    }
    let stored = store_secret(&gateway, &format!("{SECRET_PREFIX}{name}"), new).await?;
    Ok((StatusCode::CREATED, stored))
}

pub(super) async fn update_secret(
    Extension(gateway): WithGateway,
    Path(which): Path<String>,
    Options(mut new): Options<NewSecret>,
) -> Result<Json<Value>> {
    let old = find_secret(&gateway, &which).await?;
    new.metadata.get_or_insert(old.metadata);
    store_secret(&gateway, &old.name, new).await
}

pub(super) async fn show_secret(
    Extension(gateway): WithGateway,
    Path(which): Path<String>,
) -> Result<Json<Value>> {
    Ok(Json(describe_secret(&find_secret(&gateway, &which).await?)))
}

pub(super) async fn delete_secret(
    Extension(gateway): WithGateway,
    Path(which): Path<String>,
) -> Result<StatusCode> {
    let name = find_secret(&gateway, &which).await?.name;
    allow(
        Code::NotFound,
        gateway.host.ask(calls::remove_secret(&name)).await,
    )?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SecretPage {
    limit: Option<usize>,
    /// The name of the page's first secret.
    next_token: Option<String>,
}

pub(super) async fn list_secrets(
    Extension(gateway): WithGateway,
    Query(page): Query<SecretPage>,
) -> Result<Response> {
    let mut all = read_secrets(&gateway).await?;
    all.retain(|secret| Some(&secret.name) >= page.next_token.as_ref());
    all.sort_by(|a, b| a.name.cmp(&b.name));
    let limit = page.limit.unwrap_or(PAGE_SIZE).max(1);
    let next = all
        .get(limit)
        .map(|secret| [("x-next-token", secret.name.clone())]);
    Ok((
        next,
        Json(Vec::from_iter(all.iter().take(limit).map(describe_secret))),
    )
        .into_response())
}

async fn store_secret(gateway: &Gateway, name: &str, new: NewSecret) -> Result<Json<Value>> {
    let secret = SetSecret {
        value: new.value,
        // At E2B, the rule that names a secret chooses its host.
        hosts: vec!["*".into()],
        metadata: new.metadata.unwrap_or_default(),
    };
    let info = gateway.host.ask(calls::set_secret(name, &secret)).await?;
    Ok(Json(describe_secret(&info)))
}

async fn read_secrets(gateway: &Gateway) -> Result<Vec<SecretInfo>> {
    let mut all = gateway.host.ask(calls::list_secrets()).await?;
    all.retain(|secret| secret.name.starts_with(SECRET_PREFIX));
    Ok(all)
}

async fn find_secret(gateway: &Gateway, which: &str) -> Result<SecretInfo> {
    let name = format!("{SECRET_PREFIX}{}", which.to_ascii_lowercase());
    let mut all = read_secrets(gateway).await?.into_iter();
    let found = all.find(|secret| secret.name == name || derive_id(secret) == which);
    found.ok_or_else(|| Code::NotFound.because(format!("there is no secret {which:.80}")))
}

fn derive_id(secret: &SecretInfo) -> String {
    let hash = blake3::hash(format!("{} {}", secret.name, secret.created_ms).as_bytes());
    format!("{ID_PREFIX}{}", &hash.to_hex()[..26])
}

fn describe_secret(secret: &SecretInfo) -> Value {
    json!({
        "secretID": derive_id(secret),
        "name": secret.name.strip_prefix(SECRET_PREFIX),
        "currentVersion": secret.version,
        "metadata": secret.metadata,
        "createdAt": format_time(secret.created_ms),
        "updatedAt": format_time(secret.updated_ms),
    })
}
