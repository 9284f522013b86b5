//! The names of a domain's images, and their records in the store. Imports, pulls and new
//! sandboxes go through [`ImageRecords`]. See `docs/design/74-pulling-images.md`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_image_registry::ImageReference;
use tidepool_proto::api::teams::{TeamInfo, TeamSettings};
use tidepool_proto::api::{ImageInfo, qualify_image_name, unqualify_image_name};
use tidepool_proto::ids::valid_label;
use tidepool_proto::teams::{find_team, qualify, split_team, strip_team};
use tidepool_proto::wire::MAX_RECORD_NAME;
use tidepool_proto::{ChunkName, ErrorKind, GcRound, TreeId};

use crate::error::{HostError, Result};
use crate::store::transfer::{PIN_AGAIN, Store, Uploaded};
use crate::teams::Teams;

/// Begins the names of images that hosts keep for themselves. No user's image can have such a name.
pub const HIDDEN_PREFIX: &str = ".";

const MAX_LABEL: usize = 100;
const MAX_TAG: usize = 27;
const DEFAULT_TAG: &str = ":latest";
/// The most times a record is sent while others change its name.
const NAME_TRIES: usize = 8;
const MAX_SEEN_TREES: usize = 1 << 14;

/// Returns whether a short name is a label, or two with a colon between them.
fn is_plain_name(name: &str) -> bool {
    let name = strip_team(name);
    let (label, tag) = match name.split_once(':') {
        Some((label, tag)) => (label, Some(tag)),
        None => (name, None),
    };
    valid_label(label, MAX_LABEL) && tag.is_none_or(|tag| valid_label(tag, MAX_TAG))
}

/// Checks the name for an import or a tag, and returns the form in which it is stored.
pub fn normalize_name(name: &str) -> Result<String> {
    if is_plain_name(name) {
        return Ok(name.to_owned());
    }
    let (reference, stored) = parse_reference(name)?;
    if reference.digest().is_some() {
        return Err(HostError::invalid(format!(
            "invalid image name {name:?}: only a pull gives a name with a digest; use a tag"
        )));
    }
    Ok(stored)
}

/// Parses the name of an image in a registry, and returns the form in which it is stored too.
pub(super) fn parse_reference(name: &str) -> Result<(ImageReference, String)> {
    let (team, short) = split_team(name);
    let parsed = ImageReference::parse(short);
    let reference = parsed.map_err(|e| HostError::invalid(e.to_string()))?;
    let stored = qualify(team, &reference.shorten());
    if stored.len() > MAX_RECORD_NAME {
        return Err(HostError::invalid(format!(
            "invalid image name {name:.80?}: it has over {MAX_RECORD_NAME} bytes"
        )));
    }
    Ok((reference, stored))
}

/// Lists the stored names that `name` can mean, the best first.
pub fn list_spellings(name: &str) -> Vec<String> {
    if name.starts_with(HIDDEN_PREFIX) {
        return vec![name.to_owned()];
    }
    let stored = if is_plain_name(name) {
        name.to_owned()
    } else {
        match parse_reference(name) {
            Ok((_, stored)) => stored,
            Err(_) => return Vec::new(),
        }
    };
    let other = match stored.strip_suffix(DEFAULT_TAG) {
        Some(bare) => is_plain_name(bare).then(|| bare.to_owned()),
        None => (!stored.contains(':')).then(|| format!("{stored}{DEFAULT_TAG}")),
    };
    std::iter::once(stored).chain(other).collect()
}

/// Returns whether an operator shares the image with this stored name.
fn is_shared(name: &str, team: &TeamSettings) -> bool {
    let names_it =
        |shared: &String| shared == "*" || list_spellings(shared).iter().any(|s| s == name);
    find_team(name).is_none()
        && !name.starts_with(HIDDEN_PREFIX)
        && team.images.iter().any(names_it)
}

/// Keeps the images of a team, and the shared ones whose names it has not taken.
pub(super) fn select_for_team(images: &mut Vec<ImageInfo>, team: &TeamInfo) {
    let is_own = |image: &ImageInfo| find_team(&image.name) == Some(&team.name);
    let own = images.iter().filter(|image| is_own(image));
    let taken: HashSet<String> = own
        .flat_map(|i| list_spellings(strip_team(&i.name)))
        .collect();
    images.retain(|i| is_own(i) || is_shared(&i.name, &team.settings) && !taken.contains(&i.name));
    images.sort_by(|a, b| strip_team(&a.name).cmp(strip_team(&b.name)));
}

pub(super) fn describe_missing(name: &str) -> HostError {
    let grant = tidepool_proto::teams::find_team(name).map(|team| {
        format!(" (an operator shares an image with `tidepool team set {team} --image NAME`)")
    });
    HostError::not_found(format!(
        "there is no image {name:.300?}; `tidepool image list` shows the available images{}",
        grant.unwrap_or_default()
    ))
}

/// The choice if another image has the name of a new one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfTaken {
    /// It is a conflict, unless their files are equal.
    Keep,
    Replace,
}

/// An image whose chunks are in the store.
pub struct NewImage<'a> {
    pub info: ImageInfo,
    pub uploaded: Option<Uploaded>,
    /// Recorded images with the chunks that are not part of the upload.
    pub bases: &'a [ImageInfo],
    pub if_taken: IfTaken,
}

/// An image with its row in the store.
struct ImageRow {
    key: String,
    sealed: Vec<u8>,
    /// A round of the collection in which the image existed.
    round: GcRound,
    info: ImageInfo,
}

pub struct ImageRecords {
    store: Store,
    pub(super) teams: Arc<Teams>,
    /// The round in which each tree last had a name. Commits can rest on it after that has moved.
    seen_rounds: Mutex<HashMap<TreeId, GcRound>>,
}

impl ImageRecords {
    pub(super) fn new(store: Store, teams: Arc<Teams>) -> Self {
        let seen_rounds = Mutex::default();
        Self {
            store,
            teams,
            seen_rounds,
        }
    }

    /// Lists the images of this domain by name.
    pub(super) async fn list_images(&self, with_hidden: bool) -> Result<Vec<ImageInfo>> {
        let mut by_name = BTreeMap::new();
        for (key, sealed) in self.store.client.images().await? {
            if (with_hidden || !unqualify_image_name(&key).starts_with(HIDDEN_PREFIX))
                && let Some(image) = self.open_image(&key, &sealed)?
                && (key == image.name || !by_name.contains_key(&image.name))
            {
                by_name.insert(image.name.clone(), image);
            }
        }
        Ok(by_name.into_values().collect())
    }

    /// Opens the record of an image. None if it belongs to another domain.
    fn open_image(&self, key: &str, sealed: &[u8]) -> Result<Option<ImageInfo>> {
        self.store.open_record(&format!("image {key}"), sealed)
    }

    /// Finds an image. The name of a team also leads to an image that is shared with it.
    pub(crate) async fn look_up_image(&self, name: &str) -> Result<Option<ImageInfo>> {
        if let Some(row) = self.find_row(name).await? {
            return Ok(Some(row.info));
        }
        let Some(team) = self.teams.find_settings(name).await? else {
            return Ok(None);
        };
        let found = self.find_row(strip_team(name)).await?.map(|row| row.info);
        Ok(found.filter(|image| is_shared(&image.name, &team)))
    }

    async fn find_row(&self, name: &str) -> Result<Option<ImageRow>> {
        for stored in list_spellings(name) {
            if let Some(row) = self.find_exact_row(&stored).await? {
                return Ok(Some(row));
            }
        }
        Ok(None)
    }

    async fn find_exact_row(&self, name: &str) -> Result<Option<ImageRow>> {
        let mut keys = vec![
            name.to_owned(),
            qualify_image_name(&self.store.domain, name),
        ];
        keys.retain(|key| key.len() <= MAX_RECORD_NAME);
        for key in keys {
            if let Some((sealed, round)) = self.store.client.image_at(&key).await?
                && let Some(info) = self.open_image(&key, &sealed)?
            {
                self.note_round(info.tree, round);
                return Ok(Some(ImageRow {
                    key,
                    sealed,
                    round,
                    info,
                }));
            }
        }
        Ok(None)
    }

    fn note_round(&self, tree: TreeId, round: GcRound) {
        let mut seen = self.seen_rounds.lock();
        if seen.len() >= MAX_SEEN_TREES {
            seen.clear();
        }
        seen.insert(tree, round);
    }

    /// Returns a GC round for a commit that builds on the image `tree`, which had this name.
    pub(crate) async fn load_image_round(&self, name: &str, tree: TreeId) -> Result<GcRound> {
        if let Some(row) = self.find_exact_row(name).await?
            && row.info.tree == tree
        {
            return Ok(row.round);
        }
        // The store keeps a replaced or removed image until it refuses commits of that round.
        let seen = self.seen_rounds.lock().get(&tree).copied();
        seen.ok_or_else(|| HostError::not_found(format!("the image {name} is not there any more")))
    }

    /// Records an image. If its name has this content already, returns the existing record.
    pub async fn put_image(&self, new: NewImage<'_>) -> Result<ImageInfo> {
        let upload = new.uploaded.as_ref();
        let mut session = upload.and_then(|upload| upload.session);
        let mut round = upload.map_or(GcRound::NONE, |upload| upload.sent.round);
        for _ in 0..PIN_AGAIN {
            let put = self.try_put(&new, round).await;
            self.store.end_session(session.take());
            if let Some(info) = put? {
                return Ok(info);
            }
            tracing::info!(
                image = new.info.name,
                "a collection began, pinning chunks again"
            );
            if let Some(upload) = upload {
                let pinned = self.store.pin_again(&upload.names).await?;
                (session, round) = (Some(pinned.0), pinned.1);
            }
        }
        Err(HostError::new(
            ErrorKind::Unavailable,
            format!("{PIN_AGAIN} chunk collections in a row interrupted the image; try again"),
        ))
    }

    /// Returns `None` if a collection has begun since `round`, or since a base was last seen.
    async fn try_put(&self, new: &NewImage<'_>, mut round: GcRound) -> Result<Option<ImageInfo>> {
        for base in new.bases {
            round = round.lower(self.load_image_round(&base.name, base.tree).await?);
        }
        let mut tries = 0;
        loop {
            let mut info = new.info.clone();
            let old = match new.if_taken {
                IfTaken::Keep => self.find_exact_row(&info.name).await?,
                IfTaken::Replace => self.find_row(&info.name).await?,
            };
            let key = match &old {
                Some(old) if new.if_taken == IfTaken::Keep || is_same(&old.info, &info) => {
                    return accept_equal_image(old.info.clone(), &info).map(Some);
                }
                Some(old) => {
                    info.name.clone_from(&old.info.name);
                    old.key.clone()
                }
                None if tries == 0 => info.name.clone(),
                // The name is taken, but not in this domain.
                None => qualify_image_name(&self.store.domain, &info.name),
            };
            let (record, roots) = (self.store.seal_record(&info), [ChunkName(info.tree.0)]);
            let old = old.as_ref().map(|old| old.sealed.as_slice());
            let client = &self.store.client;
            match client.replace_image(&key, old, record, &roots, round).await {
                Ok(()) => return Ok(Some(info)),
                Err(e) if e.upload_again() => return Ok(None),
                Err(e) if e.kind() == ErrorKind::Conflict && tries < NAME_TRIES => tries += 1,
                Err(e) => return Err(HostError::from(e).context(format!("naming {}", info.name))),
            }
        }
    }

    /// Removes a name, and returns the image that had it.
    pub(super) async fn remove_image(&self, name: &str) -> Result<Option<ImageInfo>> {
        let Some(row) = self.find_row(name).await? else {
            return Ok(None);
        };
        match self.store.client.remove_image(&row.key).await {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
            removed => Ok(removed.map(|()| Some(row.info))?),
        }
    }
}

fn is_same(a: &ImageInfo, b: &ImageInfo) -> bool {
    (a.tree, &a.digest, &a.platform) == (b.tree, &b.digest, &b.platform) && a.config() == b.config()
}

/// Returns the recorded image of a name, which must have the files of the `new` one.
fn accept_equal_image(mut existing: ImageInfo, new: &ImageInfo) -> Result<ImageInfo> {
    if existing.tree != new.tree {
        return Err(HostError::conflict(format!(
            "image {} exists with other content; import under another name, or with --replace",
            new.name
        )));
    }
    if existing.config() != new.config() {
        let note = "the image exists with another configuration, which stays; --replace changes it";
        existing.notes.push(note.into());
    }
    (existing.sent_bytes, existing.fetched_bytes) = (new.sent_bytes, new.fetched_bytes);
    Ok(existing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_may_carry_one_tag() {
        for good in ["debian", "debian:12", "a.b-c_d:x"] {
            assert!(is_plain_name(good), "{good}");
        }
        for bad in ["", ":", "a:", "a:b:c", "a/b", "../a", "a b"] {
            assert!(!is_plain_name(bad), "{bad}");
        }
    }
}
