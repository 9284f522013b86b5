//! Confines a member's request: its names become those of the team, and it needs the team's grants.

use std::path::Path;

use axum::extract::Request;
use axum::http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::Deserialize;
use serde_json::{Map, Value};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::teams::TeamInfo;
use tidepool_proto::api::{CreateSandbox, MountSpec};
use tidepool_proto::teams::{qualify, qualify_image};

use super::rules::{Payload, Rule};
use crate::api::responses::read_body;
use crate::error::{HostError, Result};
use crate::teams::grants::covers_mount;

type Qualify = fn(Option<&str>, &str) -> String;

pub(super) fn qualify_path(request: &mut Request, rule: &Rule, team: &str) -> Result<()> {
    let mut segments = Vec::from_iter(request.uri().path().split('/').map(String::from));
    for (segment, meaning) in segments.iter_mut().zip(rule.path.split('/')) {
        let qualify: Qualify = match meaning {
            "{sandbox}" | "{secret}" | "{volume}" => qualify,
            "{image}" => qualify_image,
            _ => continue,
        };
        let full = qualify(Some(team), &percent_decode_str(segment).decode_utf8_lossy());
        *segment = utf8_percent_encode(&full, NON_ALPHANUMERIC).to_string();
    }
    let mut target = segments.join("/");
    target.extend(request.uri().query().map(|query| format!("?{query}")));
    let invalid = |e| HostError::invalid(format!("the path of the request: {e}"));
    *request.uri_mut() = target.parse().map_err(invalid)?;
    Ok(())
}

/// The handler gets exactly the JSON that was checked here.
pub(super) async fn confine_body(
    request: &mut Request,
    rule: &Rule,
    team: &TeamInfo,
) -> Result<()> {
    let Some(payload) = rule.payload else {
        return Ok(());
    };
    let bytes = read_body(std::mem::take(request.body_mut()), rule.path).await;
    let bytes = bytes.map_err(|(_, refusal)| refusal)?;
    let fields: Map<String, Value> = serde_json::from_slice(&bytes).map_err(describe_unreadable)?;
    let mut body = Value::Object(fields);
    confine_fields(&mut body, payload, team)?;
    let bytes = body.to_string();
    request.headers_mut().remove(TRANSFER_ENCODING);
    request
        .headers_mut()
        .insert(CONTENT_LENGTH, bytes.len().into());
    *request.body_mut() = bytes.into();
    Ok(())
}

fn describe_unreadable(e: impl std::fmt::Display) -> HostError {
    HostError::invalid(format!("cannot read the request: {:.500}", e.to_string()))
}

fn confine_fields(body: &mut Value, payload: Payload, team: &TeamInfo) -> Result<()> {
    // A missing name gets the prefix too. The handler then refuses it.
    let rename = |name: &mut Value, qualify: Qualify| {
        *name = qualify(Some(&team.name), name.as_str().unwrap_or("")).into();
    };
    match payload {
        Payload::Sandbox => {
            check_sandbox(
                &CreateSandbox::deserialize(&*body).map_err(describe_unreadable)?,
                team,
            )?;
            rename(&mut body["name"], qualify);
            match body.get_mut("group").filter(|group| !group.is_null()) {
                Some(group) => {
                    let services = find_field(group, "services")?.as_array_mut();
                    for service in services.into_iter().flatten() {
                        rename(find_field(service, "image")?, qualify_image);
                    }
                }
                None => rename(&mut body["image"], qualify_image),
            }
            for mount in list_items(body, "volumes") {
                rename(find_field(mount, "name")?, qualify);
            }
            for mount in list_items(body, "image_mounts") {
                rename(find_field(mount, "image")?, qualify_image);
            }
        }
        Payload::Forks => {
            rename(&mut body["name"], qualify);
            for name in list_items(body, "names") {
                rename(name, qualify);
            }
        }
        Payload::Merge => rename(&mut body["from"], qualify),
        Payload::Tag => rename(&mut body["name"], qualify),
        Payload::Build => {
            check_private_networks(body["private_networks"] == true, team)?;
            if let Some(name) = body
                .get_mut("name")
                .filter(|name| name.as_str() != Some(""))
            {
                rename(name, qualify);
            }
        }
    }
    Ok(())
}

fn list_items<'a>(body: &'a mut Value, field: &str) -> &'a mut [Value] {
    let items = body.get_mut(field).and_then(Value::as_array_mut);
    items.map(Vec::as_mut_slice).unwrap_or_default()
}

/// Refuses a list in place of an object. The handler would take its items as the fields.
fn find_field<'a>(object: &'a mut Value, field: &str) -> Result<&'a mut Value> {
    let missing = || {
        describe_unreadable(format!(
            "one of its parts is no object with the field {field}"
        ))
    };
    object.get_mut(field).ok_or_else(missing)
}

fn check_sandbox(request: &CreateSandbox, team: &TeamInfo) -> Result<()> {
    check_private_networks(request.private_networks, team)?;
    // The proxy connects from the host itself.
    if !request.model_urls.is_empty() && !team.settings.private_networks {
        return Err(refuse(team, "name URLs of models", "--private-networks"));
    }
    match request
        .mounts
        .iter()
        .find(|mount| !is_granted(mount, &team.settings.mounts))
    {
        Some(mount) => {
            let purpose = if mount.read_only {
                "reading"
            } else {
                "writing"
            };
            let wish = format!("mount \"{:.200}\" for {purpose}", mount.source);
            Err(refuse(team, &wish, "--mount PATH"))
        }
        None => Ok(()),
    }
}

fn check_private_networks(is_wanted: bool, team: &TeamInfo) -> Result<()> {
    if is_wanted && !team.settings.private_networks {
        return Err(refuse(team, "reach private networks", "--private-networks"));
    }
    Ok(())
}

fn is_granted(mount: &MountSpec, grants: &[String]) -> bool {
    let source = Path::new(&mount.source);
    (grants.iter()).any(|grant| covers_mount(grant, source, mount.read_only))
}

fn refuse(team: &TeamInfo, wish: &str, option: &str) -> HostError {
    let text = format!(
        "team {0} may not {wish}; an operator grants that with `tidepool team set {0} {option}`",
        team.name
    );
    HostError::new(ErrorKind::Denied, text)
}
