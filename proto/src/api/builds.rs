//! Requests and events of image builds. The command line and the E2B gateway send them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::{ApiError, ImageInfo, Progress, RegistryCredentials};

/// Builds an image, from a Dockerfile or from a base and steps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BuildImage {
    /// An image with this name is replaced. Without a name, the image is part of the build cache.
    pub name: String,
    /// The text of a Dockerfile.
    pub dockerfile: String,
    /// The key of the uploaded context that the Dockerfile copies from. The build removes it.
    pub context: Option<String>,
    /// Values for the Dockerfile's `ARG`s.
    pub args: BTreeMap<String, String>,
    /// The stage to build. Default: the last.
    pub target: Option<String>,
    /// Instead of a Dockerfile: the image on which `steps` begin.
    pub base: Option<BuildBase>,
    pub steps: Vec<BuildStep>,
    /// The number of the first step that ignores the cache. 0 stands for all.
    pub fresh_from: Option<u32>,
    /// Pulls base images even if the cluster has them.
    pub pull: bool,
    /// For the registry of `base`.
    pub credentials: Option<RegistryCredentials>,
    /// Accounts for the images that a Dockerfile names, by registry, such as `ghcr.io`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, RegistryCredentials>,
    /// For `RUN --mount=type=secret`, by id. The host keeps them in memory, until the build ends.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, BuildSecret>,
    /// These apply to the containers in which commands run, as in [`super::CreateSandbox`].
    pub network: bool,
    pub private_networks: bool,
    pub memory_bytes: Option<u64>,
    pub disk_bytes: Option<u64>,
}

/// The bytes of a secret in base64, at most 500 KiB.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BuildSecret(pub String);

impl std::fmt::Debug for BuildSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("BuildSecret")
    }
}

/// The start of a build without a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum BuildBase {
    /// An image by its name.
    Image { name: String },
    /// The image of a sandbox, with the sandbox's variables. The image need not have a name.
    ImageOfSandbox { name: String },
}

/// A step of a build without a Dockerfile. Steps count from 1. A path may begin with `~`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum BuildStep {
    /// Runs a command, by default as the current user.
    Run {
        argv: Vec<String>,
        user: Option<String>,
    },
    /// Copies a file, a link or the entries of a directory from an uploaded context.
    Copy {
        context: String,
        path: String,
        to: String,
        /// Default: the current user.
        owner: Option<String>,
        mode: Option<u32>,
    },
    /// Sets a variable. `$NAME` and `${NAME}` in its value are expanded.
    Env {
        name: String,
        value: String,
    },
    User {
        name: String,
    },
    /// Makes a directory, and enters it.
    Workdir {
        path: String,
    },
}

/// A line of a build's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum BuildEvent {
    /// A step begins. In a Dockerfile, its number is that of its line.
    Step {
        number: u32,
        text: String,
    },
    /// The step's result came from the cache.
    Cached,
    /// Both output streams of a command. Bytes that are not UTF-8 appear as U+FFFD.
    Output {
        text: String,
    },
    Warning {
        text: String,
    },
    /// The progress of a pull.
    Progress(Progress),
    Done {
        result: Box<ImageInfo>,
    },
    Error {
        error: ApiError,
        /// The number of the step that failed.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        step: Option<u32>,
        /// The step's command ended with this status.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exit_code: Option<u8>,
    },
}

/// Names the files that a build copies from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct ContextKey {
    /// Chosen by the client: random, or a hash of the files. At most 128 bytes.
    pub key: String,
}

/// Removes entries of the build cache. Images and sandboxes keep their files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PruneBuilds {
    /// Keeps the entries that are younger.
    pub older_than_ms: u64,
    /// Removes the entries. If false, the answer only counts them.
    pub apply: bool,
}

/// The result of [`PruneBuilds`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PrunedBuilds {
    pub removed: u64,
    pub kept: u64,
    pub applied: bool,
}
