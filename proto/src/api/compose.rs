//! The reading of a Compose project. The client sends files, and gets the group that they describe.
//!
//! All paths are absolute, and belong to the client's machine. A host never opens them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::BuildImage;
use super::groups::Group;

/// The name of a copied file or directory in the archive of its volume.
pub const COPY_ENTRY: &str = "content";
/// The most bytes of all files and variables of a project together.
pub const MAX_COMPOSE_BYTES: usize = 2 << 20;
/// The most files of a project, with those that do not exist.
pub const MAX_COMPOSE_FILES: usize = 256;

/// Reads a Compose project. It changes nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ReadCompose {
    /// The paths of the Compose files. Later files override earlier ones.
    pub files: Vec<String>,
    /// Relative paths begin here. Default: the directory of the first file.
    pub directory: Option<String>,
    /// The paths of files with variables. Default: `.env` in the directory, if that file exists.
    pub env_files: Option<Vec<String>>,
    /// Default: those of the variable `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The client's environment. Send `HOME`, `COMPOSE_PROFILES`, `COMPOSE_PROJECT_NAME` and the
    /// variables that the files name.
    pub variables: BTreeMap<String, String>,
    /// The text at each path, or null if no file is there. At most 256 paths, and 2 MiB with the
    /// variables.
    pub contents: BTreeMap<String, Option<String>>,
}

/// The answer to a reading.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ComposeReading {
    /// Add these paths to `contents`, and ask again.
    NeedsFiles {
        paths: Vec<String>,
    },
    Complete {
        project: Box<ComposeProject>,
    },
}

/// A group, and the work that its client has to do before the creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeProject {
    pub name: String,
    /// It still lacks the results of `images` and `copies`.
    pub group: Group,
    pub images: Vec<ComposeImage>,
    pub copies: Vec<ComposeCopy>,
    /// The keys that have an effect in Docker and none here, such as `services.web.ports`.
    pub ignored: Vec<String>,
    /// Sentences for the user, also about the ignored keys.
    pub warnings: Vec<String>,
}

/// An image to build or to pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeImage {
    /// The name of the result becomes the `image` of these services.
    pub services: Vec<String>,
    /// Its name in the project. It is empty for a build without one.
    pub name: String,
    /// With this, the image is built and not pulled.
    pub build: Option<ComposeBuild>,
    pub pull: PullPolicy,
    /// The platform of a pull.
    pub platform: Option<String>,
}

/// When an image is pulled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    Missing,
    Always,
    Never,
}

/// The build of a service's image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeBuild {
    /// The directory to upload.
    pub context: String,
    /// The path of the Dockerfile, unless `request` has its text. Default: that of the context.
    pub dockerfile: Option<String>,
    /// The paths of further secrets for `request`, by their ids.
    pub secret_files: BTreeMap<String, String>,
    pub request: BuildImage,
}

/// A file or directory that services bind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComposeCopy {
    /// The `archive` of this volume must hold the copy, under the name `content`.
    pub volume: String,
    pub path: String,
    /// The mounted paths at and below `path`. If a path is missing, true makes it an error, and
    /// false an empty directory.
    pub mounted: BTreeMap<String, bool>,
}
