//! The names of images in registries. `oci-spec` knows their grammar and the default registry.

use oci_spec::distribution::Reference;
use tidepool_proto::ErrorKind;

use crate::error::{RegistryError, Result};

/// A parsed `[REGISTRY/]REPOSITORY[:TAG][@DIGEST]`.
#[derive(Debug, Clone)]
pub struct ImageReference(pub(crate) Reference);

impl ImageReference {
    pub fn parse(text: &str) -> Result<Self> {
        let invalid = |why: String| {
            let text = format!(
                "invalid image name {text:.300?}: {why}; use [REGISTRY/]NAME[:TAG][@DIGEST], with \
                 a NAME in lower case"
            );
            RegistryError::new(ErrorKind::Invalid, text)
        };
        if !text.is_ascii() {
            return Err(invalid("it is not ASCII".into()));
        }
        let parsed = text.parse::<Reference>();
        parsed.map(Self).map_err(|e| invalid(e.to_string()))
    }

    pub fn registry(&self) -> &str {
        self.0.registry()
    }

    pub fn digest(&self) -> Option<&str> {
        self.0.digest()
    }

    /// Returns the shortest name that means this image, with its digest or else its tag.
    pub fn shorten(&self) -> String {
        let (default, repository) = (parse_default(), self.0.repository());
        let start = if self.registry() == default.registry() {
            let official = default.repository().trim_end_matches('x');
            let own_name = repository.strip_prefix(official);
            let own_name = own_name.filter(|name| !name.contains('/'));
            own_name.unwrap_or(repository).to_owned()
        } else {
            format!("{}/{repository}", self.registry())
        };
        match self.digest() {
            Some(digest) => format!("{start}@{digest}"),
            None => format!("{start}:{}", self.0.tag().unwrap_or("latest")),
        }
    }
}

/// Returns the reference of the official image `x` in the default registry.
pub(crate) fn parse_default() -> Reference {
    "x".parse().expect("a single letter is a valid name")
}
