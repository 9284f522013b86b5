//! Changes large files on a loop device, and captures only their changed ranges.
//!
//! Each capture must give the tree of a whole read, and offer every chunk that the last committed
//! tree lacks. Some captures are thrown away, and some follow a restore.

mod disk;
mod edits;

use std::collections::HashMap;
use std::ops::Range;

use anyhow::Result;
use serde::Serialize;
use tidepool_cluster_tests::random::Random;
use tidepool_fs::capture::{KnownChanges, LargeFiles, capture_changes, capture_tree};
use tidepool_fs::{
    CaptureOptions, CapturedTree, ChunkSink, ChunkSource, DirtyInode, SinkError, SourceError,
    TreeIndex,
};
use tidepool_inspector::{Inspector, InspectorOptions};
use tidepool_proto::{ChunkName, DomainKey};

use self::disk::Disk;
pub use self::disk::RangeBreak;
use self::edits::EditedFile;
use crate::run::Miss;

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Counts {
    pub turns: u64,
    pub missed: u64,
    /// Captures that read less than an eighth of the files' bytes.
    pub partial_reads: u64,
}

/// The names of chunks, with the plaintexts of recipes and nodes.
#[derive(Default)]
struct Chunks(HashMap<ChunkName, Option<Vec<u8>>>);

impl ChunkSink for Chunks {
    fn chunk(
        &mut self,
        name: ChunkName,
        plain: &[u8],
        links: &[ChunkName],
    ) -> Result<(), SinkError> {
        let kept = (!links.is_empty()).then(|| plain.to_vec());
        self.0.insert(name, kept);
        Ok(())
    }
}

impl ChunkSource for Chunks {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let find = |&name| {
            let plain = self.0.get(&name).cloned().flatten();
            plain.ok_or(SourceError::Missing { name })
        };
        names.iter().map(find).collect()
    }
}

/// Runs the seeds until the first miss.
pub fn run(
    seeds: Range<u64>,
    turns: u64,
    broken: Option<RangeBreak>,
) -> Result<(Counts, Option<Miss>)> {
    let mut options = InspectorOptions::default();
    if broken == Some(RangeBreak::NoHook) {
        options.leave_out = &["block_rq_complete"];
    }
    let (inspector, mut counts) = (Inspector::load(&options)?, Counts::default());
    inspector.check_disk_watch().map_err(anyhow::Error::msg)?;
    for seed in seeds {
        let (disk, mut rng) = (Disk::mount()?, Random::for_fuzzer(seed));
        let mut create = |name| EditedFile::create(disk.root().join(name), &mut rng);
        let mut run = SeedRun {
            files: [create("one")?, create("two")?],
            large_files: disk.watch(&inspector, broken)?,
            inspector: &inspector,
            disk: &disk,
            broken,
            rng,
            committed: Committed::default(),
        };
        for turn in 0..turns {
            if let Some(what) = run.run_turn(&mut counts)? {
                counts.missed += 1;
                let lines = run.committed.edits;
                return Ok((
                    counts,
                    Some(Miss {
                        seed,
                        turn,
                        what,
                        lines,
                    }),
                ));
            }
        }
    }
    Ok((counts, None))
}

/// The last committed capture, and the changes since.
#[derive(Default)]
struct Committed {
    index: Option<TreeIndex>,
    /// Only the chunks of its tree, as after a collection.
    store: Chunks,
    dirty: Vec<DirtyInode>,
    edits: Vec<String>,
}

struct SeedRun<'a> {
    inspector: &'a Inspector,
    disk: &'a Disk,
    broken: Option<RangeBreak>,
    rng: Random,
    files: [EditedFile; 2],
    large_files: LargeFiles,
    committed: Committed,
}

impl SeedRun<'_> {
    /// Returns the miss of the turn's capture, if it has one.
    fn run_turn(&mut self, counts: &mut Counts) -> Result<Option<String>> {
        let last = &mut self.committed;
        for _ in 0..=self.rng.below(4) {
            let file = self.rng.pick(&self.files);
            last.edits.push(file.edit(&mut self.rng)?);
            last.dirty.push(file.identify()?);
        }
        let (root, key) = (self.disk.root(), DomainKey::new([7; 32]));
        let (mut offered, mut needed) = (Chunks::default(), Chunks::default());
        let known = KnownChanges {
            previous: last.index.as_ref(),
            dirty: (!self.rng.one_in(8)).then_some(&last.dirty[..]),
            large_files: Some((&mut self.large_files, &mut last.store)),
        };
        let options = CaptureOptions::default();
        let captured = capture_changes(&root, &key, options, known, &mut offered)?;
        let whole = capture_tree(&root, &key, options, None, &mut needed)?;
        counts.turns += 1;
        counts.partial_reads += u64::from(captured.read_bytes < captured.bytes / 8);
        if (captured.tree, captured.bytes) != (whole.tree, whole.bytes) {
            let changes = whole.index.changes_since(&captured.index, 4).changes;
            return Ok(Some(format!("a whole read differs: {changes:?}")));
        }
        let exists = |name| offered.0.contains_key(name) || last.store.0.contains_key(name);
        if let Some(name) = needed.0.keys().find(|name| !exists(*name)) {
            return Ok(Some(format!("chunk {name} was not offered")));
        }
        self.end_turn(captured, needed)?;
        Ok(None)
    }

    /// Does one of the things that the daemon does with a capture.
    fn end_turn(&mut self, captured: CapturedTree, store: Chunks) -> Result<()> {
        match self.rng.below(32) {
            // The sandbox ran meanwhile.
            0..4 => return Ok(()),
            // The commit failed, and the store may have lost anything.
            4 => {
                self.committed = Committed::default();
                return Ok(());
            }
            // The changes were ignorable, and their chunks were collected.
            5 => {
                self.large_files.accept_capture(&captured.index);
                return Ok(());
            }
            // A restore.
            6..9 => {
                self.large_files = self.disk.watch(self.inspector, self.broken)?;
                (self.large_files).adopt_files(&self.disk.root(), &captured.index);
            }
            _ => self.large_files.accept_capture(&captured.index),
        }
        self.committed = Committed {
            index: Some(captured.index),
            store,
            ..Committed::default()
        };
        Ok(())
    }
}
