//! Writes the tree of an image as an EROFS, the kernel's read-only file system.
//!
//! The host loads an [`ImageTree`] and writes it in one of two forms. [`write_metadata`] leaves the
//! contents of larger files out: an overlay finds them by their [`ContentName`] in a directory that
//! [`write_contents`] fills. [`write_whole`] puts them inside, and [`write_base`] leaves their
//! places there empty until they are read.
//!
//! Invariant: the inode numbers depend on the tree alone, in both forms and in all releases. So do
//! all bytes of the whole form, which stored microVMs have mapped. See
//! `docs/design/75-images.md`.

mod contents;
mod inodes;
mod layout;
mod writer;

pub use contents::{ContentTarget, measure_contents, write_contents};
pub use inodes::{ContentName, FileContent, ImageTree};
pub use layout::measure_metadata;
pub use writer::{write_base, write_metadata, write_whole};
