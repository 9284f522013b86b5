//! Small trees for the tests in `diff.rs` and `three_way_merge.rs`.

use std::collections::BTreeMap;

use proptest::prelude::*;
use tidepool_proto::DomainKey;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Content, Entry, Kind, Meta, TreeNode};

/// A directory with this bit in its mode is opaque.
pub(crate) const OPAQUE: u32 = 2;

/// A simplified tree whose names are single bytes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Model {
    /// The length of its content, and its mode.
    File(u8, u32),
    Whiteout,
    /// Its mode, and its entries by name.
    Dir(u32, BTreeMap<u8, Model>),
}

fn model(dir_modes: u32) -> impl Strategy<Value = Model> {
    let leaf = prop_oneof![
        4 => (0..4u8, 0..2u32).prop_map(|(c, m)| Model::File(c, m)),
        1 => Just(Model::Whiteout),
    ];
    leaf.prop_recursive(4, 40, 5, move |inner| {
        (
            0..dir_modes,
            proptest::collection::btree_map(b'a'..b'f', inner, 0..5),
        )
            .prop_map(|(m, c)| Model::Dir(m, c))
    })
}

/// Makes trees whose directories have modes below `dir_modes`: 2 gives no opaque ones, 4 some.
pub(crate) fn root(dir_modes: u32) -> impl Strategy<Value = Model> {
    let children = proptest::collection::btree_map(b'a'..b'f', model(dir_modes), 0..5);
    children.prop_map(|c| Model::Dir(0, c))
}

/// The nodes of all trees of a test.
#[derive(Default)]
pub(crate) struct Nodes {
    nodes: BTreeMap<Vec<u8>, TreeNode>,
    pub(crate) loads: usize,
}

impl Nodes {
    pub(crate) fn load(&mut self, blob: &BlobRef) -> TreeNode {
        self.loads += 1;
        self.nodes[&blob.chunks[0].0.to_vec()].clone()
    }

    /// Stores the children of a directory.
    pub(crate) fn store(&mut self, entries: Vec<Entry>) -> Option<BlobRef> {
        (!entries.is_empty()).then(|| {
            let node = TreeNode { entries };
            let bytes = node.encode();
            let name = DomainKey::new([0; 32]).name(&bytes);
            self.nodes.insert(name.0.to_vec(), node);
            BlobRef {
                len: bytes.len() as u64,
                chunks: vec![name],
            }
        })
    }

    fn entry(&mut self, name: &[u8], model: &Model) -> Entry {
        let meta = |mode| Meta {
            mode,
            ..Meta::default()
        };
        let (meta, kind) = match model {
            Model::File(c, m) => {
                let content = Content::Inline(vec![*c; *c as usize]);
                let link_group = None;
                (
                    meta(*m),
                    Kind::File {
                        content,
                        link_group,
                    },
                )
            }
            Model::Whiteout => (meta(0), Kind::CharDevice { major: 0, minor: 0 }),
            Model::Dir(m, children) => {
                let entries = children.iter().map(|(n, c)| self.entry(&[*n], c)).collect();
                let children = self.store(entries);
                let mut meta = meta(*m);
                if m & OPAQUE != 0 {
                    let mark = (b"trusted.overlay.opaque".to_vec(), b"y".to_vec());
                    meta.xattrs.push(mark);
                }
                (meta, Kind::Dir { children })
            }
        };
        let name = name.to_vec();
        Entry { name, meta, kind }
    }

    pub(crate) fn root(&mut self, model: &Model) -> TreeNode {
        TreeNode {
            entries: vec![self.entry(b"", model)],
        }
    }
}
