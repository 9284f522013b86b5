//! The manifest: the record of one checkpoint. The host daemon builds it and commits it to the
//! store.
//!
//! It names the file tree (the sandbox's upper layer over an image), the process image if there is
//! one, and the requirements on a host that restores it. A manifest is complete by itself: `parent`
//! is history only.
//!
//! Layout: `docs/reference/formats.md`.

use crate::codec::{FormatError, Reader, Writer};
use crate::ids::{CheckpointId, ChunkName, DomainId, Epoch, SandboxId, TreeId, TurnNo};
use crate::turn::Verdict;

const FORMAT: &str = "manifest";
const VERSION: u8 = 1;
/// The most bytes of an encoded manifest.
pub const MAX_MANIFEST_LEN: usize = 1 << 18;
const MAX_TEXT: usize = 4096;
const MAX_SPEC: usize = 1 << 17;

/// A checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    pub sandbox: SandboxId,
    pub epoch: Epoch,
    /// The turn that ended with this checkpoint.
    pub turn: TurnNo,
    pub parent: Option<CheckpointId>,
    /// Milliseconds since the Unix epoch, by the host's clock. Retention rules use it.
    pub created_ms: u64,
    /// The parts that were captured anew.
    pub verdict: Verdict,
    pub domain: DomainId,
    /// The image's name, for people.
    pub image_name: String,
    /// The image's tree, which is the lower layer.
    pub image: TreeId,
    /// The sandbox's own layer, with whiteouts and opaque marks.
    pub upper: TreeId,
    /// The dumped processes. `None` if only the sandbox's init ran, which starts anew.
    pub processes: Option<ProcessImage>,
    /// The sandbox's specification: JSON that the host daemon defines, in a `SealedRecord`.
    pub spec: Vec<u8>,
    /// The key to talk to the sandbox's init is derived from this and the domain's key. Not secret.
    pub init_nonce: [u8; 32],
    /// Logical bytes of the upper layer.
    pub upper_bytes: u64,
}

/// Dumped processes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProcessImage {
    /// The directory of CRIU image files, or that of a machine if the specification is of a microVM.
    pub tree: TreeId,
    /// Logical bytes of the dump.
    pub bytes: u64,
    /// The number of dumped processes.
    pub count: u32,
    pub compat: Compat,
}

/// Requirements on a host that restores the processes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Compat {
    /// As `uname -m`.
    pub arch: String,
    /// As `uname -r`.
    pub kernel: String,
    /// CRIU's version.
    pub criu: String,
    /// Sorted CPU feature flags of the dumping host, separated by spaces.
    pub cpu_flags: String,
}

impl Manifest {
    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.raw(&self.sandbox.0);
        w.varint(self.epoch.0);
        w.varint(self.turn.0);
        w.option(self.parent, |w, p| w.raw(&p.0));
        w.varint(self.created_ms);
        w.u8(self.verdict.to_byte());
        w.bytes(self.domain.as_str().as_bytes());
        w.bytes(self.image_name.as_bytes());
        w.raw(&self.image.0);
        w.raw(&self.upper.0);
        w.option(self.processes.as_ref(), |w, p| {
            w.raw(&p.tree.0);
            w.varint(p.bytes);
            w.varint(u64::from(p.count));
            for text in [
                &p.compat.arch,
                &p.compat.kernel,
                &p.compat.criu,
                &p.compat.cpu_flags,
            ] {
                w.bytes(text.as_bytes());
            }
        });
        w.bytes(&self.spec);
        w.raw(&self.init_nonce);
        w.varint(self.upper_bytes);
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.len() > MAX_MANIFEST_LEN {
            return Err(FormatError::Invalid {
                format: FORMAT,
                what: format!("{} bytes are over the bound", bytes.len()),
            });
        }
        let mut r = Reader::versioned(FORMAT, bytes, VERSION)?;
        let manifest = Self {
            sandbox: SandboxId(r.array()?),
            epoch: Epoch(r.varint()?),
            turn: TurnNo(r.varint()?),
            parent: r.option(|r| Ok(CheckpointId(r.array()?)))?,
            created_ms: r.varint()?,
            verdict: Verdict::read(&mut r)?,
            domain: {
                let text = r.text(DomainId::MAX_LEN)?;
                text.parse().map_err(|_| r.invalid("not a domain"))?
            },
            image_name: r.text(MAX_TEXT)?,
            image: TreeId(r.array()?),
            upper: TreeId(r.array()?),
            processes: r.option(|r| {
                Ok(ProcessImage {
                    tree: TreeId(r.array()?),
                    bytes: r.varint()?,
                    count: r.varint_u32()?,
                    compat: Compat {
                        arch: r.text(MAX_TEXT)?,
                        kernel: r.text(MAX_TEXT)?,
                        criu: r.text(MAX_TEXT)?,
                        cpu_flags: r.text(MAX_TEXT)?,
                    },
                })
            })?,
            spec: r.bytes(MAX_SPEC)?.to_vec(),
            init_nonce: r.array()?,
            upper_bytes: r.varint()?,
        };
        r.finish()?;
        Ok(manifest)
    }

    /// Returns the root chunks. Their links reach every chunk of the checkpoint.
    pub fn links(&self) -> impl Iterator<Item = ChunkName> {
        std::iter::once(ChunkName(self.image.0)).chain(self.own_roots())
    }

    /// Returns the root chunks without that of the image, which all checkpoints of a sandbox share.
    pub fn own_roots(&self) -> impl Iterator<Item = ChunkName> + use<> {
        let processes = self.processes.as_ref().map(|p| p.tree);
        let trees = std::iter::once(self.upper).chain(processes);
        trees.map(|tree| ChunkName(tree.0))
    }

    /// Returns the size of the checkpoint without its image.
    pub fn logical_bytes(&self) -> u64 {
        self.upper_bytes + self.processes.as_ref().map_or(0, |p| p.bytes)
    }

    pub fn id_of(encoded: &[u8]) -> CheckpointId {
        CheckpointId(*blake3::hash(encoded).as_bytes())
    }
}
