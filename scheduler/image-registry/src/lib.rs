//! Fetches manifests and blobs from image registries. The host's pulls use it, and the command
//! line finds Docker's credentials with it. It reads no manifest.
//!
//! The modules from top to bottom:
//!
//! - `download` fetches a blob into a file, and resumes it;
//! - `repository` tries the mirrors and the registry of one image, and repeats failed requests;
//! - `endpoint` connects to one of them;
//! - `manifest` fetches and verifies a manifest;
//! - `connection` sends one request, and `login` answers a challenge;
//! - `response` reads bodies and refusals;
//! - `settings`, `credentials`, `reference` and `error` are their vocabulary.

mod connection;
mod credentials;
mod download;
mod endpoint;
mod error;
mod login;
mod manifest;
mod reference;
mod repository;
mod response;
mod settings;

pub use credentials::{find_credentials, locate_own_logins};
pub use download::download_blob;
pub use error::RegistryError;
pub use reference::ImageReference;
pub use repository::Repository;
pub use settings::{Mirror, RegistrySettings};
