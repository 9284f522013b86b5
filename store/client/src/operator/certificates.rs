//! The issued certificates: their list and their revocation.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::certificates::*;
use tidepool_proto::certificates::{self as wire, IssuedCertificate, Serial};

use super::{Result, invalid};
use crate::client::Client;
use crate::error::ClientError;

const MIN_DIGITS: usize = 8;

/// Lists the issued certificates, the first to expire first.
pub async fn list_certificates(store: &Client) -> Result<Vec<CertificateInfo>> {
    let records = store.certificates().await?.into_iter();
    let mut list = records.map(describe).collect::<Result<Vec<_>>>()?;
    list.sort_by_key(|certificate| (certificate.expires_ms, certificate.serial));
    Ok(list)
}

pub async fn revoke_certificate(
    store: &Client,
    request: &RevokeCertificate,
) -> Result<CertificateInfo> {
    let mut which = wire::RevokeCertificate::default();
    match (&request.serial, &request.pem) {
        (Some(start), None) => {
            which.serial = Bytes::copy_from_slice(&find_serial(store, start).await?.0);
        }
        (None, Some(pem)) if !pem.is_empty() => which.pem.clone_from(pem),
        _ => return Err(invalid("name a certificate by `serial` or by `pem`")),
    }
    describe(store.revoke_certificate(which).await?)
}

async fn find_serial(store: &Client, start: &str) -> Result<Serial> {
    let is_hex = start.bytes().all(|digit| digit.is_ascii_hexdigit());
    if !is_hex || !(MIN_DIGITS..=2 * Serial::LEN).contains(&start.len()) {
        return Err(invalid(format!(
            "{start:.80?} is no serial number; give {MIN_DIGITS} to 40 hex digits"
        )));
    }
    let start = start.to_ascii_lowercase();
    let listed = list_certificates(store).await?.into_iter();
    let serials = listed.map(|certificate| certificate.serial);
    let mut found = serials.filter(|serial| serial.to_string().starts_with(&start));
    match (found.next(), found.next()) {
        (Some(serial), None) => Ok(serial),
        (Some(_), Some(_)) => Err(invalid(format!(
            "several serial numbers start with {start}; give more digits"
        ))),
        _ => Err(ClientError::new(
            ErrorKind::NotFound,
            format!("no listed certificate has the serial number {start}; revoke it by its file"),
        )),
    }
}

fn describe(record: IssuedCertificate) -> Result<CertificateInfo> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.map_or(0, |now| now.as_millis() as u64);
    let state = if record.revoked {
        CertificateState::Revoked
    } else if record.expires_ms <= now_ms {
        CertificateState::Expired
    } else if record.validity().needs_warning(now_ms) {
        CertificateState::Expiring
    } else {
        CertificateState::Valid
    };
    let serial = record.serial.as_ref().try_into();
    Ok(CertificateInfo {
        serial: Serial(serial.map_err(|_| ClientError::unexpected_reply())?),
        name: record.name,
        role: record.role,
        domain: record.domain,
        issued_ms: record.issued_ms,
        expires_ms: record.expires_ms,
        renews: record.renews,
        state,
    })
}
