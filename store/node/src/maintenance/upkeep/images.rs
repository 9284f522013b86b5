//! Lets unused images expire. Each pass of `retention` ends with this.
//!
//! An image has a mark only while no sandbox has it. Each read of its record deletes that mark,
//! because a sandbox may come and go between two passes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidepool_proto::api::unqualify_image_name;
use tidepool_proto::{DomainId, GroupId};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_client::operator::histories::FetchedHistory;
use tidepool_store_state_machine::expiry::{Ages, ImageLifetimes, ImageStep, ImageUse};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::retention::RetentionRules;
use tidepool_store_state_machine::rule_changes::RuleChanges;
use tidepool_store_state_machine::{ImageState, op};

use super::group::{LocalGroup, load_local_rules, skip_outdated};
use crate::cluster_time::read_uptime_ms;
use crate::context::NodeContext;
use crate::named_images::ImageList;
use crate::request_error::RequestError;

/// Begins the names of images that hosts keep for themselves. No sandbox names them.
const HIDDEN_PREFIX: char = '.';
/// The hidden images of the build cache expire like those of users.
const BUILD_CACHE_PREFIX: &str = ".build-";
const PAGE: usize = 256;
/// The most marks in one response.
const MARKS_PAGE: usize = 4096;
/// An older list of a watcher tells nothing about the present.
const LIST_LIFETIME_MS: u64 = 60_000;

/// The images that sandboxes have.
pub(super) struct ImageUsers {
    /// The uptime up to which the pass has seen every sandbox.
    listed_ms: u64,
    /// The images that checkpoints name without a seal.
    main_images: BTreeSet<String>,
    /// The domains that have sandboxes.
    domains: BTreeSet<DomainId>,
    named: BTreeMap<DomainId, Arc<ImageList>>,
}

impl ImageUsers {
    pub(super) fn collect<'a>(
        context: &NodeContext,
        listed_ms: u64,
        all: impl Iterator<Item = &'a FetchedHistory> + Clone,
    ) -> Self {
        Self {
            listed_ms,
            main_images: all.clone().filter_map(|h| h.image.clone()).collect(),
            domains: all.filter_map(|h| h.history.domain.clone()).collect(),
            named: context.named_images.copy_lists(),
        }
    }

    fn find_use(&self, key: &str, domain: &DomainId, uptime_ms: u64) -> ImageUse {
        let has_it = |names: &BTreeSet<String>| {
            names.contains(key) || names.contains(unqualify_image_name(key))
        };
        let age_of = |list: &ImageList| uptime_ms.saturating_sub(list.complete_ms);
        let list = self.named.get(domain);
        let list = list.filter(|list| age_of(list) <= LIST_LIFETIME_MS);
        let ago_ms = uptime_ms.saturating_sub(self.listed_ms);
        match list {
            _ if has_it(&self.main_images) => ImageUse::Used,
            Some(list) if has_it(&list.names) => ImageUse::Used,
            Some(list) => ImageUse::Unused {
                ago_ms: ago_ms.max(age_of(list)),
            },
            None if self.domains.contains(domain) => ImageUse::Unknown,
            None => ImageUse::Unused { ago_ms },
        }
    }
}

/// Notes the use of images and removes expired ones. Returns whether it removed any.
pub(super) async fn expire_images(
    context: &Arc<NodeContext>,
    rules: RetentionRules,
    users: ImageUsers,
) -> Result<bool, RequestError> {
    let (version, mut has_removed) = (rules.version, false);
    let plan = move |context: &NodeContext| plan_commands(context, &rules, &users);
    for command in context.run_blocking(plan).await? {
        let op::Op::ExpireImage(op::ExpireImage { name, .. }) = command.clone() else {
            context.propose_deleting(GroupId::META, command).await?;
            continue;
        };
        let key = keys::image(&name);
        let read = move |context: &NodeContext| Ok(context.db.get_state(GroupId::META, &key)?);
        let Some(row) = context.run_blocking(read).await? else {
            continue;
        };
        let domain = ImageState::decode(&row)?.domain;
        let present = context.read_group(GroupId::META, load_local_rules).await?;
        if present.version != version {
            continue;
        }
        if skip_outdated(context.propose_deleting(GroupId::META, command).await)?.is_some() {
            tracing::info!(image = name, "an unused image has expired");
            let message = format!("a retention rule removed the unused image {name}");
            let event = NewEvent::new("image.expired", message).with("image", &name);
            context.log_event(&domain, event);
            has_removed = true;
        }
    }
    Ok(has_removed)
}

fn plan_commands(
    context: &NodeContext,
    rules: &RetentionRules,
    users: &ImageUsers,
) -> Result<Vec<op::Op>, RequestError> {
    let meta = LocalGroup(context, GroupId::META);
    let (mut commands, mut after) = (Vec::new(), Vec::new());
    let has_rule = rules.rules.iter().any(|rule| rule.expire.images_ms > 0);
    if !has_rule && meta.read_page(&keys::image_ages(""), &[], 1)?.is_empty() {
        return Ok(commands);
    }
    let changes = RuleChanges::load(&meta)?;
    let time = context.time.read();
    let uptime_ms = read_uptime_ms();
    loop {
        let page = meta.read_page(&keys::table(Table::Image), &after, PAGE)?;
        if page.is_empty() {
            return Ok(commands);
        }
        for (key, row) in page {
            let name = String::from_utf8_lossy(&key).into_owned();
            after = key;
            let domain = ImageState::decode(&row)?.domain;
            let usage = if name.starts_with(HIDDEN_PREFIX) && !name.starts_with(BUILD_CACHE_PREFIX)
            {
                ImageUse::Used
            } else {
                users.find_use(&name, &domain, uptime_ms)
            };
            let ages = Ages::load(&meta, &keys::image_ages(&name))?;
            let lifetimes = ImageLifetimes::find(&domain, rules, &changes);
            let mark = |name, forget| op::Op::MarkImage(op::MarkImage { name, forget });
            match lifetimes.plan_step(&ages, usage, time.as_ref()) {
                ImageStep::Wait => {}
                ImageStep::Forget => commands.push(mark(name, true)),
                ImageStep::MarkUnused => commands.push(mark(name, false)),
                ImageStep::Expire { used_ms } => {
                    commands.push(op::Op::ExpireImage(op::ExpireImage { name, used_ms }));
                }
            }
        }
    }
}

/// Lists a page of the images that are marked as unused, each with the time of its mark.
pub(crate) fn list_image_marks(
    context: &NodeContext,
    after: &str,
) -> Result<BTreeMap<String, u64>, RequestError> {
    let meta = LocalGroup(context, GroupId::META);
    let mut marks = BTreeMap::new();
    for (key, row) in meta.read_page(&keys::image_ages(""), after.as_bytes(), MARKS_PAGE)? {
        if let Some(mark) = Ages::decode(&row)?.marks.last() {
            marks.insert(String::from_utf8_lossy(&key).into_owned(), mark.at_ms);
        }
    }
    Ok(marks)
}
