//! The builds and tags of a template, and the rules for them. No IO.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};

pub(super) const DEFAULT_TAG: &str = "default";
/// A build whose gateway has been silent for so long has failed.
const SILENCE_MS: u64 = 60_000;
/// A build that was requested and not started for so long has failed.
const UPLOAD_MS: u64 = 6 * 3_600_000;
/// The number of ended builds without a tag that a template keeps.
const MAX_UNTAGGED: usize = 10;
/// The most bytes of all logs of a template. An annotation has 128 KiB.
const MAX_LOG_BYTES: usize = 48 << 10;
const MAX_NAME: usize = 128;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Status {
    Waiting,
    Building,
    Ready,
    Error,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TemplateRecord {
    #[serde(rename = "e2b_template")]
    pub(super) name: String,
    pub(super) created_ms: u64,
    pub(super) build_count: u64,
    /// Oldest first.
    pub(super) builds: Vec<Build>,
    pub(super) tags: BTreeMap<String, Tag>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tag {
    pub(super) build: String,
    pub(super) created_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Build {
    /// A UUID.
    pub(super) id: String,
    pub(super) status: Status,
    /// They move to this build when it is ready.
    pub(super) wanted_tags: Vec<String>,
    pub(super) resources: Resources,
    pub(super) created_ms: u64,
    pub(super) updated_ms: u64,
    pub(super) failure: Option<Failure>,
    /// The number of entries before the first of `log`.
    pub(super) dropped_entries: usize,
    pub(super) log: VecDeque<LogEntry>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Resources {
    pub(super) cpus: Option<u32>,
    pub(super) memory_mb: Option<u32>,
    pub(super) disk_mb: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) message: String,
    /// `base`, `finalize` or a number from 1. The SDKs point to that line of the program.
    pub(super) step: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LogEntry {
    pub(super) ms: u64,
    pub(super) message: String,
}

impl Build {
    pub(super) fn has_ended(&self) -> bool {
        matches!(self.status, Status::Ready | Status::Error)
    }

    /// Keeps only the last entries of the log.
    pub(super) fn shorten_log(&mut self, kept: usize) {
        let dropped = self.log.len().saturating_sub(kept);
        self.log.drain(..dropped);
        self.dropped_entries += dropped;
    }
}

impl TemplateRecord {
    pub(super) fn find_build(&self, id: &str) -> Option<&Build> {
        self.builds.iter().find(|build| build.id == id)
    }

    /// Finds a ready build by a tag or its id. `latest` stands for `default` unless it is a tag.
    pub(super) fn resolve_tag(&self, tag: Option<&str>) -> Option<&Build> {
        let tag = match tag {
            Some(tag) if tag != "latest" || self.tags.contains_key(tag) => tag,
            _ => DEFAULT_TAG,
        };
        let id = self.tags.get(tag).map_or(tag, |tag| &tag.build);
        self.find_build(id).filter(|b| b.status == Status::Ready)
    }

    pub(super) fn assign_tags(&mut self, build: &str, tags: &[String], now_ms: u64) {
        for tag in tags {
            let assigned = Tag {
                build: build.to_owned(),
                created_ms: now_ms,
            };
            self.tags.insert(tag.clone(), assigned);
        }
    }

    pub(super) fn list_tags_of(&self, build: &str) -> Vec<&String> {
        let tags = self.tags.iter().filter(|(_, tag)| tag.build == build);
        tags.map(|(name, _)| name).collect()
    }

    /// Marks the builds that nobody works on any more as failed.
    pub(super) fn fail_silent_builds(&mut self, now_ms: u64) {
        for build in &mut self.builds {
            let (limit, message) = match build.status {
                Status::Waiting => (UPLOAD_MS, "the build was never started"),
                Status::Building => (
                    SILENCE_MS,
                    "the build's host was lost; build again, which reuses the finished steps",
                ),
                Status::Ready | Status::Error => continue,
            };
            if build.updated_ms + limit < now_ms {
                build.status = Status::Error;
                build.failure = Some(Failure {
                    message: message.into(),
                    step: None,
                });
            }
        }
    }

    /// Drops old builds and log entries. Returns the ids of the dropped builds.
    pub(super) fn enforce_limits(&mut self) -> Vec<String> {
        let builds = self.builds.iter().rev();
        let untagged = builds.filter(|b| b.has_ended() && self.list_tags_of(&b.id).is_empty());
        let dropped: Vec<String> = untagged.skip(MAX_UNTAGGED).map(|b| b.id.clone()).collect();
        self.builds.retain(|build| !dropped.contains(&build.id));
        let mut bytes = 0;
        for build in self.builds.iter_mut().rev() {
            let fits = |entry: &&LogEntry| {
                bytes += serde_json::to_string(entry).map_or(0, |text| text.len());
                bytes <= MAX_LOG_BYTES
            };
            let kept = build.log.iter().rev().take_while(fits).count();
            build.shorten_log(kept);
        }
        dropped
    }
}

/// Splits `NAME[:TAG]`. Neither part has a case.
pub(super) fn split_reference(reference: &str) -> Result<(String, Option<String>)> {
    match reference.split_once(':') {
        Some((name, tag)) => Ok((check_name(name)?, Some(check_name(tag)?))),
        None => Ok((check_name(reference)?, None)),
    }
}

/// Checks the name of a template or a tag, and returns it in lower case.
pub(super) fn check_name(name: &str) -> Result<String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if name.is_empty() || name.len() > MAX_NAME || !name.chars().all(is_allowed) {
        return Err(Error::invalid(format!(
            "{name:?} cannot name a template or a tag: use 1 to {MAX_NAME} letters, digits and \
             . _ -"
        )));
    }
    Ok(name.to_ascii_lowercase())
}
