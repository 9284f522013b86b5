//! A change of a sandbox's rules. The host applies it in one step, so no parallel change is lost.

use std::collections::HashSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::egress::EgressPolicy;

/// Changes some rules of a sandbox, in the order of these fields, and keeps the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EgressChange {
    /// Fields of an `EgressPolicy`, which replace the present ones.
    #[schema(value_type = EgressPolicy)]
    pub set: Map<String, Value>,
    /// Destinations to take out of `allow`, in any spelling.
    pub revoke: Vec<String>,
    /// Destinations to add to `allow`.
    pub allow: Vec<String>,
    /// A destination of `revoke` that `allow` lacks is no error. A retry needs this.
    pub missing_ok: bool,
}

impl EgressChange {
    pub fn apply_to(&self, policy: &EgressPolicy) -> Result<EgressPolicy, String> {
        let mut fields = list_fields(policy);
        fields.extend(self.set.clone());
        let mut policy: EgressPolicy = serde_json::from_value(fields.into())
            .map_err(|e| format!("cannot set these rules: {:.300}", e.to_string()))?;
        if policy.allow_others && !self.revoke.is_empty() {
            return Err(
                "the sandbox may reach all destinations; name the allowed ones with \
                        `tidepool egress set --allow`"
                    .into(),
            );
        }
        let spell_all = |rules: &[String]| HashSet::from_iter(rules.iter().map(|r| spell_rule(r)));
        let (present, revoked): (HashSet<_>, HashSet<_>) =
            (spell_all(&policy.allow), spell_all(&self.revoke));
        let missing = (self.revoke.iter()).find(|rule| !present.contains(&spell_rule(rule)));
        if let Some(rule) = missing.filter(|_| !self.missing_ok) {
            return Err(format!(
                "there is no rule {rule:.80}; `tidepool egress show` lists the rules"
            ));
        }
        policy
            .allow
            .retain(|rule| !revoked.contains(&spell_rule(rule)));
        policy.allow.extend(self.allow.iter().cloned());
        merge_spellings(&mut policy);
        Ok(policy)
    }
}

/// Returns a policy in the form of [`EgressChange::set`].
pub fn list_fields(policy: &EgressPolicy) -> Map<String, Value> {
    match serde_json::to_value(policy) {
        Ok(Value::Object(fields)) => fields,
        _ => unreachable!("a policy is an object"),
    }
}

/// Keeps the first spelling of each destination.
pub fn merge_spellings(policy: &mut EgressPolicy) {
    for list in [&mut policy.allow, &mut policy.deny, &mut policy.opaque] {
        let mut seen = HashSet::new();
        list.retain(|rule| seen.insert(spell_rule(rule)));
    }
}

/// Returns a text that is equal for all spellings of a destination.
fn spell_rule(rule: &str) -> String {
    let spell = || {
        let (host, ports) = rule.split_once(':').unwrap_or((rule, "1-65535"));
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        let (first, last): (u16, u16) = (first.parse().ok()?, last.parse().ok()?);
        let (address, bits) = host.split_once('/').unwrap_or((host, "32"));
        let host = match (address.parse::<Ipv4Addr>(), bits.parse::<u32>()) {
            (Ok(address), Ok(bits @ 0..=32)) => {
                format!("{}/{bits}", u64::from(address.to_bits()) >> (32 - bits))
            }
            _ => host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase(),
        };
        Some(format!("{host}:{first}-{last}"))
    };
    spell().unwrap_or_else(|| rule.to_owned())
}
