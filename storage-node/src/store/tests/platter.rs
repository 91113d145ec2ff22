//! An in-memory disk with fault injection. A power failure loses unsynced writes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use fastrand::Rng;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::disk::{Disk, DiskSpace, Segment};

/// The unit of atomic writes.
const SECTOR: usize = 512;
/// A volume size that is never reached.
const UNLIMITED_BYTES: u64 = 1 << 50;
/// The limit on open segments: small, so that all tests exercise reopening.
const OPEN_MAX: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A write fails halfway.
    Write,
    /// A write succeeds but returns an error.
    WriteReported,
    /// A sync fails and, as on Linux, drops the dirty state: the data is still readable, but no later sync writes it.
    Sync,
    /// A sync succeeds but returns an error.
    SyncReported,
    /// There is no space for a new segment.
    Full,
    /// No more files can be opened.
    Files,
    /// A write succeeds but stores corrupt data.
    Rot,
    /// Removing a segment fails.
    Remove,
    /// Removing a segment succeeds but returns an error.
    RemoveReported,
}

#[derive(Clone, Default)]
struct State {
    files: BTreeMap<u64, File>,
    fault: Option<Fault>,
    /// A fault that starts after this many more writes, syncs, creations or removals.
    scheduled_fault: Option<(u64, Fault)>,
    /// Blocks syncs while set.
    syncs_blocked: bool,
    /// The number of syncs started.
    syncs: u64,
    /// Damaged segments that were renamed out of use.
    aside: Vec<u64>,
    /// Removed segments, which open handles can still read.
    removed: BTreeSet<u64>,
    /// An unreadable range: segment and offsets.
    unreadable: Option<(u64, Range<u64>)>,
    /// The volume size, if limited.
    volume: Option<u64>,
    /// Bytes used by other processes.
    foreign_bytes: u64,
    /// The size of the compaction reserve, if it was ever created.
    reserve: Option<u64>,
    /// Reserve bytes lent to the next segment.
    lent_reserve_bytes: u64,
}

impl State {
    fn space(&self) -> DiskSpace {
        let files = self.files.iter().filter(|(number, _)| !self.removed.contains(number));
        let segments: u64 = files.map(|(_, file)| file.cached.len() as u64).sum();
        let used_bytes =
            segments + self.foreign_bytes + self.reserve.unwrap_or(0) + self.lent_reserve_bytes;
        let volume_bytes = self.volume.unwrap_or(UNLIMITED_BYTES);
        let is_full = self.fault == Some(Fault::Full);
        let free_bytes = if is_full { 0 } else { volume_bytes.saturating_sub(used_bytes) };
        DiskSpace { volume_bytes, free_bytes, reserve_bytes: self.reserve }
    }
}

fn no_space() -> io::Error {
    rustix::io::Errno::NOSPC.into()
}

#[derive(Clone, Default)]
struct File {
    durable: Vec<u8>,
    /// What reads return, including unsynced writes.
    cached: Vec<u8>,
    /// Writes since the last sync.
    pending: Vec<(usize, Vec<u8>)>,
}

/// The in-memory disk. Clones share it, so it outlives the stores opened on it.
#[derive(Clone, Default)]
pub(crate) struct Platter(Arc<(Mutex<State>, Condvar)>);

fn put(bytes: &mut Vec<u8>, offset: usize, new: &[u8]) {
    if bytes.len() < offset + new.len() {
        bytes.resize(offset + new.len(), 0);
    }
    bytes[offset..offset + new.len()].copy_from_slice(new);
}

impl Platter {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.0.lock()
    }

    /// An independent copy of the disk, without its faults.
    pub(crate) fn fork(&self) -> Self {
        let state = State {
            fault: None,
            scheduled_fault: None,
            syncs_blocked: false,
            ..self.state().clone()
        };
        Self(Arc::new((Mutex::new(state), Condvar::new())))
    }

    /// A disk of `volume` bytes.
    pub(crate) fn of(volume: u64) -> Self {
        let platter = Self::default();
        platter.state().volume = Some(volume);
        platter
    }

    pub(crate) fn resize(&self, volume: u64) {
        self.state().volume = Some(volume);
    }

    /// Adjusts other processes' usage so that `bytes` are free.
    pub(crate) fn leave_free(&self, bytes: u64) {
        let mut state = self.state();
        state.foreign_bytes = 0;
        state.foreign_bytes = state.space().free_bytes.saturating_sub(bytes);
    }

    /// Removes the reserve, as on a volume from an earlier release.
    pub(crate) fn remove_reserve(&self) {
        self.state().reserve = None;
    }

    pub(crate) fn current_space(&self) -> DiskSpace {
        self.state().space()
    }

    /// Sets or clears the active fault.
    pub(crate) fn fail(&self, fault: Option<Fault>) {
        let mut state = self.state();
        (state.fault, state.scheduled_fault) = (fault, None);
    }

    pub(crate) fn fails(&self) -> bool {
        self.state().fault.is_some()
    }

    /// Starts `fault` after this many more writes, syncs, creations or removals.
    pub(crate) fn fail_later(&self, operations: u64, fault: Fault) {
        self.state().scheduled_fault = Some((operations, fault));
    }

    /// Counts an operation, and returns the active fault.
    fn due_fault(&self) -> Option<Fault> {
        let mut state = self.state();
        match &mut state.scheduled_fault {
            Some((0, fault)) => {
                state.fault = Some(*fault);
                state.scheduled_fault = None;
            }
            Some((operations, _)) => *operations -= 1,
            None => {}
        }
        state.fault
    }

    /// Makes a range of a segment unreadable.
    pub(crate) fn break_sector(&self, sector: Option<(u64, Range<u64>)>) {
        self.state().unreadable = sector;
    }

    /// Corrupts one byte of a segment.
    pub(crate) fn rot(&self, segment: u64, offset: u64) {
        let offset = usize::try_from(offset).unwrap();
        let mut state = self.state();
        let file = state.files.get_mut(&segment).unwrap();
        file.cached[offset] ^= 0x10;
        file.durable[offset] ^= 0x10;
    }

    /// Blocks or unblocks syncs.
    pub(crate) fn hold_syncs(&self, held: bool) {
        self.state().syncs_blocked = held;
        self.0.1.notify_all();
    }

    pub(crate) fn aside(&self) -> Vec<u64> {
        self.state().aside.clone()
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.state().syncs
    }

    /// Simulates a power failure: each unsynced sector is kept or lost at random.
    pub(crate) fn lose_power(&self, rng: &mut Rng) {
        for file in self.state().files.values_mut() {
            for (offset, bytes) in std::mem::take(&mut file.pending) {
                let mut from = 0;
                while from < bytes.len() {
                    let to = ((offset + from) / SECTOR + 1) * SECTOR - offset;
                    let to = to.min(bytes.len());
                    if rng.u64(..2) == 0 {
                        put(&mut file.durable, offset + from, &bytes[from..to]);
                    }
                    from = to;
                }
            }
            file.cached = file.durable.clone();
        }
    }
}

pub(crate) struct OpenFile(Platter, u64);

impl OpenFile {
    fn with<T>(&self, act: impl FnOnce(&mut File) -> T) -> T {
        act(self.0.state().files.get_mut(&self.1).unwrap())
    }
}

fn broken() -> io::Error {
    io::Error::other("the platter is broken")
}

impl Disk for Platter {
    type Segment = OpenFile;

    fn segments(&self) -> io::Result<Vec<u64>> {
        let state = self.state();
        Ok(state.files.keys().filter(|number| !state.removed.contains(number)).copied().collect())
    }

    fn create(&self, number: u64, bytes: u64, header: &[u8]) -> io::Result<OpenFile> {
        let fault = self.due_fault();
        if fault == Some(Fault::Files) {
            return Err(rustix::io::Errno::MFILE.into());
        }
        let mut state = self.state();
        let lent = std::mem::take(&mut state.lent_reserve_bytes);
        if bytes.saturating_sub(lent) > state.space().free_bytes {
            return Err(no_space());
        }
        let mut durable = vec![0; usize::try_from(bytes).unwrap()];
        put(&mut durable, 0, header);
        let file = File { cached: durable.clone(), durable, pending: Vec::new() };
        assert!(state.files.insert(number, file).is_none(), "{number} was there");
        Ok(OpenFile(self.clone(), number))
    }

    fn space(&self) -> io::Result<DiskSpace> {
        Ok(self.state().space())
    }

    fn reserve(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.state();
        let previous = state.reserve.unwrap_or(0);
        if bytes.saturating_sub(previous) > state.space().free_bytes {
            return Err(no_space());
        }
        state.reserve = Some(bytes);
        Ok(())
    }

    fn lend_reserve(&self) -> io::Result<()> {
        let mut state = self.state();
        state.lent_reserve_bytes = state.reserve.replace(0).unwrap_or(0);
        Ok(())
    }

    fn check_spare_files(&self) -> io::Result<()> {
        match self.state().fault {
            Some(Fault::Files) => Err(rustix::io::Errno::MFILE.into()),
            _ => Ok(()),
        }
    }

    fn open_max(&self) -> usize {
        OPEN_MAX
    }

    fn open(&self, number: u64) -> io::Result<OpenFile> {
        let state = self.state();
        if state.fault == Some(Fault::Files) {
            return Err(rustix::io::Errno::MFILE.into());
        }
        if state.removed.contains(&number) || !state.files.contains_key(&number) {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(OpenFile(self.clone(), number))
    }

    fn set_aside(&self, number: u64) -> io::Result<()> {
        let mut state = self.state();
        state.files.remove(&number).unwrap();
        state.aside.push(number);
        Ok(())
    }

    fn remove(&self, number: u64) -> io::Result<()> {
        let fault = self.due_fault();
        let mut state = self.state();
        if fault == Some(Fault::Remove) {
            return Err(broken());
        }
        assert!(state.files.contains_key(&number), "{number} was never there");
        state.removed.insert(number);
        if fault == Some(Fault::RemoveReported) { Err(broken()) } else { Ok(()) }
    }
}

impl Segment for OpenFile {
    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let fault = self.0.due_fault();
        let kept = if fault == Some(Fault::Write) { bytes.len() / 2 } else { bytes.len() };
        let offset = usize::try_from(offset).unwrap();
        let mut bytes = bytes[..kept].to_vec();
        if let (Some(Fault::Rot), Some(last)) = (fault, bytes.len().checked_sub(9)) {
            // Avoid the last bytes, which may be padding.
            bytes[last] ^= 0x10;
        }
        self.with(|file| {
            put(&mut file.cached, offset, &bytes);
            file.pending.push((offset, bytes));
        });
        match fault {
            Some(Fault::Write | Fault::WriteReported) => Err(broken()),
            _ => Ok(()),
        }
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        if let Some((segment, bad)) = &self.0.state().unreadable {
            let end = offset + length as u64;
            if *segment == self.1 && offset < bad.end && bad.start < end {
                return Err(rustix::io::Errno::IO.into());
            }
        }
        let offset = usize::try_from(offset).unwrap();
        let bytes = self.with(|file| file.cached.get(offset..offset + length).map(<[u8]>::to_vec));
        bytes.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn uncache(&self, _: u64, _: u64) {}

    fn sync(&self) -> io::Result<()> {
        let fault = self.0.due_fault().filter(|_| !self.0.state().syncs_blocked);
        let mut state = self.0.state();
        state.syncs += 1;
        while state.syncs_blocked {
            self.0.0.1.wait(&mut state);
        }
        // A fault may have been injected while the sync was blocked.
        let fault = fault.or(state.fault);
        let file = state.files.get_mut(&self.1).unwrap();
        let pending = std::mem::take(&mut file.pending);
        if fault != Some(Fault::Sync) {
            for (offset, bytes) in pending {
                put(&mut file.durable, offset, &bytes);
            }
        }
        match fault {
            Some(Fault::Sync | Fault::SyncReported) => Err(broken()),
            _ => Ok(()),
        }
    }

    fn length(&self) -> io::Result<u64> {
        Ok(self.with(|file| file.cached.len() as u64))
    }
}
