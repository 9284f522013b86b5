//! Blocks of a disk in memory, and the fields in them. All parts of the writer use these.

pub(super) const BLOCK: usize = 4096;
pub(super) const BLOCK_BYTES: u64 = BLOCK as u64;

pub(super) fn put(bytes: &mut [u8], at: usize, value: &[u8]) {
    bytes[at..at + value.len()].copy_from_slice(value);
}

pub(super) fn put16(bytes: &mut [u8], at: usize, value: u16) {
    put(bytes, at, &value.to_le_bytes());
}

pub(super) fn put32(bytes: &mut [u8], at: usize, value: u32) {
    put(bytes, at, &value.to_le_bytes());
}

pub(super) fn get32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
}

pub(super) fn get64(bytes: &[u8], at: usize) -> u64 {
    u64::from(get32(bytes, at)) | u64::from(get32(bytes, at + 4)) << 32
}

/// Consecutive blocks.
pub(super) struct Run {
    pub(super) first: u64,
    pub(super) bytes: Vec<u8>,
}

impl Run {
    pub(super) fn new(first: u64) -> Self {
        let bytes = Vec::new();
        Self { first, bytes }
    }

    /// Takes the blocks before the last one out, once they are worth a write.
    pub(super) fn take_finished(&mut self) -> Option<Self> {
        const LEAST_BYTES: usize = 96 << 10;
        let finished = self
            .bytes
            .len()
            .checked_sub(BLOCK)
            .filter(|len| *len >= LEAST_BYTES)?;
        let (first, mut bytes) = (self.end() - 1, Vec::with_capacity(LEAST_BYTES + BLOCK));
        bytes.extend(self.bytes.drain(finished..));
        Some(std::mem::replace(self, Self { first, bytes }))
    }

    pub(super) fn end(&self) -> u64 {
        self.first + (self.bytes.len() / BLOCK) as u64
    }

    /// Appends bytes, padded to whole blocks. Returns their first block.
    pub(super) fn append(&mut self, bytes: &[u8]) -> u64 {
        let first = self.end();
        self.bytes.extend_from_slice(bytes);
        let padding = bytes.len().next_multiple_of(BLOCK) - bytes.len();
        self.bytes.extend_from_slice(&[0; BLOCK][..padding]);
        first
    }

    pub(super) fn edit_block(&mut self, block: u64) -> &mut [u8] {
        &mut self.bytes[(block - self.first) as usize * BLOCK..][..BLOCK]
    }
}

/// Scattered blocks, which are added in ascending order.
#[derive(Default)]
pub(super) struct Runs(pub(super) Vec<Run>);

impl Runs {
    /// Returns the last block, or a later one of zeros.
    pub(super) fn edit_block(&mut self, block: u64) -> &mut [u8] {
        if self.0.last().is_none_or(|run| run.end() < block) {
            self.0.push(Run::new(block));
        }
        let last = self.0.len() - 1;
        let run = &mut self.0[last];
        if run.end() == block {
            run.append(&[0; BLOCK]);
        }
        run.edit_block(block)
    }
}
