//! The reasons why a project has not been read.

use std::fmt;

pub(crate) type Result<T> = std::result::Result<T, ComposeError>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComposeError {
    /// The input does not say what is at this absolute path.
    NeedsFile(String),
    /// The project is faulty, or beyond a limit.
    Invalid(String),
    /// A group cannot do what these keys ask for.
    Unsupported(Vec<String>),
}

impl ComposeError {
    /// Names the file or the key in which a fault lies.
    pub(crate) fn within(self, place: &str) -> Self {
        match self {
            Self::Invalid(text) => Self::Invalid(format!("{place:.300}: {text}")),
            other => other,
        }
    }
}

pub(crate) fn invalid<T>(text: impl Into<String>) -> Result<T> {
    Err(ComposeError::Invalid(text.into()))
}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsFile(path) => write!(f, "the file {path} has not been sent"),
            Self::Invalid(text) => f.write_str(text),
            Self::Unsupported(keys) => write!(
                f,
                "Tidepool does not support {:.4000} of Compose; remove that, or create a microVM \
                 from an image with Docker, and run Docker Compose in it",
                keys.join(", ")
            ),
        }
    }
}

impl std::error::Error for ComposeError {}
