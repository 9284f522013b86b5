//! Process images as `restore` needs them: readable for root inside, and with the new id range.
//!
//! Images hold ids as seen inside, except for one file that describes the user namespace. The stage
//! shows all images with mapped ids and replaces that file: see
//! `docs/design/45-user-namespaces.md`.

use super::edits::Edit;
use crate::error::{Context, Result, SandboxError};
use crate::mount_table::{create_scratch, remove_scratch};
use crate::resources::id_range::IdRange;
use crate::resources::record::Record;
use crate::root::stage::{MountCopy, Stage};
use crate::root::user_namespace;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use tidepool_basics::keyed_locks::KeyedLocks;
use tokio::sync::OwnedMutexGuard;

/// The length of the two magic numbers before an image's only message.
const MAGIC_LEN: usize = 8;

/// Held, by directory, while images have another owner, since other restores may share them.
static LENDING: LazyLock<KeyedLocks> = LazyLock::new(KeyedLocks::default);

/// Images that are mounted on the stage of a sandbox. Dropping this unmounts them.
pub(crate) struct MappedImages {
    dir: PathBuf,
    images: PathBuf,
    /// The source of the mount, if its files belong to root inside until the restore ends.
    lent: Option<(PathBuf, OwnedMutexGuard<()>)>,
}

impl MappedImages {
    pub(crate) fn mount(
        images: &Path,
        edits: &BTreeMap<String, Edit>,
        record: &Record,
    ) -> Result<Self> {
        let userns_image = find_user_namespace_image(images)?;
        let dir = Stage(&record.stage).images();
        create_scratch(&dir)?;
        let mut this = Self {
            lent: None,
            images: dir.join("all"),
            dir,
        };
        let cannot_create = || format!("cannot create {}", this.dir.display());
        let old = fs::read(&userns_image)
            .context(|| format!("cannot read {}", userns_image.display()))?;
        let new = this.dir.join("new-description");
        fs::write(&new, encode_user_namespace(&old, record.ids)).context(cannot_create)?;
        let copy = MountCopy::new(images)?;
        if let Err(e) = copy.map_ids(user_namespace::create(record.ids)?.as_fd()) {
            // A tmpfs maps ids only from Linux 6.3 on.
            tracing::debug!(error = %e, "changing the owner of process images");
            let dir = fs::metadata(images);
            let dir = dir.context(|| format!("cannot read {}", images.display()))?;
            let lock = LENDING.share(&format!("{} {}", dir.dev(), dir.ino()));
            this.lent = Some((images.to_owned(), lock.blocking_lock_owned()));
            give_images_to(images, record.ids.root_id())?;
        }
        copy.attach(&this.images)?;
        let at = this
            .images
            .join(userns_image.file_name().unwrap_or_default());
        MountCopy::new(&new)?.cover(&at)?;
        if !edits.is_empty() {
            let shown = this.show_edits(edits);
            shown.context(|| format!("cannot edit images in {}", this.dir.display()))?;
        }
        Ok(this)
    }

    /// Switches to a directory with the edited images, and with links to all others.
    fn show_edits(&mut self, edits: &BTreeMap<String, Edit>) -> io::Result<()> {
        let edited = self.dir.join("edited");
        let set_mode =
            |path: &Path, mode| fs::set_permissions(path, PermissionsExt::from_mode(mode));
        fs::create_dir(&edited)?;
        set_mode(&edited, 0o755)?;
        // Relative, because restored processes read images after they have changed their root.
        let all = Path::new("..").join(self.images.file_name().unwrap_or_default());
        for entry in fs::read_dir(&self.images)? {
            let name = entry?.file_name();
            if !name.to_str().is_some_and(|name| edits.contains_key(name)) {
                symlink(all.join(&name), edited.join(&name))?;
            }
        }
        for (name, edit) in edits {
            let path = edited.join(name);
            match edit {
                Edit::CopyOf(other) => symlink(all.join(other), path)?,
                Edit::Bytes(bytes) => {
                    fs::write(&path, bytes)?;
                    set_mode(&path, 0o644)?;
                }
                Edit::Content(image) => {
                    fs::write(&path, image.encode())?;
                    set_mode(&path, 0o644)?;
                }
            }
        }
        self.images = edited;
        Ok(())
    }

    /// Returns the directory with the images.
    pub(crate) fn path(&self) -> &Path {
        &self.images
    }
}

impl Drop for MappedImages {
    fn drop(&mut self) {
        if let Err(e) = remove_scratch(&self.dir) {
            tracing::warn!(error = %e, "cannot unmount process images after a restore");
        }
        if let Some(Err(e)) = self
            .lent
            .as_ref()
            .map(|(images, _)| give_images_to(images, 0))
        {
            tracing::warn!(error = %e, "cannot take process images back after a restore");
        }
    }
}

/// Sets the owner and the group of a directory of images, and of its files.
pub(crate) fn give_images_to(images: &Path, id: u32) -> Result<()> {
    let cannot_give = || format!("cannot change the owner of images in {}", images.display());
    let give = |path: &Path| std::os::unix::fs::lchown(path, Some(id), Some(id));
    for entry in fs::read_dir(images).context(cannot_give)? {
        give(&entry.context(cannot_give)?.path()).context(cannot_give)?;
    }
    give(images).context(cannot_give)
}

/// Finds the image that describes the user namespace.
fn find_user_namespace_image(images: &Path) -> Result<PathBuf> {
    let cannot_read = || format!("cannot read {}", images.display());
    for entry in fs::read_dir(images).context(cannot_read)? {
        let path = entry.context(cannot_read)?.path();
        let name = path.file_name().unwrap_or_default().as_encoded_bytes();
        if name.starts_with(b"userns-") {
            return Ok(path);
        }
    }
    Err(SandboxError::Restore {
        reason: "they were dumped without a user namespace".into(),
        log: String::new(),
    })
}

/// Encodes CRIU's `UsernsEntry`: one id range ("extent") for users and the same for groups.
/// Only the magic numbers come from the `old` image.
fn encode_user_namespace(old: &[u8], ids: IdRange) -> Vec<u8> {
    let mut extent = Vec::new();
    // Protobuf keys of the varint fields 1 to 3: first id inside, first id outside, count.
    for (key, value) in [(0x08, 0), (0x10, ids.root_id()), (0x18, IdRange::SIZE)] {
        extent.push(key);
        push_varint(&mut extent, value);
    }
    let mut message = Vec::new();
    // Protobuf keys of the message fields 1 and 2: the maps of users and of groups.
    for key in [0x0a, 0x12] {
        message.push(key);
        push_varint(&mut message, extent.len() as u32);
        message.extend_from_slice(&extent);
    }
    let mut image = old[..MAGIC_LEN.min(old.len())].to_vec();
    image.extend_from_slice(&(message.len() as u32).to_le_bytes());
    image.extend(message);
    image
}

fn push_varint(out: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by CRIU 4.2.1 for the range from 0x70030000 on.
    const IMAGE: [u8; 40] = [
        0x19, 0x43, 0x56, 0x54, 0x06, 0x49, 0x47, 0x55, 0x1c, 0, 0, 0, 0x0a, 0x0c, 0x08, 0, 0x10,
        0x80, 0x80, 0x8c, 0x80, 0x07, 0x18, 0x80, 0x80, 0x04, 0x12, 0x0c, 0x08, 0, 0x10, 0x80,
        0x80, 0x8c, 0x80, 0x07, 0x18, 0x80, 0x80, 0x04,
    ];

    #[test]
    fn user_namespace_is_encoded_as_by_criu() {
        let ids: IdRange = serde_json::from_str(r#"{"first": 1879244800}"#).expect("a range");
        assert_eq!(encode_user_namespace(&IMAGE, ids), IMAGE);
    }
}
