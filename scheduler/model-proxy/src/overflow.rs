//! The part of a response beyond the journal's limit, compressed in memory. `generation` writes
//! it, and `delivery` reads it.
//!
//! Such a response is usually a stream that repeats all its text in each event, as `/generate` of
//! SGLang and vLLM do. Its gigabytes shrink to megabytes.

use std::io::{self, Read, Write};

use bytes::{Buf, Bytes};
use http::StatusCode;

use crate::ProxyError;
use crate::budget::Reservation;

/// An event is found again if it is shorter than 16 MiB.
const WINDOW_LOG: u32 = 24;
/// The share of the memory budget for the window and the tables of the compressor.
const COMPRESSOR_BYTES: usize = 20 << 20;
const PIECE_BYTES: usize = 256 << 10;

/// An overflow while it arrives.
pub(crate) struct OverflowWriter(zstd::Encoder<'static, Vec<u8>>);

impl OverflowWriter {
    pub(crate) fn new(memory: &mut Reservation) -> Result<Self, ProxyError> {
        memory.grow(COMPRESSOR_BYTES)?;
        let open = || -> io::Result<Self> {
            let mut encoder = zstd::Encoder::new(Vec::new(), 1)?;
            encoder.long_distance_matching(true)?;
            encoder.window_log(WINDOW_LOG)?;
            Ok(Self(encoder))
        };
        open().map_err(ProxyError::broken)
    }

    pub(crate) fn append(
        &mut self,
        data: &[u8],
        memory: &mut Reservation,
    ) -> Result<(), ProxyError> {
        let before = self.0.get_ref().len();
        self.0.write_all(data).map_err(ProxyError::broken)?;
        match memory.grow(self.0.get_ref().len() - before) {
            // A retry would fail again, even if it were alone.
            Err(_) if memory.has_most_of_budget() => Err(ProxyError::refuse(
                StatusCode::PAYLOAD_TOO_LARGE,
                format!(
                    "even compressed, the response exceeds the model proxy's memory for this \
                     sandbox, which is {} MiB; ask for a shorter response",
                    memory.read_limit() >> 20
                ),
            )),
            grown => grown,
        }
    }

    pub(crate) fn finish(self) -> Result<Overflow, ProxyError> {
        let compressed = self.0.finish().map_err(ProxyError::broken)?;
        Ok(Overflow(compressed.into()))
    }
}

/// A complete overflow.
#[derive(Clone)]
pub(crate) struct Overflow(Bytes);

impl Overflow {
    /// Decompresses one piece at a time, so that a slow client takes no more memory.
    pub(crate) fn into_pieces(self) -> io::Result<impl Iterator<Item = io::Result<Bytes>> + Send> {
        let mut decoder = zstd::Decoder::with_buffer(self.0.reader())?;
        Ok(std::iter::from_fn(move || {
            let mut piece = vec![0; PIECE_BYTES];
            match decoder.read(&mut piece) {
                Ok(0) => None,
                read => Some(read.map(|len| Bytes::from(piece).slice(..len))),
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::MemoryBudget;

    fn make_noise(seed: u32, len: usize) -> Vec<u8> {
        let mut noise = vec![0; len];
        let mut hasher = blake3::Hasher::new();
        hasher.update(&seed.to_le_bytes());
        hasher.finalize_xof().fill(&mut noise);
        noise
    }

    #[test]
    fn repeated_text_fits_a_small_budget_and_noise_is_refused_for_good() {
        let mut memory = MemoryBudget::new(COMPRESSOR_BYTES + (4 << 20)).begin_reservation();
        let mut writer = OverflowWriter::new(&mut memory).unwrap();
        let text = make_noise(0, 2 << 20);
        let events = Vec::from_iter((1..=16).map(|count| &text[..count << 17]));
        for event in &events {
            writer.append(event, &mut memory).unwrap();
        }
        let pieces = writer.finish().unwrap().into_pieces().unwrap();
        assert!(Vec::from_iter(pieces.map(Result::unwrap)).concat() == events.concat());

        let mut memory = MemoryBudget::new(COMPRESSOR_BYTES + (1 << 20)).begin_reservation();
        let mut writer = OverflowWriter::new(&mut memory).unwrap();
        let refusal = writer.append(&text, &mut memory).unwrap_err();
        assert!(
            refusal.to_string().contains("shorter response"),
            "{refusal}"
        );
    }
}
