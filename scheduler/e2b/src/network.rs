//! E2B's option `network`, and its translation into a policy of the host.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tidepool_proto::api::egress::EgressPolicy;

use crate::error::{Error, Result};

/// Begins the host's names of E2B's secrets. The API key reaches no others.
pub(crate) const SECRET_PREFIX: &str = "e2b-";
const ALL: &str = "0.0.0.0/0";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Network {
    #[serde(skip_serializing_if = "Option::is_none")]
    allow_out: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deny_out: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rules: Option<BTreeMap<String, Vec<Rule>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) allow_public_traffic: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) mask_request_host: Option<String>,
    #[serde(flatten, skip_serializing)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    #[serde(default)]
    transform: Transform,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Transform {
    headers: BTreeMap<String, String>,
}

impl Network {
    /// Returns whether it asks for nothing that a plain sandbox lacks.
    pub(crate) fn is_plain(&self) -> bool {
        let has_lists = self.allow_out.is_some() || self.deny_out.is_some() || self.rules.is_some();
        !has_lists
            && !self.is_private()
            && self.mask_request_host.is_none()
            && self.others.values().all(Value::is_null)
    }

    pub(crate) fn is_private(&self) -> bool {
        self.allow_public_traffic == Some(false)
    }

    /// Returns the `Host` that the server at `port` sees in place of the gateway's.
    pub(crate) fn mask_host(&self, port: u16) -> Option<String> {
        Some(
            self.mask_request_host
                .as_ref()?
                .replace("${PORT}", &port.to_string()),
        )
    }

    /// Returns `None` for a plain sandbox.
    pub(crate) fn build_policy(&self, has_internet: bool) -> Result<Option<EgressPolicy>> {
        (!self.is_plain())
            .then(|| self.translate(has_internet))
            .transpose()
    }

    pub(crate) fn translate(&self, has_internet: bool) -> Result<EgressPolicy> {
        if let Some((name, _)) = self.others.iter().find(|(_, value)| !value.is_null()) {
            return Err(Error::not_offered(format!("the option network.{name}")));
        }
        if self
            .mask_host(1)
            .is_some_and(|host| host.parse::<axum::http::uri::Authority>().is_err())
        {
            return Err(Error::invalid(
                "maskRequestHost must be a host with an optional port",
            ));
        }
        let mut policy = EgressPolicy {
            deny: list_ipv4(&self.deny_out),
            ..EgressPolicy::default()
        };
        policy.allow_others = has_internet && !policy.deny.iter().any(|range| range == ALL);
        for entry in list_ipv4(&self.allow_out) {
            if entry
                .bytes()
                .all(|b| b.is_ascii_digit() || b"./".contains(&b))
            {
                policy.allow.push(entry);
            } else if policy.allow_others {
                return Err(Error::invalid(format!(
                    "a name in allowOut needs {ALL} in denyOut"
                )));
            } else {
                policy
                    .allow
                    .extend([80, 443].map(|port| format!("{entry}:{port}")));
            }
        }
        for (host, rules) in self.rules.iter().flatten() {
            if host == "*" || rules.len() > 1 {
                return Err(Error::invalid(
                    "rules has one rule for each host, and none for *",
                ));
            }
            for (name, value) in rules.iter().flat_map(|rule| &rule.transform.headers) {
                let headers = policy.headers.entry(host.clone()).or_default();
                headers.insert(name.clone(), translate_references(value)?);
            }
        }
        Ok(policy)
    }
}

/// Sandboxes reach no IPv6 address, whatever a list says.
fn list_ipv4(list: &Option<Vec<String>>) -> Vec<String> {
    let is_ipv6 = |entry: &str| {
        entry
            .split('/')
            .next()
            .is_some_and(|ip| ip.parse::<std::net::Ipv6Addr>().is_ok())
    };
    list.iter()
        .flatten()
        .filter(|entry| !is_ipv6(entry))
        .cloned()
        .collect()
}

fn translate_references(value: &str) -> Result<String> {
    if value.contains("${e2b.identity.") {
        return Err(Error::not_offered("workload identity"));
    }
    let invalid = || Error::invalid("write a secret as ${e2b.secrets.NAME}");
    if value.to_ascii_lowercase().contains("${secrets.") {
        return Err(invalid());
    }
    let mut parts = value.split("${e2b.secrets.");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.try_fold(start, |text, part| {
        let (name, rest) = part.split_once('}').ok_or_else(invalid)?;
        Ok(format!(
            "{text}${{secrets.{SECRET_PREFIX}{}}}{rest}",
            name.to_ascii_lowercase()
        ))
    })
}
