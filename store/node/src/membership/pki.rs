//! Certificates: the cluster's authority, and everything it signs.
//!
//! Nodes, clients and holders of join tokens all have a certificate of this authority. `Node` and
//! `join` create certificates, and `caller.rs` reads them. `docs/design/22-joining.md` explains why
//! every node has the authority's key.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quinn::crypto::rustls::QuicServerConfig;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SanType, SubjectPublicKeyInfo,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use tidepool_proto::NodeId;
use tidepool_proto::certificates::CLOCK_SKEW;
use tidepool_proto::wire::{ALPN, HOST_SERVER_NAME, PEER_ALPN, SERVER_NAME};
use tidepool_store_client::certificate::{CertificateFacts, RENEWS_URI};
use tidepool_store_client::{ClientIdentity, transport};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::error::StoreError;
use crate::membership::caller::{Caller, DOMAIN_SCHEME, Role, decode_pem, pki_error};
use crate::storage::files;

const DIR: &str = "pki";
const CA_CERT: &str = "ca.pem";
const CA_KEY: &str = "ca.key";
/// The certificates of the authorities before refoundings. Nothing trusts them.
const FORMER_CA_CERTS: &str = "former-ca.pem";
const NODE_CERT: &str = "node.pem";
const NODE_KEY: &str = "node.key";

const DAY: Duration = Duration::from_secs(24 * 3600);
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(30 * 365 * 24 * 3600);
/// The default lifetime of a node's certificate.
pub(crate) const NODE_LIFETIME: Duration = Duration::from_secs(3 * 365 * 24 * 3600);
/// The default lifetime of the certificates of a host that embeds a node.
pub(crate) const CLIENT_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

/// The certificates and keys in a data directory, as PEM.
#[derive(Clone)]
pub(crate) struct Pki {
    ca_cert: String,
    ca_key: String,
    node_cert: String,
    node_key: String,
}

impl Pki {
    /// Makes the certificates of a node that has an authority, and no id yet.
    pub(super) fn of_authority(ca_cert: String, ca_key: String) -> Result<Self, StoreError> {
        let key = KeyPair::generate().map_err(pki_error)?;
        Ok(Self {
            node_cert: sign(
                node_params(NodeId(0), NODE_LIFETIME)?,
                &key,
                &ca_cert,
                &ca_key,
            )?,
            node_key: key.serialize_pem(),
            ca_cert,
            ca_key,
        })
    }

    /// Lets the first start in `data` found a cluster with this authority.
    pub(super) fn save_authority(&self, data: &Path) -> Result<(), StoreError> {
        files::create_private_dir(data)?;
        let dir = open_dir(data)?;
        write_pem(&dir, CA_KEY, &self.ca_key)?;
        write_pem(&dir, CA_CERT, &self.ca_cert)
    }

    /// Like [`Pki::open`], but first creates an authority in a directory without certificates.
    pub(crate) fn open_or_create(data: &Path, node: NodeId) -> Result<Self, StoreError> {
        let dir = open_dir(data)?;
        // A node that has lost `ca.pem` gets no new authority, because no peer would trust it.
        if !dir.join(CA_CERT).exists() && !dir.join(NODE_CERT).exists() {
            let (key, cert) = create_authority()?;
            write_pem(&dir, CA_KEY, &key)?;
            write_pem(&dir, CA_CERT, &cert)?;
        }
        Self::open(data, node)
    }

    /// Reads the certificates of node `node`. Signs the node's own if it is missing or old.
    pub(crate) fn open(data: &Path, node: NodeId) -> Result<Self, StoreError> {
        let dir = data.join(DIR);
        let Some(ca_cert) = read_pem(&dir.join(CA_CERT))? else {
            let path = dir.join(CA_CERT);
            let text = format!("{} is missing; copy it from another node", path.display());
            return Err(StoreError::Damaged(text));
        };
        // Keys are written before certificates, so a certificate implies its key.
        let ca_key = require_pem(&dir.join(CA_KEY))?;
        let valid = match read_pem(&dir.join(NODE_CERT))? {
            Some(cert) if is_fresh(&cert)? => Some((require_pem(&dir.join(NODE_KEY))?, cert)),
            _ => None,
        };
        let (node_key, node_cert) = match valid {
            Some(pair) => pair,
            None => {
                // A renewal keeps the key, so a crash cannot leave files of different pairs.
                let key = match read_pem(&dir.join(NODE_KEY))? {
                    Some(pem) => KeyPair::from_pem(&pem).map_err(pki_error)?,
                    None => KeyPair::generate().map_err(pki_error)?,
                };
                let params = node_params(node, NODE_LIFETIME)?;
                let cert = sign(params, &key, &ca_cert, &ca_key)?;
                write_pem(&dir, NODE_KEY, &key.serialize_pem())?;
                write_pem(&dir, NODE_CERT, &cert)?;
                (key.serialize_pem(), cert)
            }
        };
        Ok(Self {
            ca_cert,
            ca_key,
            node_cert,
            node_key,
        })
    }

    /// Reads the certificates of a node that may be running, and changes none that exists.
    pub(crate) fn read(data: &Path, node: NodeId) -> Result<Self, StoreError> {
        let dir = data.join(DIR);
        let (Some(ca_cert), Some(node_cert)) = (
            read_pem(&dir.join(CA_CERT))?,
            read_pem(&dir.join(NODE_CERT))?,
        ) else {
            return Self::open(data, node);
        };
        Ok(Self {
            ca_cert,
            ca_key: require_pem(&dir.join(CA_KEY))?,
            node_cert,
            node_key: require_pem(&dir.join(NODE_KEY))?,
        })
    }

    /// Signs a new certificate for this node's key. [`Pki::save_node`] writes it.
    pub(crate) fn renew_node(&mut self, node: NodeId, valid: Duration) -> Result<(), StoreError> {
        let key = KeyPair::from_pem(&self.node_key).map_err(pki_error)?;
        self.node_cert = sign(node_params(node, valid)?, &key, &self.ca_cert, &self.ca_key)?;
        Ok(())
    }

    pub(crate) fn save_node(&self, data: &Path) -> Result<(), StoreError> {
        write_pem(&data.join(DIR), NODE_CERT, &self.node_cert)
    }

    /// Gives a node a new authority, which voids every certificate of the old one. Not atomic; a
    /// second call finishes an interrupted one.
    pub(crate) fn replace_authority(data: &Path, node: NodeId) -> Result<(), StoreError> {
        let dir = open_dir(data)?;
        let mut former = read_pem(&dir.join(FORMER_CA_CERTS))?.unwrap_or_default();
        former += &read_pem(&dir.join(CA_CERT))?.unwrap_or_default();
        write_pem(&dir, FORMER_CA_CERTS, &former)?;
        let (ca_key, ca_cert) = create_authority()?;
        let key = KeyPair::generate().map_err(pki_error)?;
        let cert = sign(node_params(node, NODE_LIFETIME)?, &key, &ca_cert, &ca_key)?;
        Self::install(data, (&ca_cert, &ca_key), &key.serialize_pem(), &cert)
    }

    /// Whether a node had this authority before a refounding.
    pub(crate) fn had_authority(data: &Path, ca_cert: &str) -> Result<bool, StoreError> {
        let former = read_pem(&data.join(DIR).join(FORMER_CA_CERTS))?;
        Ok(!ca_cert.is_empty() && former.is_some_and(|former| former.contains(ca_cert)))
    }

    /// Writes the certificates that a new node got. The node's own comes last and completes the
    /// directory.
    pub(crate) fn install(
        data: &Path,
        (ca_cert, ca_key): (&str, &str),
        key: &str,
        cert: &str,
    ) -> Result<(), StoreError> {
        let dir = open_dir(data)?;
        write_pem(&dir, CA_KEY, ca_key)?;
        write_pem(&dir, CA_CERT, ca_cert)?;
        write_pem(&dir, NODE_KEY, key)?;
        write_pem(&dir, NODE_CERT, cert)
    }

    /// Returns the key for joining. It is kept, so that a repeated join gives the same node.
    pub(crate) fn joining_key(data: &Path) -> Result<KeyPair, StoreError> {
        let dir = open_dir(data)?;
        if let Some(pem) = read_pem(&dir.join(NODE_KEY))? {
            return KeyPair::from_pem(&pem).map_err(pki_error);
        }
        let key = KeyPair::generate().map_err(pki_error)?;
        write_pem(&dir, NODE_KEY, &key.serialize_pem())?;
        Ok(key)
    }

    /// Signs a new client certificate.
    pub(crate) fn issue(&self, role: Role, valid: Duration) -> Result<ClientIdentity, StoreError> {
        self.issue_named(role, "client", valid)
    }

    /// Signs a new client certificate with a common name.
    pub(crate) fn issue_named(
        &self,
        role: Role,
        name: &str,
        valid: Duration,
    ) -> Result<ClientIdentity, StoreError> {
        self.sign_new_key(client_params(&role, name, valid)?)
    }

    /// Signs a new client certificate that its holder may renew.
    pub(crate) fn issue_renewable(
        &self,
        role: &Role,
        name: &str,
        valid: Duration,
    ) -> Result<ClientIdentity, StoreError> {
        self.sign_new_key(renewable_params(role, name, valid)?)
    }

    /// Signs a successor of a verified certificate: same key, holder, serial number and lifetime.
    pub(crate) fn renew_client(&self, pem: &str) -> Result<String, StoreError> {
        let der = decode_pem(pem)?;
        let holder = Caller::from_certificate(&der)?;
        let facts = CertificateFacts::from_der(&der).map_err(pki_error)?;
        let (_, old) = X509Certificate::from_der(&der).map_err(pki_error)?;
        let key = SubjectPublicKeyInfo::from_der(old.public_key().raw).map_err(pki_error)?;
        let mut params = renewable_params(&holder.role, &holder.name, facts.validity.lifetime())?;
        params.serial_number = Some(holder.serial.0.to_vec().into());
        sign(params, &key, &self.ca_cert, &self.ca_key)
    }

    /// Checks that this authority has signed a certificate, and that it has not expired.
    pub(crate) fn verify(&self, pem: &str) -> Result<(), StoreError> {
        let (verifier, der) = (self.build_verifier()?, decode_pem(pem)?);
        let verified = verifier.verify_client_cert(&der, &[], UnixTime::now());
        verified.map(drop).map_err(pki_error)
    }

    fn build_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, StoreError> {
        let mut roots = rustls::RootCertStore::empty();
        for cert in CertificateDer::pem_slice_iter(self.ca_cert.as_bytes()) {
            roots.add(cert.map_err(pki_error)?).map_err(pki_error)?;
        }
        let provider = tidepool_basics::tls::crypto_provider();
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        builder.build().map_err(pki_error)
    }

    fn sign_new_key(&self, params: CertificateParams) -> Result<ClientIdentity, StoreError> {
        let key = KeyPair::generate().map_err(pki_error)?;
        let cert = sign(params, &key, &self.ca_cert, &self.ca_key)?;
        Ok(ClientIdentity {
            ca: self.ca_cert.clone(),
            cert,
            key: key.serialize_pem(),
        })
    }

    /// Signs a certificate for node `node`. Uses only the key of the signing request.
    pub(crate) fn sign_node(
        &self,
        csr: &SigningRequest,
        node: NodeId,
    ) -> Result<String, StoreError> {
        let request = CertificateSigningRequestParams {
            params: node_params(node, NODE_LIFETIME)?,
            public_key: csr.0.public_key.clone(),
        };
        let ca_key = KeyPair::from_pem(&self.ca_key).map_err(pki_error)?;
        let issuer = Issuer::from_ca_cert_pem(&self.ca_cert, ca_key).map_err(pki_error)?;
        Ok(request.signed_by(&issuer).map_err(pki_error)?.pem())
    }

    /// Returns the authority's certificate and key.
    pub(crate) fn authority(&self) -> (&str, &str) {
        (&self.ca_cert, &self.ca_key)
    }

    /// Returns the identity with which this node connects to others.
    pub(crate) fn node_identity(&self) -> ClientIdentity {
        ClientIdentity {
            ca: self.ca_cert.clone(),
            cert: self.node_cert.clone(),
            key: self.node_key.clone(),
        }
    }

    /// Derives the key for stateless resets, with which a restarted node tells its peers that their
    /// old connections are gone.
    pub(crate) fn reset_key(&self) -> Arc<ring::hmac::Key> {
        let key = blake3::derive_key(
            "tidepool store connection reset v1",
            self.node_key.as_bytes(),
        );
        Arc::new(ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &key))
    }

    /// Configures the QUIC server. It accepts only certificates of this authority. `loopback` tunes
    /// the transport for a server that listens on a loopback address.
    pub(crate) fn server_config(&self, loopback: bool) -> Result<quinn::ServerConfig, StoreError> {
        let certs = |pem: &str| -> Result<Vec<CertificateDer<'static>>, StoreError> {
            CertificateDer::pem_slice_iter(pem.as_bytes())
                .collect::<Result<_, _>>()
                .map_err(pki_error)
        };
        let provider = tidepool_basics::tls::crypto_provider();
        let verifier = self.build_verifier()?;
        let key = PrivateKeyDer::from_pem_slice(self.node_key.as_bytes()).map_err(pki_error)?;
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(pki_error)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(certs(&self.node_cert)?, key)
            .map_err(pki_error)?;
        tls.alpn_protocols = vec![ALPN.to_vec(), PEER_ALPN.to_vec()];
        let quic = QuicServerConfig::try_from(tls).map_err(pki_error)?;
        let mut config = quinn::ServerConfig::with_crypto(Arc::new(quic));
        config.transport_config(transport::connection(loopback));
        config.max_incoming(256);
        Ok(config)
    }
}

/// A certificate signing request with a valid signature.
pub(crate) struct SigningRequest(CertificateSigningRequestParams);

impl SigningRequest {
    /// Decodes a request from DER and verifies it.
    pub(crate) fn read(der: &[u8]) -> Result<Self, StoreError> {
        let der = CertificateSigningRequestDer::from(der);
        Ok(Self(
            CertificateSigningRequestParams::from_der(&der).map_err(pki_error)?,
        ))
    }

    /// Hashes the public key.
    pub(crate) fn key_hash(&self) -> [u8; 32] {
        *blake3::hash(self.0.public_key.der_bytes()).as_bytes()
    }

    /// Creates a request for a key, as DER.
    pub(crate) fn create(key: &KeyPair) -> Result<Vec<u8>, StoreError> {
        let request = certificate_params("joining", Role::Store.name(), DAY)?
            .serialize_request(key)
            .map_err(pki_error)?;
        Ok(request.der().to_vec())
    }
}

/// Whether a node's certificate has more than a third of its lifetime left.
fn is_fresh(pem: &str) -> Result<bool, StoreError> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).map_err(pki_error)?;
    let (_, cert) = X509Certificate::from_der(&der).map_err(pki_error)?;
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_secs() as i64);
    let left = cert.validity().not_after.timestamp() - now;
    Ok(left > NODE_LIFETIME.as_secs() as i64 / 3)
}

fn certificate_params(
    name: &str,
    unit: &str,
    valid: Duration,
) -> Result<CertificateParams, StoreError> {
    let mut params = CertificateParams::new(Vec::<String>::new()).map_err(pki_error)?;
    let mut dn = DistinguishedName::new();
    dn.push(DnType::OrganizationName, "tidepool");
    dn.push(DnType::OrganizationalUnitName, unit);
    dn.push(DnType::CommonName, name);
    params.distinguished_name = dn;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_err(pki_error)?;
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + now.saturating_sub(CLOCK_SKEW);
    params.not_after = epoch + (now + valid);
    Ok(params)
}

fn dns_name(name: &str) -> Result<SanType, StoreError> {
    Ok(SanType::DnsName(name.try_into().map_err(pki_error)?))
}

fn client_params(
    role: &Role,
    name: &str,
    valid: Duration,
) -> Result<CertificateParams, StoreError> {
    let mut params = certificate_params(name, role.name(), valid)?;
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if let Role::Host(_) = role {
        // A host is also a TLS server, under a different server name than store nodes.
        params
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
        params.subject_alt_names.push(dns_name(HOST_SERVER_NAME)?);
    }
    if let Some(domain) = role.domain() {
        let uri = format!("{DOMAIN_SCHEME}{domain}");
        let uri = SanType::URI(uri.try_into().map_err(pki_error)?);
        params.subject_alt_names.push(uri);
    }
    Ok(params)
}

fn renewable_params(
    role: &Role,
    name: &str,
    valid: Duration,
) -> Result<CertificateParams, StoreError> {
    let mut params = client_params(role, name, valid)?;
    let mark = SanType::URI(RENEWS_URI.try_into().map_err(pki_error)?);
    params.subject_alt_names.push(mark);
    Ok(params)
}

fn node_params(node: NodeId, valid: Duration) -> Result<CertificateParams, StoreError> {
    let mut params = certificate_params(&format!("node-{node}"), Role::Store.name(), valid)?;
    params.subject_alt_names = vec![dns_name(SERVER_NAME)?];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    Ok(params)
}

pub(super) fn authority_params() -> Result<CertificateParams, StoreError> {
    let mut params = certificate_params("tidepool authority", "authority", AUTHORITY_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Returns the key and the certificate of a new authority, as PEM.
fn create_authority() -> Result<(String, String), StoreError> {
    let key = KeyPair::generate().map_err(pki_error)?;
    let cert = authority_params()?.self_signed(&key).map_err(pki_error)?;
    Ok((key.serialize_pem(), cert.pem()))
}

fn sign(
    params: CertificateParams,
    key: &impl PublicKeyData,
    ca_cert: &str,
    ca_key: &str,
) -> Result<String, StoreError> {
    let ca_key = KeyPair::from_pem(ca_key).map_err(pki_error)?;
    let issuer = Issuer::from_ca_cert_pem(ca_cert, ca_key).map_err(pki_error)?;
    Ok(params.signed_by(key, &issuer).map_err(pki_error)?.pem())
}

fn open_dir(data: &Path) -> Result<PathBuf, StoreError> {
    let dir = data.join(DIR);
    files::create_private_dir(&dir)?;
    Ok(dir)
}

fn read_pem(path: &Path) -> Result<Option<String>, StoreError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(StoreError::io(path, e)),
    }
}

fn require_pem(path: &Path) -> Result<String, StoreError> {
    fs::read_to_string(path).map_err(|e| StoreError::io(path, e))
}

fn write_pem(dir: &Path, name: &str, text: &str) -> Result<(), StoreError> {
    files::write_atomic(&dir.join(name), text.as_bytes(), 0o600)
}

#[cfg(test)]
mod tests {
    use tidepool_proto::DomainId;

    use super::*;
    use crate::membership::caller::role_of;

    #[test]
    fn node_that_lost_its_authority_makes_no_new_one() {
        let data = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(data.path(), NodeId(1)).unwrap();
        let dir = open_dir(data.path()).unwrap();
        std::fs::remove_file(dir.join(CA_CERT)).unwrap();
        let reopened = Pki::open_or_create(data.path(), NodeId(1));
        assert!(matches!(reopened, Err(StoreError::Damaged(_))));
        assert_eq!(require_pem(&dir.join(CA_KEY)).unwrap(), pki.ca_key);
    }

    #[test]
    fn certificate_names_its_holder_and_is_renewed_in_time() {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(dir.path(), NodeId(3)).unwrap();
        let der = |pem: &str| CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let me = Caller::from_certificate(&der(&pki.node_cert)).unwrap();
        assert_eq!((&me.role, me.node()), (&Role::Store, Some(NodeId(3))));
        for role in [
            Role::Operator,
            Role::Host("b".parse().unwrap()),
            Role::User(DomainId::default()),
        ] {
            let client = pki.issue(role.clone(), CLIENT_LIFETIME).unwrap();
            let caller = Caller::from_certificate(&der(&client.cert)).unwrap();
            assert_eq!((&caller.role, caller.node()), (&role, None));
        }
        // Reopening keeps the certificate. One that expires soon is renewed for the same key.
        let reopened = Pki::open(dir.path(), NodeId(3)).unwrap();
        assert_eq!(reopened.node_cert, pki.node_cert);
        let key = KeyPair::from_pem(&pki.node_key).unwrap();
        let old = certificate_params("node-3", "store", DAY).unwrap();
        let old = sign(old, &key, &pki.ca_cert, &pki.ca_key).unwrap();
        write_pem(&dir.path().join(DIR), NODE_CERT, &old).unwrap();
        let renewed = Pki::open(dir.path(), NodeId(3)).unwrap();
        assert_ne!(renewed.node_cert, old);
        assert_eq!(renewed.node_key, pki.node_key);
        assert!(is_fresh(&renewed.node_cert).unwrap());
    }

    #[test]
    fn host_certificate_without_domain_is_for_the_default_one() {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(dir.path(), NodeId(1)).unwrap();
        let params = certificate_params("client", "host", DAY).unwrap();
        let key = KeyPair::generate().unwrap();
        let cert = sign(params, &key, &pki.ca_cert, &pki.ca_key).unwrap();
        let der = CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
        assert_eq!(role_of(&der).unwrap(), Role::Host(DomainId::default()));
    }

    #[test]
    fn signed_certificate_takes_only_the_key_of_its_request() {
        let dir = tempfile::tempdir().unwrap();
        let pki = Pki::open_or_create(dir.path(), NodeId(1)).unwrap();
        let key = KeyPair::generate().unwrap();
        let der = SigningRequest::create(&key).unwrap();
        let request = SigningRequest::read(&der).unwrap();
        let cert = pki.sign_node(&request, NodeId(9)).unwrap();
        let der_cert = CertificateDer::from_pem_slice(cert.as_bytes()).unwrap();
        let caller = Caller::from_certificate(&der_cert).unwrap();
        assert_eq!(caller.node(), Some(NodeId(9)));
        let mut bad = der.clone();
        *bad.last_mut().unwrap() ^= 1;
        assert!(SigningRequest::read(&bad).is_err());
        assert!(SigningRequest::read(b"junk").is_err());
    }
}
