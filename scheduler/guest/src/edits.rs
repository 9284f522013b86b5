//! The edits of a merge on their way into a guest. Metadata and contents travel as a tree's entries.

use serde::{Deserialize, Serialize};
use tidepool_proto::FormatError;
use tidepool_proto::api::PathChange;
use tidepool_proto::tree::{Entry, Kind, TreeNode};
use tidepool_scheduler_core::merge::{Edit, EditAction, Merge};

#[derive(Serialize, Deserialize)]
pub struct Edits {
    edits: Vec<EncodedEdit>,
    kept_links: Vec<(u64, Vec<u8>)>,
}

#[derive(Serialize, Deserialize)]
struct EncodedEdit {
    #[serde(with = "hex::serde")]
    path: Vec<u8>,
    /// A node with the new entry, or with none for a removal.
    #[serde(with = "hex::serde")]
    node: Vec<u8>,
    sets_only_meta: bool,
    change: PathChange,
}

impl Edits {
    pub fn encode(merge: &Merge) -> Self {
        let encode = |Edit {
                          path,
                          action,
                          change,
                      }| {
            let sets_only_meta = matches!(action, EditAction::SetMeta(_));
            let name = Vec::new();
            let entries = match action {
                EditAction::Remove => Vec::new(),
                EditAction::SetMeta(meta) => vec![Entry {
                    name,
                    meta,
                    kind: Kind::Fifo,
                }],
                EditAction::Put { meta, kind } => vec![Entry { name, meta, kind }],
            };
            EncodedEdit {
                path,
                node: TreeNode { entries }.encode(),
                sets_only_meta,
                change,
            }
        };
        Self {
            edits: merge.edits.iter().cloned().map(encode).collect(),
            kept_links: merge.kept_links.clone().into_iter().collect(),
        }
    }

    pub fn decode(self) -> Result<Merge, FormatError> {
        let mut merge = Merge::default();
        merge.kept_links.extend(self.kept_links);
        for EncodedEdit {
            path,
            node,
            sets_only_meta,
            change,
        } in self.edits
        {
            let action = match TreeNode::decode(&node)?.entries.pop() {
                None => EditAction::Remove,
                Some(entry) if sets_only_meta => EditAction::SetMeta(entry.meta),
                Some(Entry { meta, kind, .. }) => EditAction::Put { meta, kind },
            };
            merge.edits.push(Edit {
                path,
                action,
                change,
            });
        }
        Ok(merge)
    }
}
