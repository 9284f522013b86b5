//! The way from a host to outside services: models, registries, webhooks and S3. Their clients
//! get their proxy and their root certificates from [`Outbound`].
//!
//! `policy` builds on `proxies` and `address_guard`. `retry_after` reads a header that these
//! clients share.

mod address_guard;
mod policy;
mod proxies;
mod retry_after;

pub use address_guard::AddressGuard;
pub use policy::{CertificateError, Outbound};
pub use retry_after::read_retry_after;
