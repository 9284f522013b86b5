//! Holds the pages of a small dump until they are packed. A file in memory would cost a further
//! copy, and fresh pages in each turn.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

/// The most bytes of one dump. Larger images go into their files, which several threads can write.
const MAX_BYTES: usize = 4 << 20;
/// So many buffers wait for the next dumps.
const MAX_SPARES: usize = 4;

static SPARES: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// The bytes that some page images have in place of those in their files.
#[derive(Default)]
pub struct PageBuffer {
    /// Bytes from `used` on are left over from an earlier dump.
    bytes: Vec<u8>,
    used: usize,
    images: BTreeMap<u32, Range<usize>>,
}

impl PageBuffer {
    /// Returns the bytes of `pages-N.img`, if this buffer has them. That file is empty then.
    pub fn find_image(&self, number: u32) -> Option<&[u8]> {
        Some(&self.bytes[self.images.get(&number)?.clone()])
    }

    pub(super) fn has_room(&self, len: u64) -> bool {
        len <= (MAX_BYTES - self.used) as u64
    }

    /// Adds an image of at most `len` bytes. `fill` returns how many of them it has filled.
    pub(super) fn add_image(
        &mut self,
        number: u32,
        len: usize,
        fill: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<()> {
        if self.bytes.is_empty() {
            // The kernel provides these zeros only where they are touched.
            self.bytes = SPARES.lock().pop().unwrap_or_else(|| vec![0; MAX_BYTES]);
        }
        let start = self.used;
        self.used += fill(&mut self.bytes[start..][..len])?;
        self.images.insert(number, start..self.used);
        Ok(())
    }
}

impl Drop for PageBuffer {
    fn drop(&mut self) {
        let mut spares = SPARES.lock();
        if !self.bytes.is_empty() && spares.len() < MAX_SPARES {
            spares.push(std::mem::take(&mut self.bytes));
        }
    }
}

impl std::fmt::Debug for PageBuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.images.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_has_only_the_bytes_that_were_filled_for_it() {
        let mut buffer = PageBuffer::default();
        for (number, filled) in [(1, 3), (2, 0), (3, 8)] {
            let fill = |room: &mut [u8]| {
                room.fill(number as u8);
                Ok(filled)
            };
            buffer.add_image(number, 8, fill).expect("added");
        }
        let found = [1, 2, 3, 4].map(|number| buffer.find_image(number));
        assert_eq!(found, [Some(&[1; 3][..]), Some(&[]), Some(&[3; 8]), None]);
        assert!(buffer.has_room(MAX_BYTES as u64 - 11) && !buffer.has_room(MAX_BYTES as u64 - 10));
    }
}
