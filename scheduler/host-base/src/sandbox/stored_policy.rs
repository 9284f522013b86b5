//! The form of a policy in a sandbox's record, where `repeatable` lies beside the policy. Hosts of
//! 0.8 find it only there.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tidepool_proto::api::egress::EgressPolicy;

#[derive(Serialize, Deserialize)]
struct StoredPolicy {
    policy: EgressPolicy,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    repeatable: Vec<String>,
}

pub(super) fn serialize<S: Serializer>(policy: &EgressPolicy, to: S) -> Result<S::Ok, S::Error> {
    let mut policy = policy.clone();
    let repeatable = std::mem::take(&mut policy.repeatable);
    StoredPolicy { policy, repeatable }.serialize(to)
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<EgressPolicy, D::Error> {
    let StoredPolicy { policy, repeatable } = StoredPolicy::deserialize(from)?;
    Ok(EgressPolicy {
        repeatable,
        ..policy
    })
}
