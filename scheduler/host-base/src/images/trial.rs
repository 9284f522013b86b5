//! Finds the best form of images that this kernel can mount, by trying each with a tiny image.
//! The daemon's start calls [`choose_image_form`].

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use tidepool_fs::capture::capture_tree;
use tidepool_fs::erofs::{ImageTree, write_metadata, write_whole};
use tidepool_fs::{CaptureOptions, ChunkSink, ChunkSource, SinkError, SourceError};
use tidepool_proto::{ChunkName, DomainKey};
use tidepool_runtime::{Shortcut, Shortcuts};

use crate::disks::detached_mount::DetachedMount;
use crate::disks::loop_device::LoopDevice;
use crate::disks::server::mount_file;
use crate::error::{Context, HostError, Result, chain};
use crate::images::dirs::{ImageDir, ImageForm};
use crate::images::hook::ImageHook;
use crate::store::history::restore_error;

const FILE: &str = "file";
/// Too large to lie in its tree node.
const CONTENT: [u8; 5000] = [7; 5000];
/// File capabilities are such attributes, and a kernel's EROFS may be built without them.
const XATTR: &str = "security.tidepool";

/// Proves the shortcuts of images, and returns the best form.
pub(crate) fn choose_image_form(shortcuts: &Shortcuts) -> ImageForm {
    let try_out = |form| try_form(form).map_err(|e| e.to_string());
    let has_erofs = shortcuts.prove(Shortcut::ErofsImages, || try_out(ImageForm::Whole));
    let prove = |shortcut, form| {
        shortcuts.prove(shortcut, || match has_erofs {
            true => try_out(form),
            false => Err(format!("it needs {}", Shortcut::ErofsImages)),
        })
    };
    let (lazy, plain) = match prove(Shortcut::SharedContents, ImageForm::Shared) {
        true => (ImageForm::Lazy, ImageForm::Shared),
        false if has_erofs => (ImageForm::Served, ImageForm::Whole),
        false => (ImageForm::Served, ImageForm::Unpacked),
    };
    match prove(Shortcut::LazyImages, lazy) {
        true => lazy,
        false => plain,
    }
}

fn try_form(form: ImageForm) -> Result<()> {
    if form == ImageForm::Served {
        return mount_file().map(drop).context("using /dev/fuse");
    }
    // In memory, so that a full disk does not decide the form.
    let memory = DetachedMount::new("tmpfs", &[]).context("mounting a tmpfs")?;
    let dir = ImageDir(memory.path());
    write_image(&dir, form)?;
    let device = LoopDevice::attach_image(&dir.erofs()).context("making a loop device")?;
    let source = device.path.to_string_lossy();
    let image = DetachedMount::new("erofs", &[("source", &source), ("ro", "")]);
    let image = image.context("mounting an EROFS")?;
    if form == ImageForm::Whole {
        return check_file(&image.path().join(FILE));
    }
    let hook = (form == ImageForm::Lazy).then(|| ImageHook::start(&dir));
    let hook = hook.transpose()?;
    let mut lower = vec![image.path()];
    lower.extend(
        hook.as_ref()
            .map_or(vec![dir.contents()], |h| h.surround(&dir)),
    );
    let overlay = mount_overlay(&lower, &dir.0).context("mounting data-only overlay layers")?;
    let file = overlay.path().join(FILE);
    check_file(&file)?;
    check_copy_up(&file, &dir.0.join("upper").join(FILE))
}

/// Writes an image with one file.
fn write_image(dir: &ImageDir, form: ImageForm) -> Result<()> {
    let (root, file) = (dir.rootfs(), dir.rootfs().join(FILE));
    let made = fs::create_dir(&root).and_then(|()| fs::write(&file, CONTENT));
    made.context("writing a file")?;
    fs::create_dir(dir.contents()).context("making a directory")?;
    setxattr(&file, XATTR, b"1", XattrFlags::empty()).context("setting an attribute")?;
    let (mut chunks, key) = (Chunks::default(), DomainKey::new([0; 32]));
    let captured = capture_tree(&root, &key, CaptureOptions::default(), None, &mut chunks);
    let captured = captured.map_err(|e| HostError::failed(chain(&e)))?;
    let tree = ImageTree::load(captured.tree, &mut chunks).map_err(|e| restore_error(&e))?;
    for content in tree.contents() {
        fs::write(dir.content(&content.name), CONTENT).context("writing a content")?;
    }
    let erofs = File::create(dir.erofs()).context("making an image")?;
    let written = match form {
        ImageForm::Whole => write_whole(&tree, &erofs, &mut chunks),
        _ => write_metadata(&tree, &erofs),
    };
    written.map_err(|e| restore_error(&e))
}

fn mount_overlay(lower: &[PathBuf], dir: &Path) -> std::io::Result<DetachedMount> {
    let lower = Vec::from_iter(lower.iter().map(|layer| layer.to_string_lossy())).join("::");
    let (upper, work) = (dir.join("upper"), dir.join("work"));
    fs::create_dir(&upper)?;
    fs::create_dir(&work)?;
    let options = [
        ("lowerdir", &*lower),
        ("upperdir", &upper.to_string_lossy()),
        ("workdir", &work.to_string_lossy()),
        ("redirect_dir", "off"),
        ("metacopy", "off"),
        ("index", "off"),
        ("xino", "on"),
    ];
    DetachedMount::new("overlay", &options)
}

fn check_file(file: &Path) -> Result<()> {
    getxattr(file, XATTR, &mut [0u8; 1][..]).context("reading an attribute")?;
    if fs::read(file).context("reading a file")? != CONTENT {
        return Err(HostError::failed("a file has a wrong content"));
    }
    Ok(())
}

/// A change of metadata must bring the content into the upper, and keep the inode number.
fn check_copy_up(file: &Path, in_upper: &Path) -> Result<()> {
    let read_number = || {
        fs::metadata(file)
            .map(|m| m.ino())
            .context("looking at a file")
    };
    let number = read_number()?;
    fs::set_permissions(file, fs::Permissions::from_mode(0o400)).context("changing a file")?;
    if read_number()? != number {
        return Err(HostError::failed("a changed file gets another number"));
    }
    check_file(in_upper).context("in the upper layer")
}

#[derive(Default)]
struct Chunks(HashMap<ChunkName, Vec<u8>>);

impl ChunkSink for Chunks {
    fn chunk(&mut self, name: ChunkName, plain: &[u8], _: &[ChunkName]) -> Result<(), SinkError> {
        self.0.insert(name, plain.to_vec());
        Ok(())
    }
}

impl ChunkSource for Chunks {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let find = |name: &ChunkName| {
            let plain = self.0.get(name).cloned();
            plain.ok_or(SourceError::Missing { name: *name })
        };
        names.iter().map(find).collect()
    }
}
