//! Reads the `build` of a service.

use super::keys;
use super::secrets::{Kind, Secrets, Source};
use super::section::Section;
use crate::error::Result;
use crate::project::Build;
use crate::text::paths::{is_remote, join_path};
use crate::text::template::Expander;
use crate::value::Value;

pub(super) fn read_build(
    service: &mut Section<'_>,
    expander: Expander<'_>,
    secrets: &mut Secrets<'_>,
) -> Result<Option<Build>> {
    if !service.has("build") {
        return Ok(None);
    }
    let mut keys = service.take_section("build")?;
    let context = keys.require_text("context")?;
    if is_remote(&context) {
        return keys.fail(
            "context",
            &format!("{context} is not a directory; clone it first"),
        );
    }
    let dockerfile = keys.take_text("dockerfile")?;
    let has_filter = !keys.take_texts("no_cache_filter")?.is_empty();
    let mut build = Build {
        dockerfile: dockerfile
            .map(|path| join_path(&context, &path))
            .transpose()?,
        dockerfile_text: keys.take_text("dockerfile_inline")?,
        context,
        target: keys.take_text("target")?,
        no_cache: keys.take_switch("no_cache")? || has_filter,
        pull: keys.take_switch("pull")?,
        network: keys.take_text("network")?.as_deref() != Some("none"),
        ..Build::default()
    };
    if build.dockerfile.is_some() && build.dockerfile_text.is_some() {
        return keys.fail("dockerfile", "dockerfile_inline excludes this key");
    }
    for (name, value) in keys.take("args", Value::into_map)?.unwrap_or_default() {
        let text = match value {
            Value::Null => expander.look_up(&name).map(String::from),
            value => Some(value.into_text().map_err(|e| e.within(&name))?),
        };
        expander
            .budget
            .spend(text.as_ref().map_or(0, String::len))?;
        build.args.extend(text.map(|text| (name, text)));
    }
    for mut secret in keys.take_items("secrets")? {
        let name = secret.require_text("source")?;
        let id = secret.take_text("target")?.unwrap_or(name.clone());
        match secrets.find_source(Kind::Secret, &name)? {
            Source::File(path) => build.secret_files.insert(id, path),
            Source::Text(text) => build.secret_texts.insert(id, text),
        };
        secret.finish(&keys::BUILD_SECRET)?;
    }
    keys.finish(&keys::BUILD)?;
    Ok(Some(build))
}
