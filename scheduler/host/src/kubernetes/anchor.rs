//! The pod that makes a drain of this node wait for its sandboxes.
//!
//! Kubernetes evicts a pending pod whatever its budget says. So an anchor has a finalizer until it
//! runs. See `docs/design/103-platforms.md`.

use reqwest::Method;
use serde_json::{Value, json};

use super::api_server::ApiServer;
use super::is_cordoned;
use crate::error::Result;

const FINALIZER: &str = "tidepool/anchor";
/// The annotation with the hash of the template from which an anchor was made.
const TEMPLATE_HASH: &str = "tidepool/template";

pub(super) struct Anchor<'a> {
    pub(super) server: &'a ApiServer,
    /// The name of its `PodTemplate`.
    pub(super) template: &'a str,
    pub(super) node: &'a str,
}

/// The next step for the existing anchor of a host with sandboxes.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Keep,
    /// Look again in the next round.
    Watch,
    RemoveFinalizer,
    Replace,
}

fn has_finalizer(pod: &Value) -> bool {
    let mut finalizers = pod["metadata"]["finalizers"]
        .as_array()
        .into_iter()
        .flatten();
    finalizers.any(|name| *name == FINALIZER)
}

fn choose_step(pod: &Value, wanted: &Value, is_cordoned: bool) -> Step {
    let (metadata, phase) = (&pod["metadata"], pod["status"]["phase"].as_str());
    let is_evicted = metadata["deletionTimestamp"].is_string();
    let is_outdated =
        metadata["annotations"][TEMPLATE_HASH] != wanted["metadata"]["annotations"][TEMPLATE_HASH];
    match phase {
        // A drain waits for this very pod, and would overlook a new pod.
        _ if is_cordoned && (is_evicted || is_outdated) => Step::Watch,
        _ if is_evicted || is_outdated => Step::Replace,
        Some("Failed" | "Succeeded") => Step::Replace,
        _ if !has_finalizer(pod) => Step::Keep,
        Some("Running") => Step::RemoveFinalizer,
        _ => Step::Watch,
    }
}

impl Anchor<'_> {
    /// Creates, replaces or deletes the pod. Returns false if the next round has to look again.
    pub(super) async fn adjust(&self, is_needed: bool) -> Result<bool> {
        let (server, name) = (self.server, format!("{}-{}", self.template, self.node));
        let namespace = format!("namespaces/{}", server.namespace);
        let path = format!("{namespace}/pods/{name}");
        let found = server.ask(Method::GET, &path, None).await?;
        if !is_needed {
            if let Some(pod) = &found {
                self.delete_pod(&path, pod).await?;
            }
            return Ok(true);
        }
        let template = format!("{namespace}/podtemplates/{}", self.template);
        let wanted = build_anchor(&server.read(&template).await?, &name, self.node);
        if let Some(pod) = &found {
            // A drain cordons before it evicts. So read the node after the pod, and from no cache.
            let node = server
                .ask(Method::GET, &format!("nodes/{}", self.node), None)
                .await?;
            match choose_step(pod, &wanted, node.as_ref().is_some_and(is_cordoned)) {
                Step::Keep => return Ok(true),
                Step::Watch => return Ok(false),
                Step::RemoveFinalizer => return self.remove_finalizer(&path).await,
                Step::Replace => self.delete_pod(&path, pod).await?,
            }
        }
        server
            .ask(Method::POST, &format!("{namespace}/pods"), Some(wanted))
            .await?;
        // A kubelet that refuses each anchor must not get a new anchor in each round.
        Ok(found.is_some_and(|pod| pod["status"]["reason"].is_string()))
    }

    /// Returns whether the pod was changed.
    async fn remove_finalizer(&self, path: &str) -> Result<bool> {
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [FINALIZER]}});
        Ok(self
            .server
            .ask(Method::PATCH, path, Some(patch))
            .await?
            .is_some())
    }

    async fn delete_pod(&self, path: &str, pod: &Value) -> Result<()> {
        if has_finalizer(pod) {
            self.remove_finalizer(path).await?;
        }
        let path = format!("{path}?gracePeriodSeconds=0");
        self.server.ask(Method::DELETE, &path, None).await?;
        Ok(())
    }
}

/// `kubectl drain` refuses a pod without a controller. As its owner, the template also takes the
/// anchor with it. The template asks for the finalizer, since older charts forbid its removal.
fn build_anchor(template: &Value, name: &str, node: &str) -> Value {
    let (mut pod, owner) = (template["template"].clone(), &template["metadata"]);
    let hash = blake3::hash(pod.to_string().as_bytes()).to_hex();
    pod["spec"]["nodeName"] = node.into();
    pod["metadata"]["name"] = name.into();
    pod["metadata"]["annotations"][TEMPLATE_HASH] = json!(&hash[..16]);
    if owner["annotations"][FINALIZER] == "finalizer" {
        pod["metadata"]["finalizers"] = json!([FINALIZER]);
    }
    pod["metadata"]["ownerReferences"] = json!([{
        "apiVersion": "v1",
        "kind": "PodTemplate",
        "name": owner["name"],
        "uid": owner["uid"],
        "controller": true,
    }]);
    pod
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(image: &str) -> Value {
        let metadata = json!({"annotations": {"tidepool/anchor": "finalizer"}});
        let template = json!({"metadata": metadata, "template": {"spec": {"image": image}}});
        build_anchor(&template, "anchor", "node")
    }

    #[test]
    fn finalizer_stays_until_the_anchor_runs() {
        let (mut pod, wanted) = (build("a"), build("a"));
        assert_eq!(choose_step(&pod, &wanted, false), Step::Watch);
        pod["status"]["phase"] = "Running".into();
        assert_eq!(choose_step(&pod, &wanted, false), Step::RemoveFinalizer);
        pod["metadata"]["finalizers"] = Value::Null;
        assert_eq!(choose_step(&pod, &wanted, false), Step::Keep);
    }

    #[test]
    fn evicted_or_outdated_anchor_is_replaced_unless_a_drain_may_wait_for_it() {
        let (mut evicted, wanted) = (build("a"), build("a"));
        evicted["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        evicted["status"]["phase"] = "Failed".into();
        for pod in [evicted, build("older")] {
            assert_eq!(choose_step(&pod, &wanted, true), Step::Watch);
            assert_eq!(choose_step(&pod, &wanted, false), Step::Replace);
        }
    }
}
