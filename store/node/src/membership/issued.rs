//! Keeps the list of issued certificates. See `docs/design/28-certificates.md`.
//!
//! `tidepool-store issue-client` calls [`issue`], which needs no running node and leaves a copy of
//! the certificate in the data directory. [`run`] moves such copies into the meta group.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::certificates::{IssuedCertificate, MAX_NAME};
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_state_machine::certificates::decode_certificate;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::op::{ForgetCertificate, Op};

use crate::context::NodeContext;
use crate::error::StoreError;
use crate::membership::caller::{Role, describe_issued};
use crate::membership::pki::Pki;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;
use crate::storage::files;

const UNLISTED_DIR: &str = "pki/unlisted";
const INTERVAL: Duration = Duration::from_secs(1);
const REVOCATION_INTERVAL: Duration = Duration::from_millis(500);
/// An expired certificate stays in the list for this long.
const KEEP_EXPIRED_MS: u64 = 30 * 24 * 3600 * 1000;

/// The properties of a new client certificate.
#[derive(Debug, Clone)]
pub struct CertificateOrder {
    pub role: Role,
    /// Names its holder in lists and warnings.
    pub name: String,
    pub lifetime: Duration,
    /// Its holder may renew it.
    pub renews: bool,
}

/// Signs a certificate, and leaves a copy for the list.
pub(crate) fn issue(
    data: &Path,
    pki: &Pki,
    order: CertificateOrder,
) -> Result<ClientIdentity, StoreError> {
    let name = &order.name;
    if name.is_empty() || name.len() > MAX_NAME || name.chars().any(char::is_control) {
        return Err(StoreError::Config(format!(
            "invalid name {name:.80?}; use 1 to {MAX_NAME} bytes without control characters"
        )));
    }
    let identity = if order.renews {
        pki.issue_renewable(&order.role, name, order.lifetime)?
    } else {
        pki.issue_named(order.role, name, order.lifetime)?
    };
    let facts = CertificateFacts::from_pem(&identity.cert);
    let serial = facts.map_err(|e| StoreError::Pki(e.to_string()))?.serial;
    let dir = data.join(UNLISTED_DIR);
    let copy = dir.join(format!("{serial}.pem"));
    let saved = files::create_private_dir(&dir)
        .and_then(|()| files::write_atomic(&copy, identity.cert.as_bytes(), 0o600));
    // An operator needs a certificate most when the disk is full.
    if let Err(e) = saved {
        tracing::warn!(error = %e, "cannot list the certificate; keep its file to revoke it");
    }
    Ok(identity)
}

/// Lists the certificates that were issued in `data`, until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>, data: PathBuf) {
    let dir = data.join(UNLISTED_DIR);
    loop {
        if let Err(e) = list_new_certificates(&context, &dir).await {
            tracing::debug!(error = %e, "cannot list new certificates yet");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Keeps the set of revoked certificates current, until the task is aborted.
pub(crate) async fn follow_revocations(context: Arc<NodeContext>) {
    loop {
        tokio::time::sleep(REVOCATION_INTERVAL).await;
        if let Err(e) = context.revocations.reload(&context.db) {
            tracing::error!(error = %e, "cannot read the revoked certificates");
        }
    }
}

async fn list_new_certificates(context: &Arc<NodeContext>, dir: &Path) -> Result<(), RequestError> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let copies: Vec<PathBuf> = paths
        .filter(|path| path.extension().is_some_and(|ending| ending == "pem"))
        .collect();
    for path in &copies {
        let pem = std::fs::read_to_string(path).map_err(|e| StoreError::io(path, e));
        let describe = |pem: String| {
            context
                .pki
                .verify(&pem)
                .and_then(|()| describe_issued(&pem))
        };
        match pem.and_then(describe) {
            Ok(record) => list_certificate(context, record).await?,
            Err(e) => tracing::warn!(error = %e, "a certificate is not valid, and is not listed"),
        }
        let _ = std::fs::remove_file(path);
    }
    // The list grows only here, so this is the place to shorten it.
    if !copies.is_empty() {
        forget_old_certificates(context).await?;
    }
    Ok(())
}

async fn list_certificate(
    context: &NodeContext,
    record: IssuedCertificate,
) -> Result<(), RequestError> {
    let put = context.propose(GroupId::META, Op::PutCertificate(record));
    match put.await {
        // It was revoked by its file meanwhile, which has listed it.
        Err(e) if e.kind() == ErrorKind::Denied => Ok(()),
        listed => listed.map(drop),
    }
}

async fn forget_old_certificates(context: &Arc<NodeContext>) -> Result<(), RequestError> {
    for record in context.run_blocking(load_certificates).await? {
        if !record.revoked && record.expires_ms.saturating_add(KEEP_EXPIRED_MS) < now_ms() {
            let serial = record.serial;
            let forget = Op::ForgetCertificate(ForgetCertificate { serial });
            context.propose(GroupId::META, forget).await?;
        }
    }
    Ok(())
}

/// Reads the records of all issued certificates.
pub(crate) fn load_certificates(
    context: &NodeContext,
) -> Result<Vec<IssuedCertificate>, RequestError> {
    let prefix = keys::table(Table::Certificate);
    let (mut records, mut damaged) = (Vec::new(), 0);
    context
        .db
        .scan_state(GroupId::META, &prefix, &prefix, |_, value| {
            let record = value
                .map_err(RequestError::from)
                .and_then(|row| Ok(decode_certificate(&row)?));
            records.extend(context.skip_damaged(record, &mut damaged));
            true
        })?;
    Ok(records)
}
