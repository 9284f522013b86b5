//! The builds of `tidepool-init` that a host has, by digest. Each container mounts one of them.
//!
//! Restored processes need the very build that they were dumped with. So every dump includes it,
//! and a restore installs it from there.

use crate::INIT_BINARY;
use crate::error::{Context, Result, SandboxError};
use crate::programs::install;
use std::fs;
use std::io::{self, ErrorKind, Seek};
use std::path::{Path, PathBuf};

/// The name of init in its own directory and among process images.
const FILE_NAME: &str = "tidepool-init";

/// The init programs of a host. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Inits {
    dir: PathBuf,
    own: String,
}

impl Inits {
    /// Installs this version's init below `state_dir`.
    pub(crate) fn open(state_dir: &Path) -> Result<Self> {
        let this = Self {
            dir: state_dir.join("init"),
            own: blake3::hash(INIT_BINARY).to_hex().to_string(),
        };
        install(&this.dir_of(&this.own).join(FILE_NAME), INIT_BINARY)?;
        Ok(this)
    }

    pub(crate) fn own_digest(&self) -> &str {
        &self.own
    }

    /// Returns the directory that holds one init, which may be absent.
    pub fn dir_of(&self, digest: &str) -> PathBuf {
        self.dir.join(digest)
    }

    /// Lists the digests of the inits that other versions have installed.
    pub fn list_others(&self) -> Result<Vec<String>> {
        let cannot_read = || format!("cannot read {}", self.dir.display());
        let mut digests = Vec::new();
        for entry in fs::read_dir(&self.dir).context(cannot_read)? {
            digests.extend(entry.context(cannot_read)?.file_name().into_string());
        }
        digests.retain(|digest| *digest != self.own && self.find(digest).is_ok());
        Ok(digests)
    }

    /// Returns the path of an installed init.
    pub fn find(&self, digest: &str) -> Result<PathBuf> {
        let path = Some(self.dir_of(digest).join(FILE_NAME)).filter(|path| path.is_file());
        path.ok_or_else(|| SandboxError::MissingInit(digest.to_owned()))
    }

    /// Makes sure that an init is installed, and takes it from `dir` if it is not.
    pub fn install_from(&self, dir: &Path, digest: &str) -> Result<()> {
        if self.find(digest).is_ok() {
            return Ok(());
        }
        let source = dir.join(FILE_NAME);
        let program = match fs::read(&source) {
            Err(e) if e.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.context(|| format!("cannot read {}", source.display()))?,
        };
        if blake3::hash(&program).to_hex().as_str() != digest {
            return Err(SandboxError::MissingInit(digest.to_owned()));
        }
        install(&self.dir_of(digest).join(FILE_NAME), &program)
    }
}

/// Adds a sandbox's init to its process images.
pub(crate) fn add_to_images(mut init: &fs::File, images: &Path) -> Result<()> {
    let mut copy = || {
        let mut file = fs::File::create(images.join(FILE_NAME))?;
        init.rewind()?;
        io::copy(&mut init, &mut file)?;
        file.set_permissions(init.metadata()?.permissions())
    };
    copy().context(|| "cannot copy init to the process images".into())
}

/// Adds an empty file with init's mode to process images. Returns its name.
pub(crate) fn add_empty_to_images(init: &fs::File, images: &Path) -> Result<&'static str> {
    let add = || {
        let file = fs::File::create(images.join(FILE_NAME))?;
        file.set_permissions(init.metadata()?.permissions())
    };
    add().context(|| "cannot add init to the process images".into())?;
    Ok(FILE_NAME)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn init_is_installed_from_images_only_if_it_has_the_digest() {
        let (state, images) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let inits = Inits::open(state.path()).unwrap();
        let digest = blake3::hash(b"older").to_hex().to_string();
        let install = || inits.install_from(images.path(), &digest);
        assert!(matches!(install(), Err(SandboxError::MissingInit(_))));
        fs::write(images.path().join(FILE_NAME), "another").unwrap();
        assert!(matches!(install(), Err(SandboxError::MissingInit(_))));
        fs::write(images.path().join(FILE_NAME), "older").unwrap();
        install().unwrap();
        assert_eq!(fs::read(inits.find(&digest).unwrap()).unwrap(), b"older");
        assert_eq!(inits.list_others().unwrap(), [digest]);
    }
}
