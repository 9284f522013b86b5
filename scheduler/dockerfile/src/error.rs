//! A fault in the text of a build.

use std::fmt::Display;

pub(crate) type Result<T> = std::result::Result<T, DockerfileError>;

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct DockerfileError {
    pub message: String,
    /// The line that the message names, if any.
    pub line: Option<u32>,
}

impl DockerfileError {
    pub(crate) fn invalid(message: impl Display) -> Self {
        Self {
            message: message.to_string(),
            line: None,
        }
    }

    pub fn unsupported(feature: impl Display) -> Self {
        Self::invalid(format!("Tidepool cannot build {feature}"))
    }

    pub(crate) fn at_line(mut self, line: u32) -> Self {
        if self.line.is_none() {
            self.message = format!("line {line}: {}", self.message);
            self.line = Some(line);
        }
        self
    }
}
