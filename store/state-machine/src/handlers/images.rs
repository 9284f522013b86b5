//! Image records in the meta group. The store only interprets their root chunks.

use tidepool_proto::manifest::Manifest;
use tidepool_proto::wire::{MAX_RECORD, request, split_names};
use tidepool_proto::{ErrorKind, GcRound};

use super::gc::{check_fence, load_gc_state};
use super::{HandlerResult, accept, accept_unchanged, check_len, check_name, refuse};
use crate::domain_scope::DomainScope;
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::records::{ImageState, MAX_IMAGE_ROOTS};
use crate::refusal::Refusal;
use crate::reply::Reply;

pub(crate) fn put_image(
    state: &dyn KvRead,
    c: &request::PutImage,
    scope: &DomainScope,
) -> HandlerResult {
    check_name(&c.name, "an image")?;
    check_len(c.record.len(), MAX_RECORD, "an image record")?;
    let roots = split_names(&c.roots)?;
    if roots.len() > MAX_IMAGE_ROOTS {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "image {} has {} root chunks; the limit is {MAX_IMAGE_ROOTS}",
                c.name,
                roots.len()
            ),
        );
    }
    let key = keys::image(&c.name);
    let new = ImageState {
        domain: scope.owner(),
        roots,
        record: c.record.to_vec(),
    };
    let mut writes = Vec::new();
    match state.get(&key)? {
        Some(value) => {
            let old = ImageState::decode(&value)?;
            if old == new {
                return accept_unchanged(Reply::Done);
            }
            if old.domain != new.domain || c.replaces[..] != Manifest::id_of(&old.record).0 {
                return refuse(
                    ErrorKind::Conflict,
                    format!("image {} already exists with other content", c.name),
                );
            }
            writes.extend(bury_image(state, &c.name, value)?);
        }
        None if c.replaces.is_empty() => {}
        None => {
            let text = format!("image {} was removed before it was replaced", c.name);
            return refuse(ErrorKind::Conflict, text);
        }
    }
    if !new.roots.is_empty() {
        check_fence(&load_gc_state(state)?, GcRound(c.round))?;
    }
    let value = new.encode();
    writes.push(Write::Put { key, value });
    accept(Reply::Done, writes)
}

pub(crate) fn remove_image(
    state: &dyn KvRead,
    c: &request::Image,
    scope: &DomainScope,
) -> HandlerResult {
    let key = keys::image(&c.name);
    let missing = || {
        let text = format!("image {:.80} does not exist", c.name);
        Refusal::new(ErrorKind::NotFound, text)
    };
    let value = state.get(&key)?.ok_or_else(missing)?;
    if !scope.includes(&ImageState::decode(&value)?.domain) {
        return Err(missing());
    }
    let [ages, grave] = bury_image(state, &c.name, value)?;
    accept(Reply::Done, vec![Write::Delete { key }, ages, grave])
}

/// Returns the writes that go with the end of an image's row.
fn bury_image(state: &dyn KvRead, name: &str, value: Vec<u8>) -> Result<[Write; 2], Refusal> {
    // A commit may be based on this image. The grave, a copy of the record, keeps its chunks until
    // the fence passes this round.
    let tail = keys::image_grave_tail(load_gc_state(state)?.round, &value);
    let grave = Write::Put {
        key: keys::image_grave(&tail),
        value,
    };
    let ages = Write::Delete {
        key: keys::image_ages(name),
    };
    Ok([ages, grave])
}
