//! Unpacks images with layers for `images::import`: OCI layouts, the archives of `docker save`, and
//! skopeo's directories.
//!
//! Every layer is checked against its digest before any is unpacked.

use std::collections::{BTreeMap, BTreeSet};

use super::archive::Archive;
use super::compression::decompress;
use super::digest::{DigestReader, parse_digest};
use super::documents::{
    Configuration, Descriptor, Document, MAX_NESTING, Platform, SavedImage, check_layer_count,
    choose_platform, parse_json,
};
use super::error::{ImageError, damaged};
use super::selection::{Candidate, select_image};
use super::tar;
use super::unpacker::Unpacker;

/// The annotations that name an entry of `index.json`.
const NAME_KEYS: [&str; 2] = [
    "io.containerd.image.name",
    "org.opencontainers.image.ref.name",
];

/// Tells which image of an archive is meant.
#[derive(Debug)]
pub(super) struct Wanted<'a> {
    pub(super) select: Option<&'a str>,
    pub(super) name: &'a str,
    pub(super) platform: Platform,
}

/// An image whose layers have been verified.
struct CheckedImage {
    configuration: Configuration,
    /// Their paths in the archive, the lowest first.
    layers: Vec<String>,
}

/// Unpacks one image of an archive, layer by layer.
pub(super) fn unpack_image(
    archive: &Archive,
    wanted: &Wanted<'_>,
    out: &mut Unpacker<'_, '_>,
) -> Result<Configuration, ImageError> {
    let image = if archive.has_file("index.json") || !archive.has_file("manifest.json") {
        let root = select_in_index(&archive.read_document("index.json")?, wanted)?;
        check_oci_image(archive, "blobs/sha256/", root, &wanted.platform)?
    } else if archive.has_file("version") {
        let root = Document::parse(&archive.read_document("manifest.json")?, "manifest.json")?;
        check_oci_image(archive, "", root, &wanted.platform)?
    } else {
        check_saved_image(archive, wanted)?
    };
    for path in &image.layers {
        tar::apply_whiteouts(archive.open_file(path)?, out)?;
        tar::unpack_layer(archive.open_file(path)?, out)?;
    }
    Ok(image.configuration)
}

/// Reduces `index.json` to the entries of one tag.
fn select_in_index(bytes: &[u8], wanted: &Wanted<'_>) -> Result<Document, ImageError> {
    let Document::Index(entries) = Document::parse(bytes, "index.json")? else {
        return Err(damaged("index.json is no index"));
    };
    // Entries that differ only in their platform are one image.
    let mut groups: BTreeMap<(Vec<String>, String), Vec<Descriptor>> = BTreeMap::new();
    for entry in entries {
        let find_tag = |key: &&str| entry.annotations.as_ref()?.get(*key).cloned();
        let tags = NAME_KEYS.iter().filter_map(find_tag).collect();
        let digest = entry.platform.is_none().then(|| entry.digest.clone());
        let group = groups.entry((tags, digest.unwrap_or_default()));
        group.or_default().push(entry);
    }
    let candidates = Vec::from_iter(groups.iter().map(|((tags, _), entries)| Candidate {
        tags: tags.clone(),
        id: entries[0].digest.clone(),
    }));
    let position = select_image(&candidates, wanted.select, wanted.name)?;
    let entries = groups.into_values().nth(position);
    Ok(Document::Index(entries.unwrap_or_default()))
}

/// Follows `document` to an image. The paths of blobs begin with `blobs`.
fn check_oci_image(
    archive: &Archive,
    blobs: &str,
    mut document: Document,
    platform: &Platform,
) -> Result<CheckedImage, ImageError> {
    let locate = |digest: &str| parse_digest(digest).map(|hex| format!("{blobs}{hex}"));
    let read_blob = |digest: &str| -> Result<Vec<u8>, ImageError> {
        let path = locate(digest)?;
        // skopeo's name for the manifests of an index.
        let other = format!("{path}.manifest.json");
        let bytes = archive.read_document(if archive.has_file(&other) {
            &other
        } else {
            &path
        })?;
        DigestReader::new(bytes.as_slice()).check(digest)?;
        Ok(bytes)
    };
    let mut listed = None;
    for _ in 0..=MAX_NESTING {
        let manifest = match document {
            Document::Manifest(manifest) => manifest,
            Document::Index(entries) => {
                let entry = choose_platform(&entries, platform)?;
                document = Document::parse(&read_blob(&entry.digest)?, "manifest")?;
                listed = entry.platform.or(listed);
                continue;
            }
        };
        let config = read_blob(&manifest.config.digest)?;
        let configuration = Configuration::parse(&config, platform, listed)?;
        let digests = manifest.layers.iter().map(|layer| layer.digest.as_str());
        for digest in BTreeSet::from_iter(digests.clone()) {
            DigestReader::new(archive.open_file(&locate(digest)?)?).check(digest)?;
        }
        let layers = digests.map(locate).collect::<Result<_, _>>()?;
        return Ok(CheckedImage {
            configuration,
            layers,
        });
    }
    Err(damaged("indexes nest too deep"))
}

fn check_saved_image(archive: &Archive, wanted: &Wanted<'_>) -> Result<CheckedImage, ImageError> {
    let list = archive.read_document("manifest.json")?;
    let mut images: Vec<SavedImage> = parse_json(&list, "manifest.json of `docker save`")?;
    let candidates = Vec::from_iter(images.iter().map(|image| Candidate {
        tags: image.repo_tags.clone().unwrap_or_default(),
        id: image.config.clone(),
    }));
    let image = images.swap_remove(select_image(&candidates, wanted.select, wanted.name)?);
    let config = archive.read_document(&image.config)?;
    let configuration = Configuration::parse(&config, &wanted.platform, None)?;
    let layers = image.layers.unwrap_or_default();
    check_layer_count(layers.len())?;
    for (path, diff_id) in layers
        .iter()
        .zip(configuration.list_diff_ids(layers.len())?)
    {
        DigestReader::new(decompress(archive.open_file(path)?)?).check(diff_id)?;
    }
    Ok(CheckedImage {
        configuration,
        layers,
    })
}
