//! The images and the cache of builds, as the daemon's `builds/store.rs` provides them.

use std::path::Path;

use tempfile::NamedTempFile;
use tidepool_fs::ChunkSource;
use tidepool_proto::api::{BuildImage, ImageConfig, ImageInfo};
use tidepool_proto::{CheckpointId, SandboxId, TreeId};

use crate::error::Result;
use crate::trees::Trees;

/// A whole tree of files, and the image that keeps it in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layer {
    pub image: String,
    pub tree: TreeId,
}

/// The newest checkpoint of a sandbox.
#[derive(Debug, Clone)]
pub struct Checkpoint {
    pub sandbox: SandboxId,
    pub id: CheckpointId,
    pub image: TreeId,
    /// The variables of the sandbox.
    pub env: Vec<String>,
}

/// The image on which a stage begins.
#[derive(Debug, Clone)]
pub struct Base {
    pub layer: Layer,
    pub config: ImageConfig,
}

/// A record whose chunks a new tree may share.
#[derive(Debug, Clone, Copy)]
pub enum Origin<'a> {
    Layer(&'a Layer),
    Checkpoint(&'a Checkpoint),
}

/// Stores the new nodes of a tree. It runs again if a collection interferes.
pub type MakeTree<'a> = &'a dyn Fn(&mut Trees<'_>) -> Result<TreeId>;

pub trait BuildStore {
    /// Finds an image by its name, or pulls it with the request's account.
    fn load_base(&self, name: &str, request: &BuildImage) -> Result<Base>;

    fn load_checkpoint(&self, sandbox: &str) -> Result<Checkpoint>;

    fn find_context(&self, key: &str) -> Result<Option<Layer>>;

    /// Unpacks a tar as a context, unless the key has one. Also returns the notes on entries that
    /// were changed or left out.
    fn import_context(&self, key: &str, archive: &Path) -> Result<(Layer, Vec<String>)>;

    fn remove_context(&self, key: &str) -> Result<()>;

    /// Finds the result of an earlier step with this key.
    fn find_step(&self, key: &str) -> Result<Option<Layer>>;

    /// Makes `layer` the result of the step with this key.
    fn record_step(&self, key: &str, layer: &Layer) -> Result<()>;

    /// Records a tree in an image that never changes.
    fn save_layer(&self, origins: &[Origin<'_>], make: MakeTree<'_>) -> Result<Layer>;

    /// Records the result of a build. `describe` completes the record.
    fn publish_image(
        &self,
        name: &str,
        layer: &Layer,
        describe: &dyn Fn(ImageInfo) -> ImageInfo,
    ) -> Result<ImageInfo>;

    fn open_chunks(&self) -> Box<dyn ChunkSource>;

    fn create_scratch_file(&self) -> Result<NamedTempFile>;
}
