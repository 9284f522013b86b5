//! Images, and the requests that import, pull and name them.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::groups::HealthCheck;
use super::is_zero;
use crate::ids::{DomainId, TreeId};

/// Begins the names of the hidden images that hold pulled layers.
pub const LAYER_PREFIX: &str = ".layer-";

/// Tells whether a new sandbox pulls an unknown image of this name. A single word is more likely a
/// mistyped import than the name of a stranger's image.
pub fn is_registry_name(name: &str) -> bool {
    name.contains([':', '/', '@']) && !name.starts_with('.')
}

/// Names the store's row for an image whose plain name another domain has taken.
pub fn qualify_image_name(domain: &DomainId, name: &str) -> String {
    format!("@{domain}/{name}")
}

/// Returns the name of the image in a row of the store.
pub fn unqualify_image_name(row: &str) -> &str {
    let qualified = row.strip_prefix('@').and_then(|rest| rest.split_once('/'));
    qualified.map_or(row, |(_, name)| name)
}

/// Imports an image from this host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportImage {
    pub name: String,
    /// An absolute path: a root file system, an OCI layout or an archive of `docker save`. Each is
    /// a directory or a tar (plain, gzip, zstd, xz or bzip2).
    pub source: String,
    /// Detected if absent.
    pub kind: Option<ImageKind>,
    /// Moves the name if another image has it. Without this, that is a conflict.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replace: bool,
    /// The tag of the image to take, if the source has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<String>,
    /// Such as `linux/arm64`. Default: that of the host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub platform: Option<String>,
    /// Replaces the configuration that the source has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<ImageConfig>,
}

/// The choices for the import of an uploaded tar.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default)]
pub struct UploadImage {
    /// Detected if absent.
    #[param(inline)]
    pub kind: Option<ImageKind>,
    /// Moves the name if another image has it. Without this, that is a conflict.
    pub replace: bool,
    /// The tag of the image to take, if the archive has several.
    pub select: Option<String>,
    /// Such as `linux/arm64`. Default: that of the host.
    pub platform: Option<String>,
}

/// The kind of an image's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ImageKind {
    Directory,
    Tar,
    OciLayout,
    DockerArchive,
}

/// Pulls an image from its registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct PullImage {
    /// If the cluster has an image of this name, the registry is not asked.
    pub if_missing: bool,
    /// Such as `linux/arm64`. Default: that of the host.
    pub platform: Option<String>,
    /// For this pull alone, and never sent to a mirror. Default: those of the host.
    pub credentials: Option<RegistryCredentials>,
}

/// An account at a registry.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RegistryCredentials {
    pub username: String,
    /// A password or an access token.
    pub password: String,
}

impl fmt::Debug for RegistryCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RegistryCredentials({:?})", self.username)
    }
}

/// Gives an image a further name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TagImage {
    /// If another image has this name, it moves.
    pub name: String,
    /// The configuration under the new name. Default: that of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<ImageConfig>,
}

/// How an image is run. An empty value is not set.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ImageConfig {
    /// `KEY=VALUE`.
    pub env: Vec<String>,
    pub cwd: String,
    pub user: String,
    pub entrypoint: Vec<String>,
    pub cmd: Vec<String>,
    /// The shell of a Dockerfile's `RUN`.
    pub shell: Vec<String>,
    /// A Dockerfile's `ONBUILD` instructions.
    pub on_build: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Its `HEALTHCHECK`. Only a service of a group runs it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheck>,
    /// Its `STOPSIGNAL`, such as `SIGINT`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// The paths of its `VOLUME`s.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(remote = "Self")]
pub struct ImageInfo {
    pub name: String,
    pub tree: TreeId,
    pub domain: DomainId,
    /// Logical bytes of its files.
    pub bytes: u64,
    pub files: u64,
    /// Bytes sent to the store: 0 if it had everything.
    pub sent_bytes: u64,
    /// Bytes of layers that its pull fetched from a registry.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub fetched_bytes: u64,
    pub created_ms: u64,
    /// Defaults from an OCI configuration.
    #[serde(default)]
    pub env: Vec<String>,
    #[serde(default)]
    pub cwd: String,
    /// The default user of commands. Absent for root.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entrypoint: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cmd: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shell: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub on_build: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Its `HEALTHCHECK`. Only a service of a group runs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health_check: Option<HealthCheck>,
    /// Deprecated: a copy of that field of `health_check`, which release 0.8 reads only here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(deprecated)]
    pub start_interval_ms: Option<u64>,
    /// Its `STOPSIGNAL`, such as `SIGINT`.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub stop_signal: String,
    /// The paths of its `VOLUME`s. They count only if another service of a group shares them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Such as `linux/amd64`, if the image tells.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub platform: String,
    /// The digest that its name had in the registry, if it was pulled.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub digest: String,
    /// The digests of its uncompressed layers, if it was pulled. The list of images omits them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub layers: Vec<String>,
    /// Warnings about parts of its source that were left out or changed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Serialize for ImageInfo {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

/// The records of releases 0.6 to 0.8 have `start_interval_ms` only beside the health check.
impl<'de> Deserialize<'de> for ImageInfo {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut info = Self::deserialize(deserializer)?;
        if let Some(check) = &mut info.health_check {
            check.start_interval_ms = check.start_interval_ms.or(info.start_interval_ms);
        }
        Ok(info)
    }
}

impl ImageInfo {
    /// Returns an image whose other fields are empty.
    pub fn new(name: String, tree: TreeId, domain: DomainId) -> Self {
        Self {
            name,
            tree,
            domain,
            bytes: 0,
            files: 0,
            sent_bytes: 0,
            fetched_bytes: 0,
            created_ms: 0,
            env: Vec::new(),
            cwd: String::new(),
            user: String::new(),
            entrypoint: Vec::new(),
            cmd: Vec::new(),
            shell: Vec::new(),
            on_build: Vec::new(),
            labels: BTreeMap::new(),
            health_check: None,
            start_interval_ms: None,
            stop_signal: String::new(),
            volumes: Vec::new(),
            platform: String::new(),
            digest: String::new(),
            layers: Vec::new(),
            notes: Vec::new(),
        }
    }

    pub fn config(&self) -> ImageConfig {
        ImageConfig {
            env: self.env.clone(),
            cwd: self.cwd.clone(),
            user: self.user.clone(),
            entrypoint: self.entrypoint.clone(),
            cmd: self.cmd.clone(),
            shell: self.shell.clone(),
            on_build: self.on_build.clone(),
            labels: self.labels.clone(),
            health_check: self.health_check.clone(),
            stop_signal: self.stop_signal.clone(),
            volumes: self.volumes.clone(),
        }
    }

    pub fn with_config(self, config: ImageConfig) -> Self {
        let check = config.health_check.as_ref();
        Self {
            start_interval_ms: check.and_then(|check| check.start_interval_ms),
            stop_signal: config.stop_signal,
            volumes: config.volumes,
            env: config.env,
            cwd: config.cwd,
            user: config.user,
            entrypoint: config.entrypoint,
            cmd: config.cmd,
            shell: config.shell,
            on_build: config.on_build,
            labels: config.labels,
            health_check: config.health_check,
            ..self
        }
    }

    /// Returns the command that a container engine runs: the entrypoint with `arguments`, or
    /// without them with the image's own. It is empty if the image has neither.
    pub fn build_command(&self, arguments: &[String]) -> Vec<String> {
        let arguments = if arguments.is_empty() {
            &self.cmd
        } else {
            arguments
        };
        [self.entrypoint.as_slice(), arguments].concat()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn start_interval_beside_the_health_check_is_read_into_it_and_written_at_both_places() {
        let stored = json!({"name": "app", "tree": "1".repeat(64), "domain": "default", "bytes": 0,
            "files": 0, "sent_bytes": 0, "created_ms": 0, "health_check": {"argv": ["true"]},
            "start_interval_ms": 700});
        let image: ImageInfo = serde_json::from_value(stored).unwrap();
        let new = ImageInfo::new("new".into(), image.tree, image.domain.clone());
        for written in [json!(image), json!(new.with_config(image.config()))] {
            assert_eq!(written["health_check"]["start_interval_ms"], 700);
            assert_eq!(written["start_interval_ms"], 700);
        }
    }
}
