//! Everything that the reader knows about its caller's machine.

use std::collections::BTreeMap;

use crate::error::{ComposeError, Result, invalid};

/// The most files of a project, with those that do not exist.
pub const MAX_FILES: usize = 256;
/// The most bytes of all files and variables together.
pub const MAX_INPUT_BYTES: usize = 2 << 20;

pub(crate) type Variables = BTreeMap<String, String>;

/// All paths are absolute.
#[derive(Debug, Clone, Default)]
pub struct Input {
    /// The Compose files. Later files override earlier ones.
    pub files: Vec<String>,
    /// Relative paths begin here. Default: the directory of the first file.
    pub directory: Option<String>,
    /// Files with variables. Default: `.env` in the directory, if that file exists.
    pub env_files: Option<Vec<String>>,
    /// Default: those of the variable `COMPOSE_PROFILES`.
    pub profiles: Vec<String>,
    /// The caller's environment. It wins over `env_files`.
    pub variables: BTreeMap<String, String>,
    /// The text at each known path, or nothing if no file is there.
    pub contents: BTreeMap<String, Option<String>>,
}

impl Input {
    pub(crate) fn check_limits(&self) -> Result<()> {
        if self.files.is_empty() {
            return invalid("name at least one Compose file");
        }
        let env_files = self.env_files.iter().flatten();
        let mut paths = self.files.iter().chain(&self.directory).chain(env_files);
        if let Some(path) = paths.find(|path| !path.starts_with('/')) {
            return invalid(format!("the path {path:.300} is not absolute"));
        }
        if self.contents.len().max(self.profiles.len()) > MAX_FILES {
            return invalid(format!(
                "a project has at most {MAX_FILES} files and as many profiles"
            ));
        }
        let texts = self.contents.values().flatten();
        let texts = texts.chain(self.variables.values());
        if texts.map(String::len).sum::<usize>() > MAX_INPUT_BYTES {
            return invalid(format!(
                "the files and variables of a project have at most {} MiB",
                MAX_INPUT_BYTES >> 20
            ));
        }
        Ok(())
    }

    pub(crate) fn find_file(&self, path: &str) -> Result<Option<&str>> {
        match self.contents.get(path) {
            Some(text) => Ok(text.as_deref().map(|t| t.trim_start_matches('\u{feff}'))),
            None => Err(ComposeError::NeedsFile(path.into())),
        }
    }

    pub(crate) fn read_file(&self, path: &str) -> Result<&str> {
        match self.find_file(path)? {
            Some(text) => Ok(text),
            None => invalid(format!("there is no file {path:.300}")),
        }
    }
}
