//! Requests about certificates: their list, their revocation and their renewal.
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::certificates::{
    Certificates, IssuedCertificate, ListRevocations, RenewCertificate, RevokeCertificate, Serial,
};
use tidepool_proto::wire::{array, response};
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_state_machine::certificates::load_certificate;
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{DomainScope, keys};

use super::OperationResult;
use crate::context::NodeContext;
use crate::error::StoreError;
use crate::membership::caller::{Caller, Role, describe_issued};
use crate::membership::issued::load_certificates;
use crate::request_error::RequestError;

pub(super) async fn list_certificates(
    context: &Arc<NodeContext>,
    scope: DomainScope,
) -> OperationResult {
    let mut certificates = context.read_group(GroupId::META, load_certificates).await?;
    if let DomainScope::Only(domain) = scope {
        certificates.retain(|record| record.domain == domain.as_str());
    }
    Ok(response::Op::Certificates(Certificates { certificates }))
}

pub(super) async fn revoke_certificate(
    context: &Arc<NodeContext>,
    r: RevokeCertificate,
) -> OperationResult {
    let mut record = if r.pem.is_empty() {
        let serial = Serial(array(&r.serial, "a serial number has 20 bytes")?);
        let load = move |context: &NodeContext| Ok(load_certificate(&context.meta(), &serial)?);
        let record = context.read_group(GroupId::META, load).await?;
        let text = format!("no listed certificate has the serial number {serial}");
        record.ok_or_else(|| RequestError::new(ErrorKind::NotFound, text))?
    } else {
        read_verified(context, &r.pem)?
    };
    if [Role::Store.name(), Role::Join.name()].contains(&record.role.as_str()) {
        return Err(RequestError::invalid(
            "this certificate is of a store node; remove the node instead",
        ));
    }
    record.revoked = true;
    let revoke = Op::PutCertificate(record.clone());
    context.propose(GroupId::META, revoke).await?;
    tracing::info!(
        name = record.name,
        role = record.role,
        "revoked a certificate"
    );
    let certificates = vec![record];
    Ok(response::Op::Certificates(Certificates { certificates }))
}

pub(super) async fn renew_certificate(
    context: &Arc<NodeContext>,
    caller: &Caller,
    r: RenewCertificate,
) -> OperationResult {
    let old = read_verified(context, &r.pem)?;
    // A store node may relay the request. The result is useless without the holder's key.
    let is_own = old.serial == caller.serial.0[..] || caller.role == Role::Store;
    if !is_own || !old.renews {
        let text = "this certificate cannot be renewed; issue a new one";
        return Err(RequestError::new(ErrorKind::Denied, text));
    }
    let failed = |e: StoreError| RequestError::new(ErrorKind::Failed, e.to_string());
    let pem = context.pki.renew_client(&r.pem).map_err(failed)?;
    // The meta group refuses this for a revoked certificate.
    let note = Op::PutCertificate(describe_issued(&pem).map_err(failed)?);
    context.propose(GroupId::META, note).await?;
    Ok(response::Op::Record(pem.into()))
}

pub(super) fn list_revocations(context: &NodeContext, r: ListRevocations) -> OperationResult {
    let row = context.db.get_state(GroupId::META, &keys::revocations())?;
    let row = Bytes::from(row.unwrap_or_default());
    let known = r.known.saturating_mul(Serial::LEN as u64);
    let start = known.min(row.len() as u64) as usize;
    Ok(response::Op::Record(row.slice(start..)))
}

fn read_verified(context: &NodeContext, pem: &str) -> Result<IssuedCertificate, RequestError> {
    let record = context.pki.verify(pem).and_then(|()| describe_issued(pem));
    record.map_err(|e| {
        RequestError::invalid(format!("this is no valid certificate of this cluster: {e}"))
    })
}
