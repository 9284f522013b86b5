//! Searches and changes the private memory of a frozen process, for `databases`.

use crate::pagemap::{open_pagemap, parse_range, select_pages};
use crate::processes::read_lossy;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

const WORD: usize = 8;
const PAGE: u64 = 4096;
/// The pages that are read at once.
const BATCH_PAGES: u64 = 1024;
/// The most address space that is searched. Beyond it lie the shadow maps of sanitizers.
const MAX_SEARCHED_BYTES: u64 = 1 << 40;
const MAX_MATCHES: usize = 1 << 20;

/// Two neighbouring words of memory.
pub(crate) type WordPair = [u64; 2];

pub(crate) struct ProcessMemory {
    memory: File,
    /// The runs of private, writable pages that have content.
    written: Vec<Range<u64>>,
}

impl ProcessMemory {
    pub(crate) fn open(pid: i32) -> io::Result<Self> {
        let smaps = read_lossy(format!("/proc/{pid}/smaps")).ok_or(io::ErrorKind::NotFound)?;
        let pagemap = open_pagemap(pid)?;
        let mut areas = list_written_areas(&smaps);
        areas.sort_by_key(|area| area.end - area.start);
        let (mut written, mut searched) = (Vec::new(), 0);
        for area in areas {
            searched += area.end - area.start;
            if searched <= MAX_SEARCHED_BYTES {
                // Reading the other pages would make them exist.
                add_runs(
                    &mut written,
                    select_pages(&pagemap, &area, |_, e| e.has_content())?,
                );
            }
        }
        let path = format!("/proc/{pid}/mem");
        let memory = File::options().read(true).write(true).open(path)?;
        Ok(Self { memory, written })
    }

    /// Returns the aligned pairs that match, by their address.
    pub(crate) fn find_pairs(
        &self,
        matches: impl Fn(WordPair) -> bool,
    ) -> io::Result<HashMap<u64, WordPair>> {
        let mut found = HashMap::new();
        let mut bytes = vec![0; (BATCH_PAGES * PAGE) as usize];
        for run in &self.written {
            let mut previous = None;
            for start in run.clone().step_by(bytes.len()) {
                let len = (run.end - start).min(BATCH_PAGES * PAGE) as usize;
                self.memory.read_exact_at(&mut bytes[..len], start)?;
                for (index, word) in read_words(&bytes[..len]).enumerate() {
                    if let Some(first) = previous.replace(word)
                        && matches([first, word])
                    {
                        found.insert(start + (index * WORD) as u64 - WORD as u64, [first, word]);
                    }
                }
                if found.len() > MAX_MATCHES {
                    return Err(io::Error::other(format!(
                        "its memory has more than {MAX_MATCHES} matches"
                    )));
                }
            }
        }
        Ok(found)
    }

    pub(crate) fn write_pair(&self, address: u64, pair: WordPair) -> io::Result<()> {
        let bytes = pair.map(u64::to_ne_bytes);
        self.memory.write_all_at(bytes.as_flattened(), address)
    }
}

fn read_words(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let (words, _) = bytes.as_chunks::<WORD>();
    words.iter().map(|word| u64::from_ne_bytes(*word))
}

/// Lists the private, writable areas in `/proc/PID/smaps` that the process has written to.
fn list_written_areas(smaps: &str) -> Vec<Range<u64>> {
    let (mut areas, mut area) = (Vec::new(), None);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match (words.next().unwrap_or_default(), words.next()) {
            ("Anonymous:" | "Swap:", Some(kib)) if kib != "0" => areas.extend(area.take()),
            (field, _) if field.ends_with(':') => {}
            (range, access) => {
                let is_private = matches!(access, Some("rw-p" | "rwxp"));
                area = parse_range(range).filter(|_| is_private);
            }
        }
    }
    areas
}

/// Joins runs that touch, so that a pair is found across the border of two areas.
fn add_runs(runs: &mut Vec<Range<u64>>, more: Vec<Range<u64>>) {
    for run in more {
        match runs.last_mut() {
            Some(last) if last.end == run.start => last.end = run.end,
            _ => runs.push(run),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_areas_with_own_pages_are_searched() {
        let smaps = "1000-3000 rw-p 0 0:0 0 [heap]\nAnonymous: 4 kB\nSwap: 4 kB\n\
                     3000-4000 rw-s 0 0:5 7 /db-shm\nAnonymous: 4 kB\n\
                     4000-9000 rw-p 0 0:0 0\nAnonymous: 0 kB\nSwap: 0 kB\n\
                     a000-b000 rw-p 0 0:0 0\nAnonymous: 0 kB\nSwap: 4 kB\n";
        assert_eq!(list_written_areas(smaps), [0x1000..0x3000, 0xa000..0xb000]);
    }
}
