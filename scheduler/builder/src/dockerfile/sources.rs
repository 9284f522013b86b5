//! Gathers the files of a `COPY` or an `ADD`: from a tree, from URLs and from here-documents.

use tidepool_dockerfile::arguments::list_proxies;
use tidepool_dockerfile::lines::HereDocument;
use tidepool_dockerfile::patterns::Rules;
use tidepool_dockerfile::plan::check_url;
use tidepool_dockerfile::syntax::CopyText;
use tidepool_dockerfile::words::Expander;
use tidepool_fs::TreeKind;

use crate::archive::describe_entry;
use crate::copy::CopySource;
use crate::error::{BuildError, Result};
use crate::executor::{Download, ONLY_ENTRY};
use crate::selection::{Selected, select_matches, select_path, select_with_parents};
use crate::stage::Builder;
use crate::store::Layer;

/// `from` has the files of `--from`.
pub(super) fn gather_sources(
    builder: &mut Builder<'_>,
    copy: &CopyText,
    from: Option<&Layer>,
    expander: &Expander<'_>,
) -> Result<Vec<CopySource>> {
    let checksum = expander.expand_option(copy.checksum.as_deref())?;
    let excluded = Rules::new(copy.excluded.iter().map(String::as_str))?;
    let mut sources = Vec::new();
    for pattern in &copy.patterns {
        let pattern = expander.expand_word(pattern)?;
        if check_url(builder.request, &pattern, copy.is_add)? {
            let source = download_file(builder, &pattern, checksum.as_deref())?;
            let unpacks = copy.unpacks.unwrap_or(false);
            sources.push(CopySource { unpacks, ..source });
            continue;
        }
        if checksum.is_some() {
            return Err(BuildError::invalid("--checksum is only for URLs"));
        }
        let layer = from
            .cloned()
            .map_or_else(|| builder.load_own_context(), Ok)?;
        builder.read_layer(&layer, |tree| {
            let select = if copy.keeps_parents {
                select_with_parents
            } else {
                select_matches
            };
            for mut file in select(tree, &pattern)? {
                file.exclude_paths(tree.source, &excluded)?;
                let unpacks = copy.unpacks.unwrap_or(copy.is_add);
                sources.push(CopySource {
                    layer: layer.clone(),
                    file,
                    unpacks,
                });
            }
            Ok(())
        })?;
    }
    for document in &copy.documents {
        sources.push(import_document(builder, document, expander)?);
    }
    Ok(sources)
}

fn download_file(
    builder: &mut Builder<'_>,
    url: &str,
    checksum: Option<&str>,
) -> Result<CopySource> {
    let proxies = &list_proxies(builder.request);
    let no_files = builder.start_image("scratch")?.layer.tree;
    let dir = builder.executor.download(
        no_files,
        &Download {
            url,
            checksum,
            proxies,
        },
    )?;
    let layer = builder.capture_directory(&dir, TreeKind::Image)?;
    let path = url
        .split(['?', '#'])
        .next()
        .and_then(|url| url.splitn(4, '/').nth(3));
    let path: Vec<u8> = percent_encoding::percent_decode_str(path.unwrap_or_default()).collect();
    let name = path
        .rsplit(|byte| *byte == b'/')
        .find(|name| !name.is_empty());
    select_only_entry(builder, layer, name.unwrap_or(b"__unnamed__"))
}

fn import_document(
    builder: &Builder<'_>,
    document: &HereDocument,
    expander: &Expander<'_>,
) -> Result<CopySource> {
    let mut content = document.content.clone();
    if document.expands {
        content = expander.expand_document(&content)?;
    }
    let mut header = describe_entry(0o644, content.len());
    let mut archive = tar::Builder::new(builder.store.create_scratch_file()?);
    archive.append_data(&mut header, ONLY_ENTRY, content.as_bytes())?;
    let key = format!("here-document {}", blake3::hash(content.as_bytes()));
    let (layer, _) = builder
        .store
        .import_context(&key, archive.into_inner()?.path())?;
    let name = document.name.rsplit('/').next().unwrap_or_default();
    select_only_entry(builder, layer, name.as_bytes())
}

fn select_only_entry(builder: &Builder<'_>, layer: Layer, name: &[u8]) -> Result<CopySource> {
    let file = builder.read_layer(&layer, |tree| select_path(tree, ONLY_ENTRY))?;
    Ok(CopySource {
        layer,
        file: Selected {
            name: name.into(),
            ..file
        },
        unpacks: false,
    })
}
