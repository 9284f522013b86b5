//! Turn records: the effects, the verdict and the journaled result of one turn.
//!
//! A record is small: evidence is a bounded sample with totals, and longer output is stored as
//! chunks. The record of a `Clean` turn usually stays under 1 KiB, unless it journals an answer.
//!
//! Hosts seal a record with the key of their domain. A store node reads only the [`TurnHeader`].
//!
//! Layout: `docs/reference/formats.md`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::body::{self, DomainKey};
use crate::codec::{FormatError, Reader, Writer};
use crate::ids::{CheckpointId, ChunkName, SandboxId, TurnNo};
use crate::recipe::BlobRef;

const FORMAT: &str = "turn record";
/// Older versions are read, but not written. Version 1 has no request digest and no truncated flag,
/// version 2 has no conversation, `observed_us` or `captured_us`.
const VERSION: u8 = 4;
/// Version 4, followed by [`ExecResult::rerun`]. Only records that have one get this version, which
/// older releases refuse: they would restore the checkpoint without the command's effects.
const RERUN_VERSION: u8 = 5;
/// Marks a sealed record: a header in clear, then an encrypted record of any other version.
const SEALED_VERSION: u8 = 3;
/// The most bytes of an encoded record, sealed or not.
pub const MAX_TURN_LEN: usize = 1 << 17;
/// The longest idempotency key, in bytes.
pub const MAX_KEY: usize = 128;
/// Output up to this many bytes is stored inside the record.
pub const MAX_INLINE_OUTPUT: usize = 256;
/// The most chunks of one output stream. The names of both streams take a quarter of
/// [`MAX_TURN_LEN`], and a second quarter as the links of a sealed record.
pub const MAX_OUTPUT_CHUNKS: usize = 512;
/// The most bytes of the head of a model's answer.
pub const MAX_ANSWER_HEAD: usize = 16 << 10;
/// An answer up to this many bytes is stored inside the record, so that its agent waits for two
/// store requests fewer.
pub const MAX_INLINE_ANSWER: usize = 32 << 10;
/// The most bytes of [`ExecResult::rerun`].
pub const MAX_RERUN: usize = 32 << 10;
const MAX_SAMPLES: usize = 64;
const MAX_TEXT: usize = 4096;

/// The parts of a sandbox that must be captured after a turn.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// Nothing: a recovery from the previous checkpoint misses no effect.
    Clean,
    Files,
    Processes,
    /// Both.
    Full,
}

impl Verdict {
    /// Returns the verdict that captures these parts.
    pub fn of(files: bool, processes: bool) -> Self {
        match (files, processes) {
            (false, false) => Verdict::Clean,
            (true, false) => Verdict::Files,
            (false, true) => Verdict::Processes,
            (true, true) => Verdict::Full,
        }
    }

    pub fn files(self) -> bool {
        matches!(self, Verdict::Files | Verdict::Full)
    }

    pub fn processes(self) -> bool {
        matches!(self, Verdict::Processes | Verdict::Full)
    }

    pub(crate) fn to_byte(self) -> u8 {
        self as u8
    }

    pub(crate) fn read(r: &mut Reader<'_>) -> Result<Self, FormatError> {
        Ok(match r.u8()? {
            0 => Verdict::Clean,
            1 => Verdict::Files,
            2 => Verdict::Processes,
            3 => Verdict::Full,
            v => return Err(r.invalid(format!("unknown verdict {v}"))),
        })
    }
}

/// The observations behind a verdict.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Evidence {
    /// A sample of the changed paths, relative to the sandbox's root.
    pub paths: Vec<String>,
    /// The number of all changed paths.
    pub paths_total: u64,
    /// A sample of the processes that were born, ended or ran, as `pid comm: what`.
    pub processes: Vec<String>,
    pub processes_total: u64,
    /// Reasons for the verdict, such as a first capture, an overflow or a file held open.
    pub reasons: Vec<String>,
    /// State that no checkpoint covers and this turn may have touched: host mounts, outside
    /// connections.
    pub not_covered: Vec<String>,
}

/// The journaled result of a turn's command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecResult {
    pub status: ExitStatus,
    pub stdout: Output,
    pub stderr: Output,
    /// Output is missing: it exceeded the limit or was lost.
    pub truncated: bool,
    /// `None` in records of version 1, which match any request with their key.
    pub request: Option<RequestDigest>,
    /// Set if the turn's checkpoint lacks the command's effects, which the next turn saves. Tells a
    /// host how to run the command again if that turn never comes.
    pub rerun: Option<Vec<u8>>,
}

/// A keyed hash of an exec request. It tells a repeated request from another one with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestDigest(pub [u8; 32]);

/// The exit status of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExitStatus {
    Code(u8),
    Signal(u8),
    /// Killed at its time limit.
    TimedOut,
}

impl ExitStatus {
    /// Returns the status as a shell reports it: the code, 128 + signal, or 124 for a time-out.
    pub fn shell_code(self) -> u8 {
        match self {
            ExitStatus::Code(c) => c,
            ExitStatus::Signal(s) => 128u8.saturating_add(s),
            ExitStatus::TimedOut => 124,
        }
    }
}

/// A journaled output stream of a command, or the body of an answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// At most [`MAX_INLINE_OUTPUT`] or [`MAX_INLINE_ANSWER`] bytes.
    Inline(Vec<u8>),
    Stored(BlobRef),
}

/// Sizes and times of one turn's capture.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TurnStats {
    /// Bytes read for the capture.
    pub captured_bytes: u64,
    /// Bytes of chunk bodies and manifest sent to the store, without the turn record.
    pub sent_bytes: u64,
    pub sent_chunks: u64,
    /// Logical bytes of a full checkpoint at this boundary.
    pub full_bytes: u64,
    /// Microseconds for which the sandbox was frozen.
    pub frozen_us: u64,
    /// Microseconds for which the result was held back: from the end of the command, or of the
    /// model's answer, until the commit began.
    pub exposed_us: u64,
    /// Microseconds from the same start until the changes were known.
    #[serde(default)]
    pub observed_us: u64,
    /// Microseconds from the same start until the state was captured and the sandbox ran on.
    #[serde(default)]
    pub captured_us: u64,
}

/// The conversation of an agent inside the sandbox with its model.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conversation {
    /// The first turn with an answer that the record's checkpoint has not seen. After a restore of
    /// that checkpoint, the answers from that turn on are replayed. `None`: nothing is replayed.
    pub unseen_from: Option<TurnNo>,
    /// The answer that this turn journals.
    pub answer: Option<ModelAnswer>,
}

/// A journaled answer of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelAnswer {
    /// A hash of the request. Equal for a request and its repetition.
    pub meaning: [u8; 32],
    /// The HTTP status and headers, as JSON.
    pub head: Vec<u8>,
    pub body: Output,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnRecord {
    pub turn: TurnNo,
    /// The idempotency key of the turn's exec.
    pub key: String,
    /// The command line, for people.
    pub command: String,
    /// Milliseconds since the Unix epoch, by the host's clock. For people only.
    pub started_ms: u64,
    pub ended_ms: u64,
    pub verdict: Verdict,
    /// The checkpoint with the state at the turn's end: a new one, or the previous one for a Clean
    /// turn.
    pub checkpoint: CheckpointId,
    pub evidence: Evidence,
    pub stats: TurnStats,
    /// `None` for a turn without a command, such as the creation or a journaled answer.
    pub result: Option<ExecResult>,
    pub conversation: Conversation,
}

/// The part of a turn record that a store node can read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TurnHeader {
    pub turn: TurnNo,
    /// The idempotency key. A sealed record has only its hash, from [`hide_key`].
    pub key: String,
    pub checkpoint: CheckpointId,
    /// The chunks of journaled output and answers.
    pub links: Vec<ChunkName>,
}

/// Returns the name under which the store finds the turn with an idempotency key. It tells a store
/// node nothing about the key.
pub fn hide_key(domain: &DomainKey, sandbox: SandboxId, key: &str) -> String {
    let context = [&sandbox.0, key.as_bytes()].concat();
    hex::encode(&domain.derive("tidepool v1 idempotency key", &context)[..16])
}

impl TurnHeader {
    /// Decodes the header of a record of any version. Checks the body's checksum if it is sealed.
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        if bytes.first() == Some(&SEALED_VERSION) {
            return Ok(Self::read(bytes)?.0);
        }
        let record = TurnRecord::decode(bytes)?;
        Ok(Self {
            turn: record.turn,
            checkpoint: record.checkpoint,
            links: record.links().collect(),
            key: record.key,
        })
    }

    /// Splits a sealed record into its header, the name of its plaintext, and the sealed body.
    fn read(bytes: &[u8]) -> Result<(Self, ChunkName, &[u8]), FormatError> {
        check_len(bytes)?;
        let mut r = Reader::versioned(FORMAT, bytes, SEALED_VERSION)?;
        let (turn, key) = (TurnNo(r.varint()?), r.text(MAX_KEY)?);
        let checkpoint = CheckpointId(r.array()?);
        let name = ChunkName(r.array()?);
        let body = r.raw(r.left())?;
        let header = Self {
            turn,
            key,
            checkpoint,
            links: body::links(body)?,
        };
        Ok((header, name, body))
    }
}

fn check_len(bytes: &[u8]) -> Result<(), FormatError> {
    if bytes.len() <= MAX_TURN_LEN {
        return Ok(());
    }
    Err(FormatError::Invalid {
        format: FORMAT,
        what: format!("{} bytes are over the bound", bytes.len()),
    })
}

impl TurnRecord {
    /// Encodes the record so that only hosts of the domain can read it. `nonce` is fresh and
    /// random.
    pub fn seal(&self, domain: &DomainKey, sandbox: SandboxId, nonce: [u8; 12]) -> Vec<u8> {
        let (plain, links) = (self.encode(), self.links().collect::<Vec<_>>());
        let name = domain.name_linked(&plain, &links);
        let mut w = Writer::versioned(SEALED_VERSION);
        w.varint(self.turn.0);
        w.bytes(hide_key(domain, sandbox, &self.key).as_bytes());
        w.raw(&self.checkpoint.0);
        w.raw(&name.0);
        w.raw(&domain.encode(&name, &plain, &links, Some(nonce)));
        w.into_bytes()
    }

    /// Returns whether a stored record is sealed. A store node can write any other.
    pub fn is_sealed(bytes: &[u8]) -> bool {
        bytes.first() == Some(&SEALED_VERSION)
    }

    /// Decodes a record of any version. A sealed one must be of this domain.
    pub fn open(domain: &DomainKey, bytes: &[u8]) -> Result<Self, FormatError> {
        if !Self::is_sealed(bytes) {
            return Self::decode(bytes);
        }
        let (header, name, body) = TurnHeader::read(bytes)?;
        let record = Self::decode(&domain.open(&name, body)?)?;
        // The header is not sealed and could be forged, so it must match the sealed record.
        if (record.turn, record.checkpoint) != (header.turn, header.checkpoint) {
            return Err(FormatError::Damaged { format: FORMAT });
        }
        Ok(record)
    }

    /// Returns [`ExecResult::rerun`].
    pub fn rerun(&self) -> Option<&[u8]> {
        self.result.as_ref()?.rerun.as_deref()
    }

    /// Returns the length of its journaled output and answer.
    pub fn count_output_bytes(&self) -> u64 {
        let len = |output: &Output| match output {
            Output::Stored(blob) => blob.len,
            Output::Inline(bytes) => bytes.len() as u64,
        };
        self.list_outputs().map(len).fold(0, u64::saturating_add)
    }

    fn list_outputs(&self) -> impl Iterator<Item = &Output> {
        let outputs = self.result.iter().flat_map(|r| [&r.stdout, &r.stderr]);
        outputs.chain(self.conversation.answer.iter().map(|answer| &answer.body))
    }

    /// Returns the chunks of journaled output and answers. These chunks link to no others.
    pub fn links(&self) -> impl Iterator<Item = ChunkName> + '_ {
        self.list_outputs()
            .flat_map(|out| match out {
                Output::Stored(blob) => blob.chunks.as_slice(),
                Output::Inline(_) => &[],
            })
            .copied()
    }

    pub fn encode(&self) -> Vec<u8> {
        let rerun = self.rerun();
        let mut w = Writer::versioned(rerun.map_or(VERSION, |_| RERUN_VERSION));
        w.varint(self.turn.0);
        w.bytes(self.key.as_bytes());
        w.bytes(self.command.as_bytes());
        w.varint(self.started_ms);
        w.varint(self.ended_ms);
        w.u8(self.verdict.to_byte());
        w.raw(&self.checkpoint.0);
        let e = &self.evidence;
        for list in [&e.paths, &e.processes, &e.reasons, &e.not_covered] {
            w.varint(list.len() as u64);
            for text in list {
                w.bytes(text.as_bytes());
            }
        }
        w.varint(e.paths_total);
        w.varint(e.processes_total);
        let s = &self.stats;
        for v in [
            s.captured_bytes,
            s.sent_bytes,
            s.sent_chunks,
            s.full_bytes,
            s.frozen_us,
            s.exposed_us,
            s.observed_us,
            s.captured_us,
        ] {
            w.varint(v);
        }
        w.option(self.result.as_ref(), |w, result| result.write(w));
        self.conversation.write(&mut w);
        if let Some(rerun) = rerun {
            w.bytes(rerun);
        }
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        check_len(bytes)?;
        let mut r = Reader::new(FORMAT, bytes);
        let version = match r.u8()? {
            version @ (1 | 2 | VERSION | RERUN_VERSION) => version,
            found => {
                return Err(FormatError::Version {
                    format: FORMAT,
                    found,
                });
            }
        };
        let (turn, key, command) = (TurnNo(r.varint()?), r.text(MAX_KEY)?, r.text(MAX_TEXT)?);
        let (started_ms, ended_ms) = (r.varint()?, r.varint()?);
        let verdict = Verdict::read(&mut r)?;
        let checkpoint = CheckpointId(r.array()?);
        let mut list = || -> Result<Vec<String>, FormatError> {
            let n = r.count(MAX_SAMPLES, 1)?;
            (0..n).map(|_| r.text(MAX_TEXT)).collect()
        };
        let (paths, processes, reasons, not_covered) = (list()?, list()?, list()?, list()?);
        let evidence = Evidence {
            paths,
            processes,
            reasons,
            not_covered,
            paths_total: r.varint()?,
            processes_total: r.varint()?,
        };
        let mut stats = TurnStats {
            captured_bytes: r.varint()?,
            sent_bytes: r.varint()?,
            sent_chunks: r.varint()?,
            full_bytes: r.varint()?,
            frozen_us: r.varint()?,
            exposed_us: r.varint()?,
            ..TurnStats::default()
        };
        if version >= VERSION {
            (stats.observed_us, stats.captured_us) = (r.varint()?, r.varint()?);
        }
        let mut result = r.option(|r| ExecResult::read(r, version))?;
        let conversation = match version {
            VERSION.. => Conversation::read(&mut r)?,
            _ => Conversation::default(),
        };
        if version == RERUN_VERSION {
            let Some(result) = &mut result else {
                return Err(r.invalid("a command to run again has no result".to_owned()));
            };
            result.rerun = Some(r.bytes(MAX_RERUN)?.to_vec());
        }
        r.finish()?;
        Ok(Self {
            turn,
            key,
            command,
            started_ms,
            ended_ms,
            verdict,
            checkpoint,
            evidence,
            stats,
            result,
            conversation,
        })
    }
}

impl Conversation {
    fn write(&self, w: &mut Writer) {
        w.varint(self.unseen_from.map_or(0, |turn| turn.0));
        w.option(self.answer.as_ref(), |w, answer| {
            w.raw(&answer.meaning);
            w.bytes(&answer.head);
            answer.body.write(w);
        });
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, FormatError> {
        Ok(Self {
            unseen_from: Some(TurnNo(r.varint()?)).filter(|turn| turn.0 > 0),
            answer: r.option(|r| {
                Ok(ModelAnswer {
                    meaning: r.array()?,
                    head: r.bytes(MAX_ANSWER_HEAD)?.to_vec(),
                    body: Output::read(r, MAX_INLINE_ANSWER)?,
                })
            })?,
        })
    }
}

impl ExecResult {
    fn write(&self, w: &mut Writer) {
        let (tag, value) = match self.status {
            ExitStatus::Code(c) => (0, c),
            ExitStatus::Signal(s) => (1, s),
            ExitStatus::TimedOut => (2, 0),
        };
        w.u8(tag);
        w.u8(value);
        self.stdout.write(w);
        self.stderr.write(w);
        w.u8(u8::from(self.truncated));
        w.option(self.request, |w, request| w.raw(&request.0));
    }

    fn read(r: &mut Reader<'_>, version: u8) -> Result<Self, FormatError> {
        let status = match (r.u8()?, r.u8()?) {
            (0, c) => ExitStatus::Code(c),
            (1, s) => ExitStatus::Signal(s),
            (2, 0) => ExitStatus::TimedOut,
            (tag, _) => return Err(r.invalid(format!("unknown exit status {tag}"))),
        };
        let stdout = Output::read(r, MAX_INLINE_OUTPUT)?;
        let stderr = Output::read(r, MAX_INLINE_OUTPUT)?;
        let (truncated, request) = match version {
            1 => (false, None),
            _ => {
                let truncated = match r.u8()? {
                    0 => false,
                    1 => true,
                    flag => return Err(r.invalid(format!("unknown truncated flag {flag}"))),
                };
                (truncated, r.option(|r| Ok(RequestDigest(r.array()?)))?)
            }
        };
        Ok(Self {
            status,
            stdout,
            stderr,
            truncated,
            request,
            rerun: None,
        })
    }
}

impl Output {
    fn write(&self, w: &mut Writer) {
        match self {
            Output::Inline(bytes) => {
                w.u8(0);
                w.bytes(bytes);
            }
            Output::Stored(blob) => {
                w.u8(1);
                blob.write(w);
            }
        }
    }

    fn read(r: &mut Reader<'_>, max_inline: usize) -> Result<Self, FormatError> {
        match r.u8()? {
            0 => Ok(Output::Inline(r.bytes(max_inline)?.to_vec())),
            1 => Ok(Output::Stored(BlobRef::read(r)?)),
            tag => Err(r.invalid(format!("unknown output tag {tag}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MAX_CHUNK_LEN;

    #[test]
    fn record_with_the_longest_output_fits_its_bound() {
        let domain = DomainKey::new([7; 32]);
        let output = |stream: &str| {
            let name = |n| domain.name(format!("{stream} {n}").as_bytes());
            Output::Stored(BlobRef {
                len: (MAX_OUTPUT_CHUNKS * MAX_CHUNK_LEN) as u64,
                chunks: (0..MAX_OUTPUT_CHUNKS).map(name).collect(),
            })
        };
        let samples = vec!["x".repeat(MAX_TEXT); 6];
        let record = TurnRecord {
            turn: TurnNo(u64::MAX),
            key: "k".repeat(MAX_KEY),
            command: "c".repeat(MAX_TEXT),
            started_ms: u64::MAX,
            ended_ms: u64::MAX,
            verdict: Verdict::Full,
            checkpoint: CheckpointId([1; 32]),
            evidence: Evidence {
                paths: samples,
                ..Evidence::default()
            },
            stats: TurnStats::default(),
            result: Some(ExecResult {
                status: ExitStatus::TimedOut,
                stdout: output("stdout"),
                stderr: output("stderr"),
                truncated: true,
                request: Some(RequestDigest([1; 32])),
                rerun: Some(vec![b'r'; MAX_RERUN]),
            }),
            conversation: Conversation::default(),
        };
        assert_eq!(TurnRecord::decode(&record.encode()).unwrap(), record);
        let sealed = record.seal(&domain, SandboxId([1; 16]), [0; 12]);
        assert_eq!(TurnRecord::open(&domain, &sealed).unwrap(), record);
    }
}
