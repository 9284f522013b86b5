//! The meaning of a `RUN --mount`.

use serde::Serialize;

use crate::error::{DockerfileError, Result};
use crate::flags::{Flags, split_assignment};
use crate::limits::check_id;
use crate::patterns::clean_path;
use crate::words::Expander;

#[derive(Debug, Clone, Serialize)]
pub enum MountKind {
    Bind,
    Cache {
        id: String,
    },
    Tmpfs {
        max_bytes: Option<u64>,
    },
    Secret {
        id: String,
        variable: Option<String>,
    },
    /// A here-document that begins with `#!`.
    Script(String),
}

pub struct MountFlag {
    pub kind: MountKind,
    /// As it is written. A secret may be only a variable.
    pub target: Option<String>,
    pub is_writable: bool,
    pub mode: u32,
    pub owner: (u32, u32),
    /// A stage or an image. Default: the context for a bind mount.
    pub from: Option<String>,
    pub source: String,
    pub is_required: bool,
}

/// Splits a mount into its fields, each under its main name.
pub(crate) fn split_fields(text: &str) -> Flags {
    let mut is_quoted = false;
    let fields = text.split(|c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let read_field = |field: &str| {
        let unquoted = field.strip_prefix('"').and_then(|f| f.strip_suffix('"'));
        let (name, value) = split_assignment(unquoted.unwrap_or(field));
        let name = match name.to_lowercase().as_str() {
            "src" => "source".into(),
            "dst" | "destination" => "target".into(),
            "readonly" => "ro".into(),
            "readwrite" => "rw".into(),
            other => other.into(),
        };
        (name, value)
    };
    Flags(fields.map(read_field).collect())
}

/// Returns nothing for an optional SSH agent, which no build has.
pub fn parse_mount(text: &str, expander: &Expander<'_>) -> Result<Option<MountFlag>> {
    let mut fields = split_fields(text);
    for value in fields.0.iter_mut().filter_map(|(_, value)| value.as_mut()) {
        *value = expander.expand_word(value)?;
    }
    let name = fields
        .take("type")?
        .map_or("bind".into(), |name| name.to_lowercase());
    let (mut target, source) = (fields.take("target")?, fields.take("source")?);
    let (id, from) = (fields.take("id")?, fields.take("from")?);
    let is_required = fields.take_switch("required")? == Some(true);
    let is_read_only = fields.take_switch("ro")?;
    let is_writable = fields.take_switch("rw")?.or(is_read_only.map(|ro| !ro));
    let (kind, is_writable) = match (name.as_str(), &target) {
        ("ssh", _) if is_required => {
            let feature = "RUN --mount=type=ssh; pass a key with --mount=type=secret";
            return Err(DockerfileError::unsupported(feature));
        }
        ("ssh", _) => return Ok(None),
        ("secret", _) => (
            read_secret(&mut fields, id.or(source.clone()), &mut target)?,
            false,
        ),
        ("bind" | "cache" | "tmpfs", None) => {
            return Err(DockerfileError::invalid(format!(
                "--mount={text} needs a target"
            )));
        }
        ("bind", _) => (MountKind::Bind, is_writable.unwrap_or(false)),
        ("cache", Some(target)) => {
            check_sharing(fields.take("sharing")?)?;
            let id = id.unwrap_or_else(|| clean_path(target));
            (MountKind::Cache { id }, is_writable.unwrap_or(true))
        }
        ("tmpfs", _) => {
            let max_bytes = fields
                .take("size")?
                .as_deref()
                .map(parse_size)
                .transpose()?;
            (MountKind::Tmpfs { max_bytes }, is_writable.unwrap_or(true))
        }
        _ => {
            return Err(DockerfileError::unsupported(format!(
                "RUN --mount=type={name}"
            )));
        }
    };
    let (mode, owner) = match kind {
        MountKind::Secret { .. } => read_access(&mut fields, 0o400)?,
        MountKind::Cache { .. } => read_access(&mut fields, 0o755)?,
        _ => (0o755, (0, 0)),
    };
    fields.finish(&format!("--mount=type={name}"))?;
    Ok(Some(MountFlag {
        kind,
        target,
        is_writable,
        mode,
        owner,
        from,
        source: source.unwrap_or_default(),
        is_required,
    }))
}

fn read_secret(
    fields: &mut Flags,
    id: Option<String>,
    target: &mut Option<String>,
) -> Result<MountKind> {
    let last_name = |path: &str| path.rsplit('/').next().unwrap_or(path).to_owned();
    let id = id.or_else(|| target.as_deref().map(last_name));
    let id = id.ok_or_else(|| DockerfileError::invalid("a secret needs an id or a target"))?;
    let variable = fields.take("env")?;
    if variable.is_none() && target.is_none() {
        *target = Some(format!("/run/secrets/{}", last_name(&id)));
    }
    Ok(MountKind::Secret { id, variable })
}

/// Each command has its own copy of a cache, which is safe for all three kinds of sharing.
fn check_sharing(sharing: Option<String>) -> Result<()> {
    match sharing.map(|text| text.to_lowercase()).as_deref() {
        None | Some("shared" | "private" | "locked") => Ok(()),
        Some(other) => Err(DockerfileError::invalid(format!(
            "sharing is shared, private or locked, not {other:?}"
        ))),
    }
}

/// Returns the mode, the user and the group.
fn read_access(fields: &mut Flags, default_mode: u32) -> Result<(u32, (u32, u32))> {
    let mut read_number = |name, radix, default| match fields.take(name)? {
        Some(text) => u32::from_str_radix(&text, radix)
            .map_err(|_| DockerfileError::invalid(format!("{name}={text} is no number"))),
        None => Ok(default),
    };
    let uid = check_id(read_number("uid", 10, 0)?, "user")?;
    let gid = check_id(read_number("gid", 10, 0)?, "group")?;
    Ok((read_number("mode", 8, default_mode)? & 0o777, (uid, gid)))
}

fn parse_size(text: &str) -> Result<u64> {
    let lower = text.to_lowercase();
    let (number, unit) = lower.split_at(lower.find(char::is_alphabetic).unwrap_or(lower.len()));
    let unit = unit.trim_end_matches(['i', 'b']);
    let power = ["", "k", "m", "g", "t"]
        .iter()
        .position(|known| *known == unit);
    match (number.trim().parse::<f64>(), power) {
        (Ok(number @ 0.0..), Some(power)) => Ok((number * 1024_f64.powi(power as i32)) as u64),
        _ => Err(DockerfileError::invalid(format!(
            "size={text} is no size, such as 64m"
        ))),
    }
}
