//! The paths that this host gives to mounts and imports. Creations, imports and every start of an
//! instance ask here. `docs/threat-model.md` has the reasons.

use std::path::{Path, PathBuf};

use tidepool_proto::ErrorKind;
use tidepool_store_backup::CredentialSource;

use crate::config::{Config, NO_PATH};
use crate::error::{HostError, Result};

/// The files of the package's store node, and the ways to all memory and disks.
const ALWAYS_GUARDED: [&str; 5] = [
    "/etc/tidepool",
    "/var/lib/tidepool-store",
    "/dev",
    "/proc",
    "/sys",
];

/// A path that does not exist leads nowhere, so it stays as it is.
fn resolve(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.to_owned())
}

/// Fails unless the option `lend-path` is absent or covers the path.
pub fn check_lent(config: &Config, path: &Path) -> Result<()> {
    let resolved = resolve(path);
    let mut lent = (config.lend_path.iter()).filter(|own| *own != Path::new(NO_PATH));
    if config.lend_path.is_empty() || lent.any(|own| resolved.starts_with(resolve(own))) {
        return Ok(());
    }
    let text = format!(
        "host {} does not lend {path:?}; an operator adds that path to its option `lend-path`",
        config.choose_host_name()
    );
    Err(HostError::new(ErrorKind::Denied, text))
}

/// Fails if the path contains this host's state or one of its secrets, or lies within them.
pub fn check_free_of_secrets(config: &Config, path: &Path) -> Result<()> {
    let resolved = resolve(path);
    let overlaps = |own: PathBuf| own.starts_with(&resolved) || resolved.starts_with(own);
    if !list_guarded(config).into_iter().map(resolve).any(overlaps) {
        return Ok(());
    }
    let text = format!(
        "the role host does not allow {path:?}, which leads to the state or the secrets of another \
         host; use the certificate of a user or an operator"
    );
    Err(HostError::new(ErrorKind::Denied, text))
}

fn list_guarded(config: &Config) -> Vec<&Path> {
    let mut paths = Vec::from(ALWAYS_GUARDED.map(Path::new));
    paths.extend([&config.state_dir, &config.socket, &config.dump_dir].map(PathBuf::as_path));
    let optional = [
        &config.config,
        &config.store_identity,
        &config.store_secret,
        &config.domain_key,
        &config.e2b_tls_key,
        &config.webhooks.webhook_secret,
        &config.registries.docker_config,
    ];
    paths.extend(optional.into_iter().flatten().map(PathBuf::as_path));
    let keys = config.models.model_key.iter();
    paths.extend(keys.filter_map(|key| Some(Path::new(key.split_once("=file:")?.1))));
    if let Some(CredentialSource::File(file)) = &config.backups.backup_credentials {
        paths.push(file);
    }
    paths
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn parse(options: &str) -> Config {
        Config::parse_from(format!("host {options}").split_whitespace())
    }

    #[test]
    fn only_resolved_paths_below_a_lent_path_are_lent() {
        let dir = tempfile::tempdir().unwrap();
        let lent = dir.path().join("lent");
        std::fs::create_dir_all(lent.join("inner")).unwrap();
        std::os::unix::fs::symlink(dir.path(), lent.join("link")).unwrap();
        let config = parse(&format!("--lend-path {}", lent.display()));
        let is_lent = |name| check_lent(&config, &dir.path().join(name)).is_ok();
        assert!(is_lent("lent") && is_lent("lent/inner"));
        assert!(!is_lent("lent/link") && !is_lent("lent/..") && !is_lent("lent-2"));
        assert!(check_lent(&parse(""), &lent).is_ok());
        assert!(check_lent(&parse("--lend-path none"), &lent).is_err());
    }

    #[test]
    fn secrets_are_guarded_from_above_and_below() {
        let config = parse("--state-dir /srv/a/state --model-key openai=file:/srv/b/key");
        let is_free = |path| check_free_of_secrets(&config, Path::new(path)).is_ok();
        for path in ["/", "/srv/a", "/srv/a/state/store", "/srv/b", "/proc"] {
            assert!(!is_free(path), "{path}");
        }
        assert!(is_free("/srv/a/data") && is_free("/srv/c"));
    }
}
