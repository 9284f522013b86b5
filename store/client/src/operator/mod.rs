//! An operator's tasks, with the types of the hosts' API. A host's handlers call them, and so does
//! the command line with `--store`. The store decides by the client's certificate what it allows.

pub mod certificates;
pub mod expiring;
pub mod gc;
pub mod health;
pub mod histories;
pub mod nodes;
pub mod plan;
pub mod preview;
pub mod redundancy;
pub mod retention;

use tidepool_proto::ErrorKind;

use crate::error::ClientError;

type Result<T> = std::result::Result<T, ClientError>;

fn invalid(text: impl Into<String>) -> ClientError {
    ClientError::new(ErrorKind::Invalid, text)
}

fn failed(text: impl Into<String>) -> ClientError {
    ClientError::new(ErrorKind::Failed, text)
}
