//! The encoding of the types in `message`: `postcard`, and the limits that it does not check.

use serde::de::{DeserializeOwned, Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use std::fmt;
use std::marker::PhantomData;

/// The reason why bytes cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The bytes are not a message, or a list in it is too long.
    #[error("the message is malformed or has too many elements: {0}")]
    Malformed(#[from] postcard::DeserializerError<postcard::UnexpectedEnd, !>),
    /// Bytes follow the message.
    #[error("{0} bytes follow the message")]
    Trailing(usize),
    /// A text or data is above its limit.
    #[error("a field has {len} bytes; at most {max} are possible")]
    TooLong {
        /// Its length in bytes.
        len: usize,
        /// The limit.
        max: usize,
    },
    /// A job id is not valid.
    #[error(
        "a job id needs 1 to {} printable ASCII characters without spaces",
        crate::MAX_JOB_ID
    )]
    BadJobId,
}

/// A value that both ends exchange as a whole.
pub trait Message: Serialize + DeserializeOwned {
    /// Checks names and lengths. Lists are limited while they are decoded.
    fn validate(&self) -> Result<(), DecodeError>;

    /// Encodes the message.
    fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("all lists have a known length")
    }

    /// Decodes and validates a message. It must use all bytes.
    fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (message, rest) = postcard::take_from_bytes::<Self>(bytes)?;
        if !rest.is_empty() {
            return Err(DecodeError::Trailing(rest.len()));
        }
        message.validate()?;
        Ok(message)
    }
}

/// Decodes a list of at most `MAX` elements.
///
/// Short elements take far more space in memory than in a frame, so [`Message::validate`] would
/// count them too late.
pub(crate) fn decode_list<'de, const MAX: usize, T, D>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct ListVisitor<const MAX: usize, T>(PhantomData<T>);

    impl<'de, const MAX: usize, T: Deserialize<'de>> Visitor<'de> for ListVisitor<MAX, T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "a list of at most {MAX} elements")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(element) = elements.next_element()? {
                if list.len() == MAX {
                    return Err(A::Error::invalid_length(MAX + 1, &self));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(ListVisitor::<MAX, T>(PhantomData))
}
