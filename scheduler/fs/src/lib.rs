//! Turns directories into trees of chunks, and trees into directories.
//!
//! The modules from top to bottom:
//!
//! - [`subtree`] edits stored directories in memory, and mounts them in the upper of a sandbox;
//! - [`images`] imports directories and archives as images, and stacks pulled layers;
//! - [`erofs`] writes the tree of an image as a file system that the kernel mounts;
//! - [`ext4`] computes the disk of a sandbox from its tree;
//! - [`restore`] makes a directory from a tree and verifies it, or changes some of its entries;
//! - [`dump`] captures a directory of CRIU image files, and [`page_files`] a saved machine;
//! - [`guest_tree`] brings a capture from inside a microVM to its host;
//! - [`capture`] reads a directory, whole or only its dirty inodes, into chunks;
//! - [`find_ignorable_changes`] and [`find_dropped_chunks`] compare two captures;
//! - [`FileChunks`] finds the chunks of a tree in its directory again;
//! - [`TreeIndex`] is the result of a capture by inode, on which the next one builds;
//! - [`ChunkSpool`] keeps fetched chunks at hand;
//! - [`ChunkSink`] and [`ChunkSource`] are implemented by the caller, who stores and loads chunks.
//!
//! All of it is synchronous. It opens entries relative to a directory descriptor and follows no
//! symbolic link, so nothing in a directory or tree leads out of its root. Depth has no bound.
//!
//! ```
//! use std::collections::HashMap;
//! use tidepool_fs::capture::capture_tree;
//! use tidepool_fs::restore::{RestoreOptions, restore_tree};
//! use tidepool_fs::{CaptureOptions, ChunkSink, ChunkSource, SinkError, SourceError};
//! use tidepool_proto::{ChunkName, DomainKey};
//!
//! #[derive(Default)]
//! struct Chunks(HashMap<ChunkName, Vec<u8>>);
//!
//! impl ChunkSink for Chunks {
//!     fn chunk(
//!         &mut self,
//!         name: ChunkName,
//!         plain: &[u8],
//!         _: &[ChunkName],
//!     ) -> Result<(), SinkError> {
//!         self.0.insert(name, plain.to_vec());
//!         Ok(())
//!     }
//! }
//!
//! impl ChunkSource for Chunks {
//!     fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
//!         let find = |name: &ChunkName| self.0.get(name).cloned();
//!         names
//!             .iter()
//!             .map(|name| find(name).ok_or(SourceError::Missing { name: *name }))
//!             .collect()
//!     }
//! }
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let dir = tempfile::tempdir_in("/var/tmp")?;
//! let (original, copy) = (dir.path().join("original"), dir.path().join("copy"));
//! std::fs::create_dir(&original)?;
//! std::fs::write(original.join("note"), "hello")?;
//!
//! let mut chunks = Chunks::default();
//! let key = DomainKey::new([7; 32]);
//! let captured = capture_tree(&original, &key, CaptureOptions::default(), None, &mut chunks)?;
//! restore_tree(captured.tree, &copy, &mut chunks, RestoreOptions::default())?;
//! assert_eq!(std::fs::read(copy.join("note"))?, b"hello");
//! # Ok(())
//! # }
//! ```

mod block_set;
pub mod capture;
mod chunk_spool;
mod chunks;
mod content;
mod dir_stack;
mod dropped_chunks;
pub mod dump;
pub mod dump_tree;
pub mod erofs;
pub mod ext4;
mod fiemap;
mod file_chunks;
mod file_parts;
pub mod guest_tree;
mod ignorable_changes;
pub mod images;
mod index;
mod inode_map;
mod overlay_flags;
pub mod page_files;
mod places;
pub mod restore;
pub mod salvage;
pub mod subtree;
mod sys;

pub use capture::{CaptureError, CaptureOptions, CapturedTree, DirtyInode, TreeKind};
pub use chunk_spool::ChunkSpool;
pub use chunks::{
    ChunkSink, ChunkSource, NullSink, SinkError, SourceError, load_blob, load_node, load_root,
    walk_chunks,
};
pub use content::{load_content, split_content};
pub use dropped_chunks::find_dropped_chunks;
pub use file_chunks::FileChunks;
pub use ignorable_changes::{IgnorableChanges, find_ignorable_changes};
pub use index::{IndexNodes, TreeIndex};
