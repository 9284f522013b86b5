//! Renews this host's certificates while the daemon runs. `store_connection.rs` starts the loop.
//!
//! `docs/design/28-certificates.md` has the reasons.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tidepool_proto::DomainId;
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_client::{Client, ClientIdentity, IdentityError};
use tidepool_store_node::{HostIssuer, Role, role_of_identity};

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::membership::certificate::{HostCertificate, LoadedCertificate};

/// The origin of a host's next certificate.
pub(super) enum Source {
    /// The embedded node, or the secret of the store. It also renews the certificate of `operator`.
    Authority {
        issuer: HostIssuer,
        operator: Client,
    },
    /// A separate store, or an operator who replaces the files.
    Files(CertificateFiles),
}

/// In the state directory: the renewed certificate of files that cannot be written.
const RENEWED_DIR: &str = "certificate";

pub(super) struct CertificateFiles {
    dir: PathBuf,
    /// The content of `dir`.
    saved: ClientIdentity,
    spare_dir: PathBuf,
}

impl CertificateFiles {
    /// Also returns their identity, or its renewal from the state directory.
    pub(super) fn open(dir: &Path, state_dir: &Path) -> Result<(Self, ClientIdentity)> {
        let saved = ClientIdentity::load(dir);
        let saved =
            saved.map_err(|e| HostError::failed(format!("the store's certificate: {e}")))?;
        let (dir, spare_dir) = (dir.to_owned(), state_dir.join(RENEWED_DIR));
        let end = |of: &ClientIdentity| {
            CertificateFacts::from_pem(&of.cert)
                .ok()
                .map(|f| f.validity.expires_ms)
        };
        let spare = ClientIdentity::load(&spare_dir).ok();
        let renewed = spare.filter(|spare| spare.key == saved.key && end(spare) > end(&saved));
        let identity = renewed.unwrap_or_else(|| saved.clone());
        Ok((
            Self {
                dir,
                saved,
                spare_dir,
            },
            identity,
        ))
    }

    fn save(&mut self, renewed: &ClientIdentity) -> Result<(), IdentityError> {
        if *renewed == self.saved || renewed.save_renewed(&self.dir).is_ok() {
            self.saved.clone_from(renewed);
            return Ok(());
        }
        match ClientIdentity::load(&self.spare_dir) {
            Ok(spare) if spare == *renewed => Ok(()),
            Ok(spare) if spare.key == renewed.key => renewed.save_renewed(&self.spare_dir),
            _ => renewed.save(&self.spare_dir),
        }
    }
}

pub(super) struct Renewal {
    pub(super) certificate: Arc<HostCertificate>,
    pub(super) client: Client,
    pub(super) domain: DomainId,
}

impl Renewal {
    /// Runs as long as the daemon lives.
    pub(super) async fn run(self, mut source: Source) {
        loop {
            tokio::time::sleep(self.certificate.get().validity.check_interval()).await;
            let checked = match &mut source {
                Source::Authority { issuer, operator } => self.renew_by_node(issuer, operator),
                Source::Files(files) => self.renew_in_directory(files).await,
            };
            let failure = checked.err().map(|e| e.to_string());
            if let Some(error) = &failure
                && failure != self.certificate.failure()
            {
                tracing::warn!(error, "cannot renew this host's certificate");
            }
            self.certificate.set_failure(failure);
        }
    }

    fn renew_by_node(&self, issuer: &HostIssuer, operator: &Client) -> Result<()> {
        if !self.certificate.get().validity.is_due(now_ms()) {
            return Ok(());
        }
        let issue = |role| issuer.issue(role).map_err(HostError::caused_by);
        operator.replace_identity(&issue(Role::Operator)?)?;
        self.use_identity(issue(Role::Host(self.domain.clone()))?)
    }

    async fn renew_in_directory(&self, files: &mut CertificateFiles) -> Result<()> {
        // Files that cannot be used must not keep the present certificate from its renewal.
        let adopted = self.adopt_changed_files(&files.dir, &mut files.saved);
        let present = self.certificate.get();
        if present.validity.renews && present.validity.is_due(now_ms()) {
            self.use_identity(self.client.renew_certificate(&present.identity).await?)?;
        }
        adopted?;
        let written = files.save(&self.certificate.get().identity);
        written.map_err(|e| HostError::caused_by(e).context("saving it for the next start"))
    }

    fn adopt_changed_files(&self, dir: &Path, saved: &mut ClientIdentity) -> Result<()> {
        let found = ClientIdentity::load(dir).map_err(HostError::caused_by)?;
        if found == *saved {
            return Ok(());
        }
        if found.ca != saved.ca {
            return Err(HostError::conflict(format!(
                "the files in {} are of another authority; restart the daemon to use them",
                dir.display()
            )));
        }
        check_certificate(&found, &self.domain)?;
        if LoadedCertificate::load(found.clone())?.validity.expires_ms <= now_ms() {
            return Err(HostError::invalid(format!(
                "the certificate in {} has expired; the host keeps its present one",
                dir.display()
            )));
        }
        self.use_identity(found.clone())?;
        *saved = found;
        tracing::info!(dir = %dir.display(), "took a new certificate from its files");
        Ok(())
    }

    fn use_identity(&self, identity: ClientIdentity) -> Result<()> {
        let loaded = LoadedCertificate::load(identity)?;
        self.client.replace_identity(&loaded.identity)?;
        self.certificate.replace(loaded);
        tracing::info!("renewed this host's certificate");
        Ok(())
    }
}

/// Checks that a certificate is for a host of the domain. With another one, the store would show
/// other sandboxes, or none.
pub(super) fn check_certificate(identity: &ClientIdentity, domain: &DomainId) -> Result<()> {
    match role_of_identity(identity) {
        Ok(Role::Host(of)) if of == *domain => Ok(()),
        Ok(Role::Host(of)) => Err(HostError::invalid(format!(
            "the store's certificate is for a host of domain {of}, not {domain}; start with \
             --domain {of}, or issue another one"
        ))),
        Ok(role) => Err(HostError::invalid(format!(
            "the store's certificate has the role {}; a daemon needs one with the role host",
            role.name()
        ))),
        Err(e) => Err(HostError::invalid(format!("the store's certificate: {e}"))),
    }
}
