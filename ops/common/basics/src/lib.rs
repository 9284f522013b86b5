//! Small tools that several programs need: the wall clock, locks by name, the start of tasks, the
//! shortening of texts, the reading of text files, and the cryptography of TLS.

pub mod clock;
pub mod keyed_locks;
pub mod tasks;
pub mod text;
pub mod text_file;
pub mod tls;
