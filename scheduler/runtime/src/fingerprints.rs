//! Keyed fingerprints of pages, by which a dump finds unchanged pages without write tracking.
//! Restores take them too: see `docs/design/121-memory-without-tracking.md`.

use crate::userfault::PAGE;
use ring::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::fmt;

const PAGE_BYTES: usize = PAGE as usize;

/// The secret of one instance. With it or with fingerprints, a program could make pages collide, so
/// neither may get into a file, a log or a checkpoint.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct FingerprintKey([u8; 16]);

/// Two different pages have the same one with a chance below 2^-119.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Fingerprint([u8; 16]);

/// Takes fingerprints with one key.
pub(crate) struct Fingerprinter(LessSafeKey);

/// The fingerprints of some stored pages, by the name of their pack and their place in it.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct PackPrints(HashMap<[u8; 32], Vec<Option<Fingerprint>>>);

impl FingerprintKey {
    pub(crate) fn draw() -> Self {
        Self(rand::random())
    }
}

impl fmt::Debug for FingerprintKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FingerprintKey")
    }
}

impl Fingerprinter {
    pub(crate) fn new(key: FingerprintKey) -> Self {
        let key = UnboundKey::new(&AES_128_GCM, &key.0).expect("the key has 128 bits");
        Self(LessSafeKey::new(key))
    }

    /// Returns the fingerprint of each whole page.
    pub(crate) fn print_pages(&self, pages: &[u8]) -> Vec<Fingerprint> {
        let pages = pages.as_chunks::<PAGE_BYTES>().0.iter();
        pages.map(|page| self.print_page(*page)).collect()
    }

    /// The tag of AES-GCM with a fixed nonce is a universal hash. The ciphertext is dropped.
    fn print_page(&self, mut page: [u8; PAGE_BYTES]) -> Fingerprint {
        let nonce = Nonce::assume_unique_for_key([0; 12]);
        let tag = (self.0).seal_in_place_separate_tag(nonce, Aad::empty(), &mut page);
        let mut print = [0; 16];
        print.copy_from_slice(tag.expect("a page is not too long").as_ref());
        Fingerprint(print)
    }
}

impl PackPrints {
    /// Adds the fingerprints of the pages from `offset` of a pack on.
    pub(crate) fn note(&mut self, pack: [u8; 32], offset: u32, prints: &[Fingerprint]) {
        let Some(first) = find_page(offset) else {
            return;
        };
        let known = self.0.entry(pack).or_default();
        known.resize(known.len().max(first + prints.len()), None);
        for (place, print) in known[first..].iter_mut().zip(prints) {
            *place = Some(*print);
        }
    }

    /// Returns those of `len` bytes from `offset` of a pack on, up to the last known one.
    pub(crate) fn find(&self, pack: &[u8; 32], offset: u32, len: u64) -> &[Option<Fingerprint>] {
        let known = self.0.get(pack).zip(find_page(offset));
        let rest = known.and_then(|(known, first)| known.get(first..));
        let rest = rest.unwrap_or_default();
        &rest[..rest.len().min((len / PAGE) as usize)]
    }
}

fn find_page(offset: u32) -> Option<usize> {
    let offset = offset as usize;
    (offset.is_multiple_of(PAGE_BYTES)).then_some(offset / PAGE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_byte_of_a_page_and_the_key_change_its_fingerprint() {
        let [one, other] = [(); 2].map(|()| Fingerprinter::new(FingerprintKey::draw()));
        let mut page = [0; PAGE_BYTES];
        let print = one.print_page(page);
        assert!(one.print_page(page) == print && other.print_page(page) != print);
        for at in 0..PAGE_BYTES {
            page[at] = 1 << (at % 8);
            assert!(one.print_page(page) != print, "byte {at}");
            page[at] = 0;
        }
    }

    #[test]
    fn only_noted_pages_of_a_pack_have_fingerprints() {
        let [first, second] = [1, 2].map(|byte| Fingerprint([byte; 16]));
        let (mut prints, pack) = (PackPrints::default(), [7; 32]);
        prints.note(pack, 2 << 12, &[first, second]);
        prints.note(pack, 100, &[second]);
        assert!(prints.find(&pack, 0, 3 * PAGE) == [None, None, Some(first)]);
        assert!(prints.find(&pack, 3 << 12, 9 * PAGE) == [Some(second)]);
        for (pack, offset) in [(pack, 9 << 12), (pack, (2 << 12) + 1), ([8; 32], 2 << 12)] {
            assert!(prints.find(&pack, offset, PAGE).is_empty());
        }
    }
}
