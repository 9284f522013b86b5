//! The free space of the state directory's file system, which sandboxes share with the store.
//! `host.rs` calls [`DiskSpace::share`] periodically; restores, merges and dumps to disk reserve
//! space with a [`Promise`], and images with an `ImagePromise`.
//!
//! The limits of all disks may exceed the free space. So each disk's *room*, the bytes that its
//! programs may still write, is a fair share of it. The *kept* space is for the store, but promises
//! and nearly empty disks may borrow part of it. See `docs/design/46-sandbox-disks.md`.

mod images;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::ErrorKind;

pub(crate) use self::images::ImagePromise;
use crate::disks::sandbox_disk::{BLOCK, Disk, DiskUsage};
use crate::error::{HostError, Obstacle, Result};
use crate::state::limits::read_available_bytes;

/// Space of deleted files that a disk image may keep, while the host has enough free space.
const TRIM_BYTES: u64 = 256 << 20;
/// The same when the host is short of space. It is not 0, since an image also holds ext4's tables.
const LEAST_TRIM_BYTES: u64 = 32 << 20;
/// The part of the kept space that one sandbox may fill in the store: a sixteenth.
const STORE_SHARE: u64 = 16;
/// The part of the kept space that nearly empty disks share, even if nothing is free: an eighth.
/// Small promises share another such part.
const SMALL_SHARE: u64 = 8;
/// A promise of at most a sixty-fourth of the kept space is small.
const SMALL_PROMISE: u64 = 64;
/// Free space and disks are read again if the free space changed by more than this meanwhile, and
/// by more than this part of the space beyond twice the kept one.
const STEADY_BYTES: u64 = 1 << 20;
const STEADY_PART: u64 = 256;
const READ_TRIES: usize = 8;
/// Unless space is short, a division holds one share back for each so many disks.
const DISKS_PER_SPARE_SHARE: usize = 8;
/// Unless space is short, a division lasts so long for each disk, up to the longest time.
const DIVISION_TIME_PER_DISK: Duration = Duration::from_millis(25);
const LONGEST_DIVISION_TIME: Duration = Duration::from_secs(10);
/// A division ends early once this part of its free space is gone: a sixteenth.
const DIVISION_DROP: u64 = 16;

/// A disk whose room ends so close to its limit has reached that limit.
const LIMIT_SLACK: u64 = 1 << 20;
/// Unused images yield to a disk whose room is less than this, or than what the disk has used.
const AMPLE_ROOM: u64 = 2 << 30;
/// A write may fail although a few blocks are left.
const FULL_ROOM: u64 = 16 * BLOCK;

/// The free space of one file system.
#[derive(Debug)]
pub struct DiskSpace {
    dir: PathBuf,
    /// Bytes that sandboxes leave to the store.
    kept: u64,
    /// Free bytes that belong to other software, and count as used.
    foreign: u64,
    promised: Mutex<Promised>,
    /// Locked while rooms are read and set.
    division: Mutex<Division>,
    /// The end of the last division, and the free bytes below which it ends sooner.
    term: Mutex<Option<(Instant, u64)>>,
    /// The bytes that those disks had taken, and that the host's disk did not have yet.
    unwritten: AtomicU64,
    /// The number of those disks.
    disks: AtomicU64,
    /// The last division has given a disk less room than its limit.
    is_squeezing: AtomicBool,
    /// The free bytes with which no such disk would be full soon, or 0.
    wanted_free: AtomicU64,
}

/// The result of the last [`DiskSpace::share`].
#[derive(Debug, Default)]
struct Division {
    disks: Vec<Disk>,
    /// The disks that [`DiskSpace::admit`] has added since.
    admitted: Vec<Disk>,
    spare: SpareRoom,
}

/// The free space that is in the room of no disk.
#[derive(Debug, Default, PartialEq, Eq)]
struct SpareRoom {
    bytes: u64,
    /// The most that one new disk gets. Without it, a disk gets its whole limit or nothing.
    share: Option<u64>,
}

impl SpareRoom {
    /// Returns the room of a new disk with `(used, limit)` bytes, or `None` if others must yield.
    fn take(&mut self, (used, limit): (u64, u64)) -> Option<u64> {
        let size = self.share.map_or(limit, |share| share.min(limit));
        let room = size.checked_sub(used)?;
        self.bytes = self.bytes.checked_sub(size)?;
        Some(room)
    }
}

/// The bytes of live [`Promise`]s, whether they are written yet or not.
#[derive(Debug, Default)]
struct Promised {
    small: u64,
    large: u64,
    /// The bytes that images have yet to write.
    images: u64,
    /// The bytes that images have borrowed, written or not.
    borrowed: u64,
}

impl Promised {
    fn total(&self) -> u64 {
        self.small + self.large + self.images
    }

    fn select(&mut self, is_small: bool) -> &mut u64 {
        if is_small {
            &mut self.small
        } else {
            &mut self.large
        }
    }
}

/// Space set aside until this is dropped. Other promises respect it at once; the disks' rooms
/// shrink only at the next [`DiskSpace::share`].
#[derive(Debug)]
pub struct Promise {
    space: Arc<DiskSpace>,
    bytes: u64,
}

impl Drop for Promise {
    fn drop(&mut self) {
        let is_small = self.space.is_small(self.bytes);
        *self.space.promised.lock().select(is_small) -= self.bytes;
    }
}

impl DiskSpace {
    /// Watches the file system of `dir`, of which `kept` bytes are the store's.
    pub fn new(dir: &Path, kept: u64) -> Self {
        Self {
            dir: dir.to_owned(),
            kept,
            foreign: 0,
            promised: Mutex::default(),
            division: Mutex::default(),
            term: Mutex::default(),
            unwritten: AtomicU64::new(0),
            disks: AtomicU64::new(0),
            is_squeezing: AtomicBool::new(false),
            wanted_free: AtomicU64::new(0),
        }
    }

    /// Leaves so many bytes to other software.
    pub(crate) fn without(self, foreign: u64) -> Self {
        Self { foreign, ..self }
    }

    /// Returns the free space of the file system, without the part of other software.
    pub fn read_free_bytes(&self) -> Result<u64> {
        Ok(self.read_all_free_bytes()?.saturating_sub(self.foreign))
    }

    /// Returns the words that follow a figure of free space, if `df` shows more.
    pub fn describe_foreign(&self) -> String {
        match self.foreign >> 20 {
            0 => String::new(),
            mib => format!(" beyond the {mib} MiB of --leave-disk"),
        }
    }

    /// Returns the free space as `df` shows it.
    pub fn read_all_free_bytes(&self) -> Result<u64> {
        read_available_bytes(&self.dir)
    }

    /// Returns the free bytes below which sandboxes or the store lack space.
    pub(crate) fn count_wanted_free(&self) -> u64 {
        let ample = 2 * self.kept + self.promised.lock().total();
        self.wanted_free.load(Relaxed).max(ample)
    }

    /// Returns whether fewer than a fiftieth of the file system's inodes are free.
    pub fn lacks_inodes(&self) -> bool {
        rustix::fs::statvfs(&self.dir).is_ok_and(|disk| disk.f_favail < disk.f_files / 50)
    }

    /// Returns whether less than twice the kept space is free.
    pub fn is_short(&self) -> Result<bool> {
        Ok(self.read_free_bytes()? / 2 < self.kept)
    }

    /// Returns whether sandboxes and turns have less than half of the kept space left to them.
    pub fn is_tight(&self) -> Result<bool> {
        Ok(self.read_free_bytes()?.saturating_sub(self.kept) < self.kept / 2)
    }

    /// Returns whether half of the kept space is gone.
    pub fn is_exhausted(&self) -> Result<bool> {
        Ok(self.read_free_bytes()? < self.kept / 2)
    }

    /// Returns the part of the free space that sandboxes have reserved or are about to write.
    pub fn count_unwritten(&self) -> u64 {
        self.unwritten.load(Relaxed)
    }

    /// Returns whether a disk may fill below its limit.
    pub(crate) fn is_squeezing(&self) -> bool {
        self.is_squeezing.load(Relaxed)
    }

    fn is_small(&self, bytes: u64) -> bool {
        bytes <= self.kept / SMALL_PROMISE
    }

    /// Sets space aside for `what`. Large promises may take half of the space kept for the store.
    /// Small ones have a part of the other half, so that large ones cannot crowd them out.
    pub fn promise(self: &Arc<Self>, bytes: u64, what: &str) -> Result<Promise> {
        self.promise_from(self.read_free_bytes()?, bytes, what)
    }

    /// Sets space aside for a disk with contents to write, and with space that its files have
    /// `reserved`. Blocks.
    pub(crate) fn promise_disk(self: &Arc<Self>, contents: u64, reserved: u64) -> Result<Promise> {
        let mut free = self.read_free_bytes()?;
        // Reserved space stays free on the host, so it would be promised to any number of forks.
        if !self.is_small(reserved) {
            let disks = {
                let division = self.division.lock();
                [division.disks.as_slice(), &division.admitted].concat()
            };
            let usages = disks.iter().filter_map(read_usage);
            free = free.saturating_sub(usages.map(|usage| usage.count_unwritten()).sum());
        }
        self.promise_from(free, contents + reserved, "the checkpoint")
    }

    fn promise_from(self: &Arc<Self>, free: u64, bytes: u64, what: &str) -> Result<Promise> {
        let is_small = self.is_small(bytes);
        let mut promised = self.promised.lock();
        let mut left = free.saturating_sub(promised.total() + self.kept / 2);
        if is_small {
            let own_part = free
                .saturating_sub(self.kept / 4)
                .min(self.kept / SMALL_SHARE);
            left = left.max(own_part.saturating_sub(promised.small));
        }
        if bytes <= left {
            *promised.select(is_small) += bytes;
            let space = self.clone();
            return Ok(Promise { space, bytes });
        }
        Err(HostError::new(
            ErrorKind::Unavailable,
            format!(
                "{what} needs {} MiB on the disk of {}, which has {} MiB left for it{}; remove \
                 sandboxes or add space",
                bytes.div_ceil(1 << 20),
                self.dir.display(),
                left >> 20,
                self.describe_foreign()
            ),
        ))
    }

    /// Begins a turn of the sandbox that has already `taken` so many bytes of the kept space.
    ///
    /// The turn may take half of what is left to it, so that a later and smaller one still finds
    /// something.
    pub fn begin_turn(self: &Arc<Self>, taken: &Arc<AtomicU64>) -> TurnShare {
        let all = self.kept / STORE_SHARE;
        TurnShare {
            space: self.clone(),
            taken: taken.clone(),
            left: all.saturating_sub(taken.load(Relaxed)) / 2,
        }
    }

    /// Reads the free space and the disks' use, and retries while the free space changes. A write
    /// between the two reads would count twice.
    fn read_together<'a>(&self, disks: &'a [Disk]) -> Result<(u64, Vec<(&'a Disk, DiskUsage)>)> {
        let mut before = self.read_free_bytes()?;
        let mut tries = 1;
        loop {
            let usages = disks
                .iter()
                .filter_map(|disk| Some((disk, read_usage(disk)?)));
            let usages = usages.collect();
            let free = self.read_free_bytes()?;
            let steady = STEADY_BYTES.max(free.saturating_sub(2 * self.kept) / STEADY_PART);
            if free.abs_diff(before) <= steady || tries == READ_TRIES {
                return Ok((free, usages));
            }
            before = free;
            tries += 1;
        }
    }

    /// Returns whether the last division is too old, or the free space has dropped since.
    pub fn is_share_due(&self) -> bool {
        let Some((end, least_free)) = *self.term.lock() else {
            return true;
        };
        let free = self.read_free_bytes().unwrap_or(0);
        Instant::now() >= end || free.saturating_sub(self.promised.lock().total()) < least_free
    }

    /// Gives a new disk its room from the space that the last division has held back. It reads no
    /// other disk. Returns false if the caller has to [`Self::share`] instead. Blocks.
    pub(crate) fn admit(&self, disk: Disk) -> bool {
        let mut division = self.division.lock();
        let usage = read_usage(&disk).filter(|_| !self.is_share_due());
        let Some(room) = usage.and_then(|usage| division.spare.take(usage.count_charge())) else {
            return false;
        };
        // A division begins the watch for disks that fill below their limits.
        if !self.is_squeezing() && usage.is_some_and(|usage| usage.is_squeezed_by(room)) {
            return false;
        }
        let is_set = disk.set_room(room / BLOCK * BLOCK).is_ok();
        division.admitted.push(disk);
        is_set
    }

    /// Gives each sandbox's disk room up to its limit, or a fair share if there is less.
    pub fn share(&self, disks: &[Disk]) -> Result<()> {
        let mut division = self.division.lock();
        // The caller's list may be older than an admission.
        let mut disks = [disks, &std::mem::take(&mut division.admitted)].concat();
        disks.sort_unstable_by(|a, b| a.root().as_os_str().cmp(b.root().as_os_str()));
        disks.dedup_by(|a, b| a.root().as_os_str() == b.root().as_os_str());
        disks.clone_into(&mut division.disks);
        let (all_free, shared) = self.read_together(&disks)?;
        let free = all_free;
        let promised = self.promised.lock().total();
        let is_short = free / 2 < self.kept;
        let unpromised = free.saturating_sub(promised);
        let unwritten = shared.iter().map(|(_, usage)| usage.count_unwritten());
        let unwritten = unwritten.sum();
        self.unwritten.store(unwritten, Relaxed);
        self.disks.store(shared.len() as u64, Relaxed);
        let taken = self.kept + promised + unwritten;
        let uses = shared.iter().map(|(_, usage)| usage.count_charge());
        let uses: Vec<(u64, u64)> = uses.collect();
        let lendable = unpromised.saturating_sub(unwritten);
        let free = free.saturating_sub(taken);
        let spares = if is_short {
            0
        } else {
            uses.len() / DISKS_PER_SPARE_SHARE
        };
        let (mut rooms, spare) = divide_with_spares(free, self.kept / SMALL_SHARE, &uses, spares);
        if self.foreign > 0 {
            // Nearly empty disks borrow from the kept space, which other software may have taken.
            rooms = share_fairly(lendable, &rooms);
        }
        division.spare = spare;
        let time = (DIVISION_TIME_PER_DISK * uses.len() as u32).min(LONGEST_DIVISION_TIME);
        let least_free = unpromised.saturating_sub(free / DIVISION_DROP);
        *self.term.lock() = (!is_short).then(|| (Instant::now() + time, least_free));
        // Deleted files keep their space on the host until a trim. Trim sooner if space is short.
        let trim_above = (free / 4).clamp(LEAST_TRIM_BYTES, TRIM_BYTES);
        let mut changes: Vec<_> = shared.iter().zip(rooms).collect();
        let is_squeezing = (changes.iter()).any(|((_, usage), room)| usage.is_squeezed_by(*room));
        self.is_squeezing.store(is_squeezing, Relaxed);
        let lacking = changes
            .iter()
            .map(|((_, usage), room)| usage.count_lack(*room));
        let lacking: u64 = lacking.sum();
        let wanted = if lacking == 0 { 0 } else { all_free + lacking };
        self.wanted_free.store(wanted, Relaxed);
        // Shrink rooms before growing others (`false` sorts first), so no space is given out twice.
        changes.sort_by_key(|((_, usage), room)| *room > usage.room);
        for ((disk, usage), room) in changes {
            if let Err(e) = adjust_disk(disk, usage, room, trim_above) {
                tracing::debug!(disk = %disk.root().display(), error = %e, "cannot adjust a disk");
            }
        }
        Ok(())
    }
}

impl DiskUsage {
    /// Returns whether the host lets the disk fill below its limit.
    pub(crate) fn is_squeezed(&self) -> bool {
        self.is_squeezed_by(self.room)
    }

    fn is_squeezed_by(&self, room: u64) -> bool {
        self.used + room + LIMIT_SLACK < self.limit
    }

    /// Returns by how much a room is less than ample, if the host is the cause.
    fn count_lack(&self, room: u64) -> u64 {
        let ample = (self.used.max(AMPLE_ROOM)).min(self.limit.saturating_sub(self.used));
        match self.is_squeezed_by(room) {
            true => ample.saturating_sub(room),
            false => 0,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.room < FULL_ROOM
    }

    /// Bytes that programs have written or reserved, and that the host's disk does not have yet.
    fn count_unwritten(&self) -> u64 {
        // The difference is too low once programs have deleted or overwritten files of the base.
        let missing = self.used.saturating_sub(self.allocated + self.base);
        missing.max(self.delayed)
    }

    /// Returns the used bytes and the limit, both without the part of the base that counts for
    /// other disks.
    fn count_charge(&self) -> (u64, u64) {
        let own = self.allocated + self.count_unwritten() + self.base / self.sharers.max(1);
        let relief = self.used.saturating_sub(own);
        (self.used - relief, self.limit.saturating_sub(relief))
    }
}

/// Reads a disk's use. None if it is absent, being removed or unreadable.
fn read_usage(disk: &Disk) -> Option<DiskUsage> {
    disk.read_usage().unwrap_or_else(|e| {
        tracing::debug!(disk = %disk.root().display(), error = %e, "cannot read a disk's use");
        None
    })
}

fn adjust_disk(disk: &Disk, usage: &DiskUsage, room: u64, trim_above: u64) -> std::io::Result<()> {
    // Whole blocks, as the kernel counts them.
    let room = room / BLOCK * BLOCK;
    if room != usage.room {
        disk.set_room(room)?;
    }
    if usage.allocated > usage.used + trim_above {
        disk.trim()?;
    }
    Ok(())
}

/// As [`divide_room`], but holds the shares of so many `spares` back for new disks.
fn divide_with_spares(
    free: u64,
    small: u64,
    disks: &[(u64, u64)],
    spares: usize,
) -> (Vec<u64>, SpareRoom) {
    let all = [disks, &vec![(0, u64::MAX); spares]].concat();
    let mut rooms = divide_room(free, small, &all);
    let share = rooms.drain(disks.len()..).min();
    let bytes = free.saturating_sub(rooms.iter().sum());
    (rooms, SpareRoom { bytes, share })
}

/// Divides free space among disks of which each has `(used, limit)` bytes. Returns the room of
/// each.
///
/// Used bytes count against a disk's share, or a growing disk would take nearly all space. Even if
/// nothing is free, each disk may grow to an equal part of `small` bytes.
fn divide_room(free: u64, small: u64, disks: &[(u64, u64)]) -> Vec<u64> {
    let small = small / (disks.len() as u64).max(1);
    let least = |(used, limit): &(u64, u64)| small.min(*limit).saturating_sub(*used);
    let mut rooms: Vec<u64> = disks.iter().map(least).collect();
    // Disks that do not use more than their share.
    let mut open: Vec<usize> = (0..disks.len()).collect();
    loop {
        let used: u64 = open.iter().map(|at| disks[*at].0).sum();
        let limits: Vec<u64> = open.iter().map(|at| disks[*at].1).collect();
        let shares = share_fairly(free.saturating_add(used), &limits);
        let fits = |(at, share): (&usize, &u64)| disks[*at].0 <= *share;
        if open.iter().zip(&shares).all(fits) {
            for (at, share) in open.iter().zip(shares) {
                rooms[*at] = rooms[*at].max(share - disks[*at].0);
            }
            return rooms;
        }
        let kept = open.iter().zip(&shares).filter(|pair| fits(*pair));
        open = kept.map(|(at, _)| *at).collect();
    }
}

/// Divides `available` with max-min fairness: small demands are met in full, and the larger ones
/// share the rest equally.
fn share_fairly(available: u64, wants: &[u64]) -> Vec<u64> {
    let mut order: Vec<usize> = (0..wants.len()).collect();
    order.sort_unstable_by_key(|at| wants[*at]);
    let (mut left, mut shares) = (available, vec![0; wants.len()]);
    for (served, at) in order.into_iter().enumerate() {
        shares[at] = wants[at].min(left / (wants.len() - served) as u64);
        left -= shares[at];
    }
    shares
}

/// The space that one turn may still take in an embedded store when the disk is nearly full.
///
/// A sandbox that rewrites all its files in every turn would otherwise fill the disk through the
/// store.
#[derive(Debug)]
pub struct TurnShare {
    space: Arc<DiskSpace>,
    /// Bytes that the sandbox's turns have added since the disk is nearly full.
    taken: Arc<AtomicU64>,
    left: u64,
}

impl TurnShare {
    /// Takes space for chunks that are about to be sent to the store.
    pub fn take(&mut self, bytes: u64) -> Result<()> {
        let space = &self.space;
        if space.read_free_bytes()? >= space.kept.saturating_add(bytes) {
            self.taken.store(0, Relaxed);
            return Ok(());
        }
        if let Some(left) = self.left.checked_sub(bytes) {
            self.left = left;
            self.taken.fetch_add(bytes, Relaxed);
            return Ok(());
        }
        Err(HostError::new(
            ErrorKind::Unavailable,
            format!(
                "the disk of {} is nearly full: only small turns are committed; delete files or \
                 checkpoints, or add space",
                space.dir.display()
            ),
        )
        .hindered_by(Obstacle::DiskFull))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scarce_space_is_shared_fairly_and_never_exceeded() {
        assert_eq!(share_fairly(100, &[10, 20, 30]), [10, 20, 30]);
        assert_eq!(share_fairly(60, &[100, 10, 100]), [25, 10, 25]);
        assert_eq!(share_fairly(0, &[5, 5]), [0, 0]);
        assert_eq!(share_fairly(5, &[]), [0; 0]);
        assert_eq!(
            share_fairly(7, &[u64::MAX, u64::MAX]).iter().sum::<u64>(),
            7
        );
    }

    #[test]
    fn disk_that_is_filled_bit_by_bit_leaves_room_to_the_others() {
        assert_eq!(divide_room(400, 0, &[(0, 256), (0, 256)]), [200, 200]);
        let (mut free, mut hog) = (400, 0);
        for _ in 0..100 {
            let room = divide_room(free, 0, &[(0, 256), (hog, 256)])[1];
            (free, hog) = (free - room / 2, hog + room / 2);
        }
        assert!(free >= 200, "{free}");
        // One that has more than its share keeps it, and the others divide the rest.
        assert_eq!(
            divide_room(60, 0, &[(300, 300), (10, 300), (0, 300)]),
            [0, 25, 35]
        );
        assert_eq!(divide_room(0, 0, &[(5, 4)]), [0]);
    }

    #[test]
    fn new_disks_get_the_shares_that_were_held_back_and_no_more() {
        let (rooms, mut spare) = divide_with_spares(1000, 0, &[(0, 500); 8], 2);
        assert_eq!(rooms, [100; 8]);
        assert_eq!(spare.take((101, 500)), None, "it is beyond its share");
        assert_eq!(spare.take((30, 500)), Some(70));
        assert_eq!(spare.take((0, 60)), Some(60));
        assert_eq!(spare.take((0, 500)), None);
        // Without spare shares, only space that no other disk wants is left.
        let (rooms, mut spare) = divide_with_spares(1000, 0, &[(0, 400)], 0);
        assert_eq!(rooms, [400]);
        assert_eq!([(); 2].map(|()| spare.take((0, 400))), [Some(400), None]);
    }

    #[test]
    fn disk_with_little_on_it_can_be_written_although_nothing_is_free() {
        assert_eq!(
            divide_room(0, 40, &[(100, 256), (3, 256), (0, 5), (0, 256)]),
            [0, 7, 5, 10]
        );
        assert_eq!(divide_room(100, 40, &[(0, 256), (0, 256)]), [50, 50]);
    }

    #[test]
    fn forks_are_charged_for_their_own_writes_and_a_part_of_their_base() {
        let fork = |used, allocated, delayed| DiskUsage {
            limit: 2000,
            used,
            allocated,
            room: 0,
            delayed,
            base: 1000,
            sharers: 20,
        };
        for (usage, unwritten, charge) in [
            (fork(1000, 0, 0), 0, (50, 1050)),
            (fork(1030, 10, 20), 20, (80, 1050)),
            // It has allocated space without writing to it.
            (fork(1100, 0, 0), 100, (150, 1050)),
            // It has deleted all files of the base, and writes new ones.
            (fork(300, 100, 200), 200, (300, 2000)),
        ] {
            assert_eq!(usage.count_unwritten(), unwritten, "{usage:?}");
            assert_eq!(usage.count_charge(), charge, "{usage:?}");
        }
        let mut disks = vec![fork(1000, 0, 0).count_charge(); 20];
        disks.push((0, 2000));
        assert_eq!(divide_room(1100, 0, &disks)[19..], [50, 100]);
    }

    #[test]
    fn promise_beyond_the_free_space_is_refused_and_counts_until_it_is_dropped() {
        let dir = tempfile::tempdir().expect("a directory");
        let space = Arc::new(DiskSpace::new(dir.path(), 0));
        let free = space.read_free_bytes().expect("read");
        let most = space.promise(free / 4 * 3, "a test").expect("promised");
        let refused = space.promise(free / 4 * 3, "a test").expect_err("too much");
        assert_eq!(refused.kind, ErrorKind::Unavailable);
        drop(most);
        space.promise(free / 4 * 3, "a test").expect("free again");
    }

    #[test]
    fn large_promises_leave_a_bounded_part_to_small_ones() {
        const KEPT: u64 = 64 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let space = Arc::new(DiskSpace::new(dir.path(), KEPT));
        // Large restores that have begun to write count both as promised and as used.
        space.promised.lock().large = 1 << 60;
        let promise = |bytes| space.promise(bytes, "a test");
        let small = KEPT / SMALL_PROMISE;
        promise(small + 1).expect_err("not small");
        let granted: Vec<_> = (0..100).map_while(|_| promise(small).ok()).collect();
        assert_eq!(granted.len() as u64 * small, KEPT / SMALL_SHARE);
        drop(granted);
        promise(small).expect("free again");
    }

    #[test]
    fn large_turn_on_a_nearly_full_disk_is_refused_and_a_small_one_is_not() {
        let dir = tempfile::tempdir().expect("a directory");
        let space = Arc::new(DiskSpace::new(dir.path(), 1 << 60));
        let (part, taken) = ((1 << 60) / STORE_SHARE, Arc::default());
        let take = |bytes| space.begin_turn(&taken).take(bytes);
        take(part).expect_err("more than half");
        take(part / 2).expect("half");
        take(part / 2).expect_err("half of the rest is less");
        take(part / 8).expect("small");
    }
}
