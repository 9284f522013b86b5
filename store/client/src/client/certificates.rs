//! Certificates: this client's own, the issued ones, and the revoked ones.

use tidepool_proto::certificates::{
    IssuedCertificate, ListCertificates, ListRevocations, RenewCertificate, RevokeCertificate,
    Serial,
};
use tidepool_proto::wire::{request, response};

use super::Client;
use crate::error::ClientError;
use crate::identity::ClientIdentity;

impl Client {
    /// Makes this client and its clones show another certificate of the same cluster.
    pub fn replace_identity(&self, identity: &ClientIdentity) -> Result<(), ClientError> {
        self.router.replace_identity(identity)
    }

    /// Returns the certificate of the cluster's authority, as PEM.
    pub fn authority(&self) -> &str {
        &self.router.config.identity.ca
    }

    /// Lists the issued certificates. A host gets those of its domain.
    pub async fn certificates(&self) -> Result<Vec<IssuedCertificate>, ClientError> {
        self.call_for_certificates(request::Op::ListCertificates(ListCertificates {}))
            .await
    }

    /// Revokes a certificate and returns its record.
    pub async fn revoke_certificate(
        &self,
        which: RevokeCertificate,
    ) -> Result<IssuedCertificate, ClientError> {
        let revoked = self.call_for_certificates(request::Op::RevokeCertificate(which));
        let revoked = revoked.await?.pop();
        revoked.ok_or_else(ClientError::unexpected_reply)
    }

    /// Returns this client's identity with a new certificate for the same key.
    pub async fn renew_certificate(
        &self,
        identity: &ClientIdentity,
    ) -> Result<ClientIdentity, ClientError> {
        let pem = identity.cert.clone();
        let renewed = self.call_for_record(request::Op::RenewCertificate(RenewCertificate { pem }));
        let cert = String::from_utf8(renewed.await?.to_vec());
        Ok(ClientIdentity {
            cert: cert.map_err(|_| ClientError::unexpected_reply())?,
            ..identity.clone()
        })
    }

    /// Lists the revoked certificates after the first `known` ones. Needs no majority.
    pub async fn revocations(&self, known: usize) -> Result<Vec<Serial>, ClientError> {
        let known = known as u64;
        let op = request::Op::ListRevocations(ListRevocations { known });
        let bytes = self.call_for_record(op).await?;
        Ok(bytes.as_chunks().0.iter().copied().map(Serial).collect())
    }

    async fn call_for_certificates(
        &self,
        op: request::Op,
    ) -> Result<Vec<IssuedCertificate>, ClientError> {
        match self.router.call(op).await? {
            response::Op::Certificates(list) => Ok(list.certificates),
            _ => Err(ClientError::unexpected_reply()),
        }
    }
}
