//! Ignore rules: paths whose changes alone are not worth a checkpoint. The host's `turn/files.rs`
//! applies them.
//!
//! Rules are lines of gitignore syntax. By default, and in case of doubt, a path is not ignored. An
//! ignored path is still captured by every checkpoint that is made for another reason.

use std::path::{Path, PathBuf};

use ::ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::groups::volumes::VOLUMES_DIR;

/// The most lines of one set of rules.
pub const MAX_LINES: usize = 256;
/// The longest line, in bytes.
pub const MAX_LINE: usize = 512;

/// A parsed set of ignore rules.
#[derive(Debug, Clone, Default)]
pub struct IgnoreRules {
    rules: Option<Gitignore>,
    /// Nothing in these directories is ignored. They are relative to the root.
    exempt: Vec<PathBuf>,
    /// Paths begin with the directory of a service.
    is_of_group: bool,
}

impl IgnoreRules {
    /// Parses lines of gitignore syntax. A later line overrides an earlier one.
    ///
    /// # Errors
    /// Returns a sentence about the first line that is invalid.
    pub fn new<S: AsRef<str>>(lines: impl IntoIterator<Item = S>) -> Result<Self, String> {
        let mut builder = GitignoreBuilder::new("");
        for (count, line) in lines.into_iter().enumerate() {
            let line = line.as_ref();
            if count >= MAX_LINES {
                return Err(format!("more than {MAX_LINES} ignore rules"));
            }
            if line.len() > MAX_LINE || line.contains(['\n', '\0']) {
                return Err(format!(
                    "an ignore rule is one line of at most {MAX_LINE} bytes"
                ));
            }
            builder
                .add_line(None, line)
                .map_err(|e| format!("the ignore rule {line:?} cannot be understood: {e}"))?;
        }
        let rules = builder
            .build()
            .map_err(|e| format!("the ignore rules cannot be understood: {e}"))?;
        Ok(Self {
            rules: (rules.num_ignores() > 0).then_some(rules),
            exempt: Vec::new(),
            is_of_group: false,
        })
    }

    /// Lets no rule apply at or below this absolute path.
    pub fn exempt_dir(&mut self, path: &str) {
        self.exempt.push(path.trim_start_matches('/').into());
    }

    /// Makes the rules apply to the root of each service of a group, and to none of its volumes.
    pub fn apply_to_services(&mut self) {
        self.is_of_group = true;
    }

    pub fn is_empty(&self) -> bool {
        self.rules.is_none()
    }

    /// Tells whether a path, relative to the sandbox's root, or a directory above it is ignored.
    pub fn ignores(&self, path: &[u8], is_dir: bool) -> bool {
        // A path that is not UTF-8 matches no rule.
        let (Some(rules), Ok(path)) = (&self.rules, std::str::from_utf8(path)) else {
            return false;
        };
        let path = Path::new(match path.split_once('/') {
            _ if !self.is_of_group => path,
            Some((top, rest)) if top != VOLUMES_DIR => rest,
            _ => return false,
        });
        !path.has_root()
            && !path.as_os_str().is_empty()
            && !self.exempt.iter().any(|dir| path.starts_with(dir))
            && rules.matched_path_or_any_parents(path, is_dir).is_ignore()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_ignored_by_default() {
        let rules = IgnoreRules::new(Vec::<String>::new()).unwrap();
        assert!(rules.is_empty() && !rules.ignores(b"root/.cache/x", false));
        assert!(IgnoreRules::new(["# a comment", ""]).unwrap().is_empty());
    }

    #[test]
    fn rules_match_paths_as_gitignore_does() {
        let rules = IgnoreRules::new(["*.pyc", "/tmp/", "!keep.pyc", "root/*.log"]).unwrap();
        for (path, dir, ignored) in [
            ("a/b/c.pyc", false, true),
            ("a/keep.pyc", false, false),
            ("tmp", true, true),
            ("tmp/x/y", false, true),
            // Only from the root, and only a directory.
            ("srv/tmp/x", false, false),
            ("tmp", false, false),
            ("root/a.log", false, true),
            ("a.log", false, false),
            ("/tmp/x", false, false),
            ("", true, false),
        ] {
            assert_eq!(rules.ignores(path.as_bytes(), dir), ignored, "{path}");
        }
        assert!(!rules.ignores(b"tmp/\xff.pyc", false));
        let mut rules = rules;
        rules.apply_to_services();
        let paths = ["app/tmp/x", "tmp/x", ".volumes/tmp/x"];
        let ignored = paths.map(|path| rules.ignores(path.as_bytes(), false));
        assert_eq!(ignored, [true, false, false]);
    }

    #[test]
    fn malformed_or_oversized_rules_are_refused() {
        assert!(IgnoreRules::new(["a\nb"]).is_err());
        assert!(IgnoreRules::new(["x".repeat(MAX_LINE + 1)]).is_err());
        assert!(IgnoreRules::new(vec!["x"; MAX_LINES + 1]).is_err());
        assert!(IgnoreRules::new(["[z-a]"]).is_err());
    }
}
