//! Lets unused images expire. Each pass of `retention` ends with this.
//!
//! An image is in use while a sandbox was made from it, and whenever a host reads its record: a
//! sandbox may come and go between two passes.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidepool_proto::GroupId;
use tidepool_proto::api::unqualify_image_name;
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_state_machine::expiry::{Ages, ImageStep};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::retention::RetentionRules;
use tidepool_store_state_machine::{ImageState, op};

use super::group::{LocalGroup, load_local_rules, skip_outdated};
use crate::context::NodeContext;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

/// Begins the names of images that hosts keep for themselves. No sandbox names them.
const HIDDEN_PREFIX: char = '.';
/// The hidden images of the build cache expire like those of users.
const BUILD_CACHE_PREFIX: &str = ".build-";
const PAGE: usize = 256;

/// Notes the use of images and removes expired ones. Returns whether it removed any.
pub(super) async fn expire_images(
    context: &Arc<NodeContext>,
    rules: RetentionRules,
    mut used: BTreeSet<String>,
) -> Result<bool, RequestError> {
    let (version, mut has_removed) = (rules.version, false);
    used.extend(context.read_images.lock().drain());
    let plan = move |context: &NodeContext| plan_commands(context, &rules, &used);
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
        if present.version != version || context.read_images.lock().contains(&name) {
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
    used: &BTreeSet<String>,
) -> Result<Vec<op::Op>, RequestError> {
    let meta = LocalGroup(context, GroupId::META);
    let (mut commands, mut after) = (Vec::new(), Vec::new());
    let has_rule = rules.rules.iter().any(|rule| rule.expire.images_ms > 0);
    if !has_rule && meta.read_page(&keys::image_ages(""), &[], 1)?.is_empty() {
        return Ok(commands);
    }
    loop {
        let page = meta.read_page(&keys::table(Table::Image), &after, PAGE)?;
        if page.is_empty() {
            return Ok(commands);
        }
        for (key, row) in page {
            let name = String::from_utf8_lossy(&key).into_owned();
            after = key;
            let lifetime_ms = rules.find_image_expiry(&ImageState::decode(&row)?.domain);
            let ages = Ages::load(&meta, &keys::image_ages(&name))?;
            let is_kept = name.starts_with(HIDDEN_PREFIX) && !name.starts_with(BUILD_CACHE_PREFIX);
            if lifetime_ms == 0 || is_kept {
                // Its uses go unnoticed from now on, so a later rule must not rely on this mark.
                let forget = true;
                let command = op::Op::MarkImage(op::MarkImage { name, forget });
                commands.extend((!ages.marks.is_empty()).then_some(command));
                continue;
            }
            let is_used = used.contains(&name) || used.contains(unqualify_image_name(&name));
            match ages.plan_image(is_used, lifetime_ms, now_ms()) {
                ImageStep::Wait => {}
                ImageStep::MarkUsed => {
                    let forget = false;
                    commands.push(op::Op::MarkImage(op::MarkImage { name, forget }));
                }
                ImageStep::Expire { used_ms } => {
                    commands.push(op::Op::ExpireImage(op::ExpireImage { name, used_ms }));
                }
            }
        }
    }
}
