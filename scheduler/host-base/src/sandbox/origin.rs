//! Recognises the request that made a sandbox when it comes again, because its answer was lost.
//! Creations and forks keep an [`Origin`] in the sandbox's record.

use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::key::check_key;

/// The request that made a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// Its idempotency key.
    pub key: String,
    /// A hash of all that it asked for.
    digest: String,
}

impl Origin {
    /// Describes a request. None if it has no key.
    pub fn of(key: &str, request: &impl Serialize) -> Result<Option<Self>> {
        if key.is_empty() {
            return Ok(None);
        }
        check_key(key)?;
        let request = serde_json::to_vec(request).expect("a request has only text keys");
        Ok(Some(Self {
            key: key.to_owned(),
            digest: blake3::hash(&request).to_hex().to_string(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidepool_proto::api::CreateSandbox;

    /// Two creations as a host of 0.8 serialises them: without options, and with all of them.
    const RELEASED_REQUESTS: [&str; 2] = [
        r#"{"name":"a","image":"small","env":[],"cwd":null,"user":null,"memory_bytes":null,
        "pids":null,"disk_bytes":null,"network":false,"private_networks":false,"mounts":[],
        "ignore":[],"agent":null,"key":"k"}"#,
        r#"{"name":"a","image":"small","group":{"services":[{"name":"db","image":"small",
        "health_check":{"argv":["true"],"interval_ms":1,"start_interval_ms":2}}],
        "quick_checks":true},"run_entrypoint":true,"remove_after_main":true,"env":["A=1"],
        "cwd":"/w","user":"u","memory_bytes":1,"pids":2,"disk_bytes":3,"cpu_millis":4,
        "shm_bytes":5,"tmpfs":[{"target":"/t"}],"ulimits":{"nofile":{"soft":1,"hard":2}},
        "extra_hosts":{"h":"192.0.2.1"},"network":true,"private_networks":true,
        "egress":{"allow":["a.test"],"allow_others":false,"deny":[],"report_only":false,
        "secrets":[],"headers":{},"writes":"once","reads":[],"repeatable":["a.test/jobs"],
        "opaque":[]},"mounts":[{"source":"/s","target":"/m","read_only":false}],
        "volumes":[{"name":"v","path":"/v"}],"image_mounts":[{"image":"i","path":"/i"}],
        "ignore":["*.log"],"agent":"codex","model_urls":{"m":"http://m.test"},
        "model_at":["m.test"],"if_unrestorable":"older","require_processes":true,
        "durability":"journaled","skip_untouched_servers":true,"nested_namespaces":true,
        "own_size":true,"isolation":"vm","needs":["gpu"],"sleep_after_s":6,"ttl_s":7,
        "on_expiry":"remove","labels":{"l":"1"},"annotation":"n","key":"k"}"#,
    ];

    /// Stored origins hold these hashes. Another hash would turn a retry into a conflict.
    #[test]
    fn creation_has_the_digest_that_0_8_has_stored() {
        for wrapped in RELEASED_REQUESTS {
            let json = String::from_iter(wrapped.split_whitespace());
            let request: CreateSandbox = serde_json::from_str(&json).unwrap();
            assert_eq!(serde_json::to_string(&request).unwrap(), json);
            let origin = Origin::of("k", &request).unwrap().unwrap();
            let digest = blake3::hash(json.as_bytes()).to_string();
            assert_eq!(origin.digest, digest);
        }
    }

    #[test]
    fn origin_tells_requests_with_the_same_key_apart() {
        let origin = |key, request| Origin::of(key, &request).unwrap();
        assert_eq!(origin("", "a"), None);
        assert_eq!(origin("k", "a"), origin("k", "a"));
        assert_ne!(origin("k", "a"), origin("k", "b"));
        assert!(Origin::of("with space", &"a").is_err());
    }
}
