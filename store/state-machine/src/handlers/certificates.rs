//! Issued certificates in the meta group, and the list of revoked ones.
//!
//! A revocation is never undone, and an expiry never moves back.

use prost::Message as _;
use tidepool_proto::ErrorKind;
use tidepool_proto::certificates::{IssuedCertificate, MAX_NAME, MAX_REVOKED, Serial};
use tidepool_proto::wire::array;

use super::{HandlerResult, accept, accept_unchanged, check_len, refuse};
use crate::command::op;
use crate::keys;
use crate::kv::{KvRead, ReadError, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// Decodes the record of a certificate.
pub fn decode_certificate(row: &[u8]) -> Result<IssuedCertificate, ReadError> {
    IssuedCertificate::decode(row)
        .map_err(|e| ReadError(format!("the record of a certificate is damaged: {e}")))
}

/// Loads the record of a certificate.
pub fn load_certificate(
    state: &dyn KvRead,
    serial: &Serial,
) -> Result<Option<IssuedCertificate>, ReadError> {
    let row = state.get(&keys::certificate(serial))?;
    row.map(|row| decode_certificate(&row)).transpose()
}

fn parse_serial(bytes: &[u8]) -> Result<Serial, Refusal> {
    Ok(Serial(array(bytes, "a serial number must have 20 bytes")?))
}

/// Records the issue, renewal or revocation of a certificate.
pub(crate) fn put_certificate(state: &dyn KvRead, c: &IssuedCertificate) -> HandlerResult {
    let serial = parse_serial(&c.serial)?;
    for text in [&c.name, &c.role, &c.domain] {
        check_len(text.len(), MAX_NAME, "a name in a certificate")?;
    }
    let old = load_certificate(state, &serial)?;
    let was_revoked = old.as_ref().is_some_and(|old| old.revoked);
    if was_revoked && !c.revoked {
        return refuse(
            ErrorKind::Denied,
            format!("certificate {} was revoked", serial.short()),
        );
    }
    let later = old.as_ref().filter(|old| old.expires_ms > c.expires_ms);
    let new = IssuedCertificate {
        revoked: c.revoked,
        ..later.unwrap_or(c).clone()
    };
    if old.as_ref() == Some(&new) {
        return accept_unchanged(Reply::Done);
    }
    let mut writes = vec![Write::Put {
        key: keys::certificate(&serial),
        value: new.encode_to_vec(),
    }];
    if c.revoked && !was_revoked {
        let key = keys::revocations();
        let mut value = state.get(&key)?.unwrap_or_default();
        if value.len() >= MAX_REVOKED * Serial::LEN {
            return refuse(
                ErrorKind::Conflict,
                format!("the cluster has reached its limit of {MAX_REVOKED} revoked certificates"),
            );
        }
        value.extend(serial.0);
        writes.push(Write::Put { key, value });
    }
    accept(Reply::Done, writes)
}

pub(crate) fn forget_certificate(
    state: &dyn KvRead,
    c: &op::ForgetCertificate,
    now_ms: u64,
) -> HandlerResult {
    let serial = parse_serial(&c.serial)?;
    match load_certificate(state, &serial)? {
        Some(old) if !old.revoked && old.expires_ms <= now_ms => {
            let key = keys::certificate(&serial);
            accept(Reply::Done, vec![Write::Delete { key }])
        }
        _ => accept_unchanged(Reply::Done),
    }
}
