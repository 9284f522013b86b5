//! Tools that list images, and list, create and remove sandboxes.

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{self, SandboxInfo};

use crate::tool::{Caller, Effect, Result, Tool, build_list, choose_key, name_checkpoint};

pub(super) fn describe_sandbox(sandbox: &SandboxInfo) -> Value {
    let mut described = json!({
        "sandbox": sandbox.name,
        "image": sandbox.image,
        "state": sandbox.state,
        "checkpoint": name_checkpoint(sandbox.turn),
    });
    if sandbox.asleep_since_ms.is_some() {
        described["state"] = "asleep".into();
    }
    if !sandbox.services.is_empty() {
        let names = sandbox.services.iter().map(|service| service.name.clone());
        described["services"] = Value::from_iter(names);
    }
    described
}

/// Lists the images from which sandboxes can be created.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListImages {}

impl Tool for ListImages {
    const NAME: &'static str = "list_images";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let images = caller.ask(calls::list_images()).await?;
        Ok(build_list("images", &images, |image| json!(image.name)))
    }
}

/// Lists the sandboxes with their states and newest checkpoints. A sandbox that is asleep wakes at
/// its next use. A dead one starts again with a rollback to its newest checkpoint.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListSandboxes {}

impl Tool for ListSandboxes {
    const NAME: &'static str = "list_sandboxes";
    const EFFECT: Effect = Effect::Reads;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let sandboxes = caller.ask(calls::list_sandboxes()).await?;
        Ok(build_list("sandboxes", &sandboxes, describe_sandbox))
    }
}

/// Creates and starts a sandbox: an isolated Linux system whose files and processes are saved after
/// each command.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CreateSandbox {
    /// The name of the new sandbox: letters, digits and `. _ -`.
    name: String,
    /// A name from list_images, or an image of a registry with its tag, such as `python:3.12`.
    image: String,
    /// The limit of its memory in MiB. Default: that of the cluster.
    memory_mib: Option<u32>,
    /// A call that repeats this key and the name gets the first result, and creates nothing. With
    /// another name, the call creates another sandbox.
    key: Option<String>,
}

impl Tool for CreateSandbox {
    const NAME: &'static str = "create_sandbox";
    const EFFECT: Effect = Effect::Adds;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let request = api::CreateSandbox {
            name: self.name,
            image: self.image,
            memory_bytes: self.memory_mib.map(|mib| u64::from(mib) << 20),
            network: caller.may_use_network,
            key: choose_key(self.key),
            ..api::CreateSandbox::default()
        };
        let mut created = describe_sandbox(&caller.ask(calls::create_sandbox(&request)).await?);
        created["has_network"] = request.network.into();
        Ok(created)
    }
}

/// Ends a sandbox. It keeps its name and its checkpoints, unless `forget` is true.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RemoveSandbox {
    /// The name of the sandbox.
    sandbox: String,
    /// Also deletes its checkpoints for good, and frees its name.
    #[serde(default)]
    forget: bool,
}

impl Tool for RemoveSandbox {
    const NAME: &'static str = "remove_sandbox";
    const EFFECT: Effect = Effect::Replaces;

    async fn call(self, caller: &Caller) -> Result<Value> {
        // A removal has no key. By its id, a repetition cannot hit a new sandbox of the same name.
        let sandbox = caller.ask(calls::show_sandbox(&self.sandbox)).await?;
        let call = calls::remove_sandbox(&sandbox.id.to_string(), self.forget);
        match caller.ask(call).await {
            Err(e) if e.kind() != ErrorKind::NotFound => Err(e),
            _ => Ok(json!({"removed": sandbox.name, "has_checkpoints": !self.forget})),
        }
    }
}
