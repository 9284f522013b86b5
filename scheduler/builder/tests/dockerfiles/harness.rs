//! A store in memory, and an executor that records its commands instead of running them.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use tempfile::{NamedTempFile, TempDir};
use tidepool_builder::*;
use tidepool_fs::capture::capture_tree;
use tidepool_fs::{ChunkSink, ChunkSource, SinkError, SourceError, load_node, load_root};
use tidepool_proto::api::{BuildEvent, BuildImage, ImageInfo};
use tidepool_proto::tree::{Content, Kind};
use tidepool_proto::{ChunkName, DomainKey, TreeId};

type Result<T, E = BuildError> = std::result::Result<T, E>;

#[derive(Clone, Default)]
struct Chunks(Rc<RefCell<HashMap<ChunkName, Vec<u8>>>>);

impl ChunkSink for Chunks {
    fn chunk(&mut self, name: ChunkName, plain: &[u8], _: &[ChunkName]) -> Result<(), SinkError> {
        self.0.borrow_mut().insert(name, plain.to_vec());
        Ok(())
    }
}

impl ChunkSource for Chunks {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        Ok(names
            .iter()
            .map(|name| self.0.borrow()[name].clone())
            .collect())
    }
}

pub(crate) struct Project {
    pub(crate) context: TempDir,
    chunks: Chunks,
    steps: RefCell<HashMap<String, Layer>>,
}

pub(crate) struct Built {
    pub(crate) image: ImageInfo,
    /// `PATH MODE` for a directory, and `PATH MODE CONTENT` for a file.
    pub(crate) files: Vec<String>,
    pub(crate) commands: Vec<Command>,
    pub(crate) output: String,
}

pub(crate) fn describe_request(dockerfile: &str) -> BuildImage {
    BuildImage {
        dockerfile: dockerfile.into(),
        context: Some("own".into()),
        ..BuildImage::default()
    }
}

impl Project {
    /// Its files are empty, with mode 640 in directories with 750.
    pub(crate) fn new(files: &[&str]) -> Self {
        let context = tempfile::tempdir().unwrap();
        for file in files {
            let path = context.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, "").unwrap();
            for part in path.ancestors().take_while(|part| *part != context.path()) {
                let mode = if part == path { 0o640 } else { 0o750 };
                fs::set_permissions(part, fs::Permissions::from_mode(mode)).unwrap();
            }
        }
        Self {
            context,
            chunks: Chunks::default(),
            steps: RefCell::default(),
        }
    }

    pub(crate) fn build(&self, steps: &str) -> Built {
        self.build_request(&describe_request(&format!("FROM scratch\n{steps}")))
    }

    pub(crate) fn build_request(&self, request: &BuildImage) -> Built {
        let (sender, mut events) = tokio::sync::mpsc::channel(1 << 16);
        let mut recorder = Recorder(Vec::new(), tempfile::tempdir().unwrap());
        let image = build_image(request, self, &mut recorder, &sender).unwrap();
        let mut output = String::new();
        while let Ok(event) = events.try_recv() {
            if let BuildEvent::Output { text } = event {
                output += &text;
            }
        }
        Built {
            files: self.list_files(image.tree),
            image,
            commands: recorder.0,
            output,
        }
    }

    pub(crate) fn list_files(&self, tree: TreeId) -> Vec<String> {
        let (chunks, mut files) = (&mut self.chunks.clone(), Vec::new());
        let root = load_root(chunks, tree).unwrap();
        let mut dirs = vec![(String::new(), root.as_root().unwrap().1.cloned())];
        while let Some((dir, blob)) = dirs.pop() {
            for entry in blob
                .iter()
                .flat_map(|blob| load_node(chunks, blob).unwrap().entries)
            {
                let path = format!("{dir}/{}", entry.name.escape_ascii());
                let mut line = format!("{path} {:o} ", entry.meta.mode);
                match entry.kind {
                    Kind::Dir { children } => dirs.push((path, children)),
                    Kind::File {
                        content: Content::Inline(bytes),
                        ..
                    } => line += &String::from_utf8_lossy(&bytes),
                    _ => {}
                }
                files.push(line.trim_end().to_owned());
            }
        }
        files.sort();
        files
    }

    fn capture(&self, dir: &Path) -> Result<Layer> {
        self.save_layer(&[], &|t| {
            Ok(capture_tree(dir, t.key, Default::default(), None, t.sink)?.tree)
        })
    }
}

impl BuildStore for Project {
    fn load_base(&self, name: &str, _: &BuildImage) -> Result<Base> {
        panic!("there is no image {name}")
    }

    fn load_checkpoint(&self, name: &str) -> Result<Checkpoint> {
        panic!("there is no sandbox {name}")
    }

    fn find_context(&self, _: &str) -> Result<Option<Layer>> {
        self.capture(self.context.path()).map(Some)
    }

    fn import_context(&self, _: &str, archive: &Path) -> Result<(Layer, Vec<String>)> {
        let dir = tempfile::tempdir()?;
        tar::Archive::new(fs::File::open(archive)?).unpack(&dir)?;
        Ok((self.capture(dir.path())?, Vec::new()))
    }

    fn remove_context(&self, _: &str) -> Result<()> {
        Ok(())
    }

    fn find_step(&self, key: &str) -> Result<Option<Layer>> {
        Ok(self.steps.borrow().get(key).cloned())
    }

    fn record_step(&self, key: &str, layer: &Layer) -> Result<()> {
        self.steps.borrow_mut().insert(key.into(), layer.clone());
        Ok(())
    }

    fn save_layer(&self, _: &[Origin<'_>], make: MakeTree<'_>) -> Result<Layer> {
        let tree = make(&mut Trees {
            source: &mut self.chunks.clone(),
            sink: &mut self.chunks.clone(),
            key: &DomainKey::new([7; 32]),
        })?;
        Ok(Layer {
            image: tree.to_string(),
            tree,
        })
    }

    fn publish_image(
        &self,
        name: &str,
        layer: &Layer,
        describe: &dyn Fn(ImageInfo) -> ImageInfo,
    ) -> Result<ImageInfo> {
        Ok(describe(ImageInfo::new(
            name.into(),
            layer.tree,
            Default::default(),
        )))
    }

    fn open_chunks(&self) -> Box<dyn ChunkSource> {
        Box::new(self.chunks.clone())
    }

    fn create_scratch_file(&self) -> Result<NamedTempFile> {
        Ok(NamedTempFile::new()?)
    }
}

/// Each command changes nothing, and prints its variables byte by byte.
struct Recorder(Vec<Command>, TempDir);

impl Executor for Recorder {
    fn run_command(
        &mut self,
        _: TreeId,
        command: &Command,
        output: &mut dyn FnMut(Stream, &[u8]) -> Result<()>,
    ) -> Result<Outcome> {
        self.0.push(command.clone());
        for byte in command.env[1..].join(&b' ') {
            output(Stream::Stdout, &[byte])?;
        }
        Ok(Outcome {
            changes: self.1.path().into(),
            ..Outcome::default()
        })
    }

    fn check_files(&self) -> Result<()> {
        Ok(())
    }

    fn keep_files(&mut self, _: TreeId) {}

    fn download(&mut self, _: TreeId, download: &Download<'_>) -> Result<PathBuf> {
        panic!("there is no server for {}", download.url)
    }
}
