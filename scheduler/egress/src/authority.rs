//! The authority that a sandbox and its forks trust, and the certificates that it signs.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tidepool_basics::tls::crypto_provider;

const DAY: Duration = Duration::from_secs(86_400);
const MAX_CACHED: usize = 128;

/// A certificate and its key, in PEM. It never expires: restored processes keep their roots.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    pub certificate: String,
    key: String,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Authority")
    }
}

impl Authority {
    pub fn generate() -> Result<Self, rcgen::Error> {
        let (key, mut params) = (generate_key()?, CertificateParams::default());
        let id = blake3::hash(key.public_key_raw()).to_hex();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("Tidepool egress {}", &id[..8]));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        // Python from 3.13 on requires this, and the key identifier in each leaf.
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        Ok(Self {
            certificate: params.self_signed(&key)?.pem(),
            key: key.serialize_pem(),
        })
    }

    fn sign(&self, host: &str) -> Result<ServerConfig, Box<dyn std::error::Error + Send + Sync>> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
        let (key, mut params) = (generate_key()?, CertificateParams::new([host.to_owned()])?);
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{host:.64}"));
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = rcgen::date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed()?;
        (params.not_before, params.not_after) = (now - DAY, now + DAY * 30);
        let chain = vec![params.signed_by(&key, &issuer)?.der().clone()];
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
        config.alpn_protocols = vec![b"http/1.1".into(), b"http/1.0".into()];
        config.send_tls13_tickets = 0;
        Ok(config)
    }
}

/// Some clients of TLS 1.2 offer only P-256, and the default of rcgen is P-384.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

pub(crate) struct Certificates {
    authority: Authority,
    cached: Mutex<HashMap<String, (Instant, Arc<ServerConfig>)>>,
}

impl Certificates {
    pub(crate) fn new(authority: Authority) -> Self {
        Self {
            authority,
            cached: Mutex::default(),
        }
    }

    pub(crate) fn obtain_config(&self, host: String) -> io::Result<Arc<ServerConfig>> {
        let mut cached = self.cached.lock();
        if let Some((_, config)) = cached.get(&host).filter(|(made, _)| made.elapsed() < DAY) {
            return Ok(config.clone());
        }
        if cached.len() >= MAX_CACHED {
            cached.clear();
        }
        let config = Arc::new(self.authority.sign(&host).map_err(io::Error::other)?);
        cached.insert(host, (Instant::now(), config.clone()));
        Ok(config)
    }
}

/// Reads the machine's root certificates and those in `files`, without any keys. It blocks.
pub fn read_roots_as_pem(files: &[PathBuf]) -> String {
    let private = files
        .iter()
        .flat_map(CertificateDer::pem_file_iter)
        .flatten()
        .flatten();
    let roots = rustls_native_certs::load_native_certs()
        .certs
        .into_iter()
        .chain(private);
    let encode = |root: CertificateDer<'_>| {
        let lines = Vec::from_iter(root.chunks(48).map(|line| STANDARD.encode(line))).join("\n");
        format!("-----BEGIN CERTIFICATE-----\n{lines}\n-----END CERTIFICATE-----\n")
    };
    roots.map(encode).collect()
}

#[cfg(test)]
mod tests {
    use rustls::SignatureScheme::ECDSA_NISTP256_SHA256;

    use super::*;

    #[test]
    fn keys_serve_a_client_that_offers_only_p_256() {
        let key = PrivateKeyDer::Pkcs8(generate_key().unwrap().serialize_der().into());
        let key = crypto_provider()
            .key_provider
            .load_private_key(key)
            .unwrap();
        assert!(key.choose_scheme(&[ECDSA_NISTP256_SHA256]).is_some());
    }
}
