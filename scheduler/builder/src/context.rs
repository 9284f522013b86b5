//! Packs the directory that a build copies from, without the paths of its `.dockerignore`.

use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobMatcher};

/// Compiles a pattern for paths. `*` stays within a name, and braces are ordinary characters.
pub(crate) fn compile_pattern(pattern: &str) -> Result<GlobMatcher, globset::Error> {
    let pattern = pattern.replace('{', "[{]").replace('}', "[}]");
    let glob = GlobBuilder::new(&pattern).literal_separator(true).build()?;
    Ok(glob.compile_matcher())
}

struct IgnoreRule {
    matcher: GlobMatcher,
    is_exception: bool,
}

fn parse_rules(text: &str) -> io::Result<Vec<IgnoreRule>> {
    let mut rules = Vec::new();
    let lines = text.trim_start_matches('\u{feff}').lines();
    for line in lines.filter(|line| !line.starts_with('#')).map(str::trim) {
        let pattern = line.strip_prefix('!').unwrap_or(line).trim();
        let names: Vec<&str> = pattern
            .split('/')
            .filter(|name| !matches!(*name, "" | "."))
            .collect();
        if names.is_empty() {
            continue;
        }
        // For Docker, `**.log` matches in every directory.
        let widen = |name: &&str| match name.strip_prefix("**") {
            Some(rest) if !rest.is_empty() => format!("**/*{rest}"),
            _ => (*name).to_owned(),
        };
        let matcher = compile_pattern(&names.iter().map(widen).collect::<Vec<_>>().join("/"));
        rules.push(IgnoreRule {
            matcher: matcher.map_err(|e| io::Error::other(format!(".dockerignore: {e}")))?,
            is_exception: line.starts_with('!'),
        });
    }
    Ok(rules)
}

/// The last rule that matches the path or one of its directories decides.
fn is_ignored(rules: &[IgnoreRule], path: &Path) -> bool {
    let matches = |rule: &&IgnoreRule| {
        let mut paths = path.ancestors().filter(|p| !p.as_os_str().is_empty());
        paths.any(|path| rule.matcher.is_match(path))
    };
    rules.iter().rfind(matches).is_some_and(|r| !r.is_exception)
}

/// Writes a tar of the files, directories and links below `root` that `ignore` leaves.
/// `ignore` is the text of a `.dockerignore`.
pub fn pack_context(root: &Path, ignore: &str, out: impl Write) -> io::Result<()> {
    let rules = parse_rules(ignore)?;
    let has_exceptions = rules.iter().any(|rule| rule.is_exception);
    let mut archive = tar::Builder::new(out);
    let mut dirs = vec![PathBuf::new()];
    while let Some(dir) = dirs.pop() {
        let entries = match std::fs::read_dir(root.join(&dir)) {
            Err(_) if is_ignored(&rules, &dir) => continue,
            entries => entries.map_err(|e| name_path(&root.join(&dir), &e))?,
        };
        for entry in entries {
            let entry = entry?;
            let name = dir.join(entry.file_name());
            let is_wanted = !is_ignored(&rules, &name);
            if is_wanted {
                let packed = pack_entry(&mut archive, &entry.path(), &name);
                packed.map_err(|e| name_path(&entry.path(), &e))?;
            }
            if entry.file_type()?.is_dir() && (is_wanted || has_exceptions) {
                dirs.push(name);
            }
        }
    }
    archive.into_inner()?.flush()
}

fn pack_entry(archive: &mut tar::Builder<impl Write>, path: &Path, name: &Path) -> io::Result<()> {
    let found = std::fs::symlink_metadata(path)?;
    let mut header = tar::Header::new_gnu();
    header.set_metadata(&found);
    header.set_mode(found.mode() & 0o7777);
    header.set_uid(0);
    header.set_gid(0);
    if found.is_symlink() {
        return archive.append_link(&mut header, name, std::fs::read_link(path)?);
    }
    if found.is_dir() {
        return archive.append_data(&mut header, name, io::empty());
    }
    if found.is_file() {
        let mut content = io::Read::take(std::fs::File::open(path)?, found.len());
        archive.append_data(&mut header, name, &mut content)?;
        if content.limit() > 0 {
            return Err(io::Error::other("it shrank while it was read"));
        }
    }
    Ok(())
}

fn name_path(path: &Path, e: &io::Error) -> io::Error {
    io::Error::new(e.kind(), format!("{}: {e}", path.display()))
}
