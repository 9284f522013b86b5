//! The JSON documents of an image: indexes, manifests and configurations. Imports read them from
//! files, and the host's pulls from a registry.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tidepool_proto::api::ImageConfig;
use tidepool_proto::api::groups::HealthCheck;

use super::digest::parse_digest;
use super::error::{ImageError, damaged};
use super::notes::MAX_ID;

/// The longest document, in bytes.
pub const MAX_DOCUMENT_BYTES: u64 = 4 << 20;
/// The deepest nesting of indexes.
pub const MAX_NESTING: usize = 4;
pub(super) const MAX_LAYERS: usize = 512;
const MAX_ENV: usize = 1024;
const MAX_LABEL_BYTES: usize = 32 << 10;
/// The media types of an image's configuration. Artifacts such as charts have others.
const CONFIG_TYPES: [&str; 4] = [
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",
    "",
];

/// An operating system and a CPU, such as `linux/arm/v7`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Platform {
    os: String,
    architecture: String,
    variant: String,
}

impl Platform {
    /// Parses `OS/ARCH[/VARIANT]`. Without a text, returns the platform of this machine.
    pub fn parse_or_own(text: Option<&str>) -> Result<Self, ImageError> {
        let parts = match text {
            Some(text) => text.split('/').collect(),
            None => vec!["linux", std::env::consts::ARCH],
        };
        let (architecture, variant) = match parts[..] {
            ["linux", architecture] if !architecture.is_empty() => (architecture, ""),
            ["linux", architecture, variant] if !architecture.is_empty() => (architecture, variant),
            _ => {
                let text = text.unwrap_or_default();
                let why = format!("invalid platform {text:.80?}: use linux/ARCH[/VARIANT]");
                return Err(ImageError::NoMatch { why });
            }
        };
        Ok(Self {
            os: "linux".into(),
            architecture: rename_architecture(architecture).into(),
            variant: variant.into(),
        })
    }

    /// Tells whether an image of this platform is one for `wanted`.
    pub fn fits(&self, wanted: &Self) -> bool {
        let is_plain = |p: &Self| {
            matches!(
                (&*p.architecture, &*p.variant),
                ("arm64", "v8") | ("amd64", "v1")
            )
        };
        self.os == wanted.os
            && rename_architecture(&self.architecture) == wanted.architecture
            && (wanted.variant.is_empty()
                || wanted.variant == self.variant
                || self.variant.is_empty() && is_plain(wanted))
    }
}

fn rename_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.20}/{:.20}", self.os, self.architecture)?;
        match self.variant.as_str() {
            "" => Ok(()),
            variant => write!(f, "/{variant:.20}"),
        }
    }
}

/// The reference of one document to a blob.
#[derive(Debug, Clone, Deserialize)]
pub struct Descriptor {
    pub digest: String,
    #[serde(default)]
    pub size: u64,
    #[serde(default, rename = "mediaType")]
    media_type: String,
    pub platform: Option<Platform>,
    pub(super) annotations: Option<BTreeMap<String, String>>,
}

#[derive(Debug, Deserialize)]
pub struct ImageManifest {
    pub config: Descriptor,
    pub layers: Vec<Descriptor>,
}

/// The document that a tag names.
#[derive(Debug)]
pub enum Document {
    Index(Vec<Descriptor>),
    Manifest(ImageManifest),
}

impl Document {
    pub fn parse(bytes: &[u8], what: &str) -> Result<Self, ImageError> {
        #[derive(Deserialize)]
        struct Head {
            manifests: Option<Vec<Descriptor>>,
            #[serde(rename = "fsLayers")]
            first_schema: Option<IgnoredAny>,
        }
        let head: Head = parse_json(bytes, what)?;
        if head.first_schema.is_some() {
            return Err(damaged(
                "its manifest has Docker's schema 1; convert it with `skopeo copy --format oci`",
            ));
        }
        if let Some(manifests) = head.manifests {
            return Ok(Self::Index(manifests));
        }
        let manifest: ImageManifest = parse_json(bytes, what)?;
        manifest.check()?;
        Ok(Self::Manifest(manifest))
    }
}

impl ImageManifest {
    fn check(&self) -> Result<(), ImageError> {
        let kind = self.config.media_type.as_str();
        if !CONFIG_TYPES.contains(&kind) {
            return Err(damaged(format!("it is an artifact of the type {kind:.80}")));
        }
        check_layer_count(self.layers.len())?;
        parse_digest(&self.config.digest)?;
        for layer in &self.layers {
            parse_digest(&layer.digest)?;
            if layer.media_type.contains("encrypted") {
                return Err(damaged("a layer is encrypted"));
            }
        }
        Ok(())
    }
}

pub(super) fn check_layer_count(count: usize) -> Result<(), ImageError> {
    if count > MAX_LAYERS {
        let why = format!("{count} layers, of at most {MAX_LAYERS}");
        return Err(ImageError::TooLarge { why });
    }
    Ok(())
}

/// Chooses the entry of an index for a platform. Among variants, the oldest runs on most CPUs.
pub fn choose_platform(index: &[Descriptor], wanted: &Platform) -> Result<Descriptor, ImageError> {
    let fitting = index
        .iter()
        .filter(|d| d.platform.as_ref().is_none_or(|p| p.fits(wanted)));
    let rank = |d: &&Descriptor| {
        let variant = d.platform.as_ref().map(|p| p.variant.clone());
        (variant.is_none(), variant)
    };
    if let Some(found) = fitting.min_by_key(rank) {
        parse_digest(&found.digest)?;
        return Ok(found.clone());
    }
    let platforms = index.iter().filter_map(|d| d.platform.as_ref());
    let others = platforms.filter(|p| p.os != "unknown").take(32);
    let others = Vec::from_iter(BTreeSet::from_iter(others.map(Platform::to_string)));
    let mut why = format!("it has no image for {wanted}");
    if !others.is_empty() {
        why += &format!(", only for {}; --platform takes one", others.join(", "));
    }
    Err(ImageError::NoMatch { why })
}

/// The configuration of an image.
#[derive(Debug, Default)]
pub struct Configuration {
    pub config: ImageConfig,
    /// `None` if the image does not tell.
    pub platform: Option<Platform>,
    /// The digests of the uncompressed layers.
    diff_ids: Vec<String>,
    pub notes: Vec<String>,
}

#[derive(Deserialize)]
struct RawConfiguration {
    os: Option<String>,
    architecture: Option<String>,
    variant: Option<String>,
    config: Option<RunConfig>,
    rootfs: Option<RootFs>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RunConfig {
    env: Option<Vec<String>>,
    working_dir: Option<String>,
    user: Option<String>,
    entrypoint: Option<Words>,
    cmd: Option<Words>,
    shell: Option<Words>,
    on_build: Option<Vec<String>>,
    labels: Option<BTreeMap<String, String>>,
    healthcheck: Option<RawHealthCheck>,
    stop_signal: Option<String>,
    volumes: Option<BTreeMap<String, serde::de::IgnoredAny>>,
}

/// Its times are nanoseconds. A zero stands for the default.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct RawHealthCheck {
    test: Option<Vec<String>>,
    interval: Option<i64>,
    timeout: Option<i64>,
    start_period: Option<i64>,
    start_interval: Option<i64>,
    retries: Option<i64>,
}

impl RawHealthCheck {
    fn convert(self, shell: &[String]) -> Option<HealthCheck> {
        let test = self.test?;
        let (kind, words) = test.split_first()?;
        let argv = match (kind.as_str(), shell) {
            ("CMD", _) => words.to_vec(),
            ("CMD-SHELL", []) => [&["/bin/sh".into(), "-c".into()], words].concat(),
            ("CMD-SHELL", shell) => [shell, words].concat(),
            _ => return None,
        };
        let keep_positive = |number: Option<i64>| number.filter(|n| *n > 0).map(i64::unsigned_abs);
        let count_millis = |nanos| keep_positive(nanos).map(|nanos| nanos.div_ceil(1_000_000));
        Some(HealthCheck {
            argv,
            interval_ms: count_millis(self.interval),
            timeout_ms: count_millis(self.timeout),
            retries: keep_positive(self.retries).and_then(|count| count.try_into().ok()),
            start_period_ms: count_millis(self.start_period),
            start_interval_ms: count_millis(self.start_interval),
        })
    }
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Words {
    Many(Vec<String>),
    One(String),
}

fn list_words(words: Option<Words>) -> Vec<String> {
    let words = match words {
        Some(Words::Many(words)) => words,
        Some(Words::One(word)) => vec![word],
        None => Vec::new(),
    };
    // `ENTRYPOINT [""]` resets the entrypoint of a base image.
    if words == [""] { Vec::new() } else { words }
}

impl Configuration {
    /// Parses the configuration of an image that must be for `wanted`. An index that `listed` it
    /// under a platform has the last word on that.
    pub fn parse(
        bytes: &[u8],
        wanted: &Platform,
        listed: Option<Platform>,
    ) -> Result<Self, ImageError> {
        let raw: RawConfiguration = parse_json(bytes, "configuration")?;
        let own = raw.architecture.filter(|name| !name.is_empty());
        let platform = listed.or(own.map(|architecture| Platform {
            os: raw.os.filter(|os| !os.is_empty()).unwrap_or("linux".into()),
            architecture,
            variant: raw.variant.unwrap_or_default(),
        }));
        if let Some(found) = platform.as_ref().filter(|found| !found.fits(wanted)) {
            let mut why = format!("the image is for {found}, not for {wanted}");
            if found.os == "linux" {
                why += &format!("; if the hosts can run it, add --platform {found}");
            }
            return Err(ImageError::NoMatch { why });
        }
        let mut notes = Vec::new();
        Ok(Self {
            config: raw.config.unwrap_or_default().convert(&mut notes)?,
            platform,
            diff_ids: raw.rootfs.and_then(|r| r.diff_ids).unwrap_or_default(),
            notes,
        })
    }

    /// Returns the digests of the uncompressed layers, of which there must be `count`.
    pub fn list_diff_ids(&self, count: usize) -> Result<&[String], ImageError> {
        let named = self.diff_ids.len();
        if named != count {
            let why = format!("it has {count} layers, and its configuration names {named}");
            return Err(damaged(why));
        }
        for id in &self.diff_ids {
            parse_digest(id)?;
        }
        Ok(&self.diff_ids)
    }
}

impl RunConfig {
    fn convert(self, notes: &mut Vec<String>) -> Result<ImageConfig, ImageError> {
        let env = self.env.unwrap_or_default();
        if env.len() > MAX_ENV {
            let why = format!("{} variables, of at most {MAX_ENV}", env.len());
            return Err(ImageError::TooLarge { why });
        }
        let mut cwd = self.working_dir.unwrap_or_default();
        if !cwd.is_empty() && !cwd.starts_with('/') {
            cwd.insert(0, '/');
        }
        let user = self.user.unwrap_or_default();
        let mut ids = user.split(':').filter_map(|id| id.parse::<u64>().ok());
        if ids.any(|id| id > u64::from(MAX_ID)) {
            notes.push(format!(
                "USER {user:.40}: sandboxes have ids to {MAX_ID}, so they need --user"
            ));
        }
        let mut labels = self.labels.unwrap_or_default();
        if labels.iter().map(|(k, v)| k.len() + v.len()).sum::<usize>() > MAX_LABEL_BYTES {
            notes.push(format!("labels of over {MAX_LABEL_BYTES} bytes, left out"));
            labels.clear();
        }
        let shell = list_words(self.shell);
        Ok(ImageConfig {
            env,
            cwd,
            user,
            entrypoint: list_words(self.entrypoint),
            cmd: list_words(self.cmd),
            health_check: self.healthcheck.and_then(|check| check.convert(&shell)),
            stop_signal: self.stop_signal.unwrap_or_default(),
            volumes: self.volumes.unwrap_or_default().into_keys().collect(),
            shell,
            on_build: self.on_build.unwrap_or_default(),
            labels,
        })
    }
}

/// An image in the `manifest.json` of `docker save`. Its paths are those of the archive.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct SavedImage {
    pub(super) config: String,
    pub(super) repo_tags: Option<Vec<String>>,
    pub(super) layers: Option<Vec<String>>,
}

/// Recognises the `manifest.json` of `docker save`.
pub(super) fn is_saved_list(bytes: &[u8]) -> bool {
    parse_json::<Vec<SavedImage>>(bytes, "").is_ok_and(|images| !images.is_empty())
}

pub(super) fn parse_json<T: DeserializeOwned>(bytes: &[u8], what: &str) -> Result<T, ImageError> {
    serde_json::from_slice(bytes).map_err(|e| damaged(format!("{what}: {e}")))
}
