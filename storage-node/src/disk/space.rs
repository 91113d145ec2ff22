//! Disk space accounting: divides a volume between writers and compaction. No I/O.
//!
//! Segments are append-only, so compaction must write live data before it frees space. Unless it can write when others
//! cannot, a full disk stays full whatever is deleted. Part of the volume is therefore a **reserve**, held as a file so
//! that other processes cannot use it.

/// Space that must stay free after a new segment is created. The index shares the volume; without space it fails and
/// cannot reopen, which blocks reads too.
pub(crate) const SPARE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 64 << 20 };
/// Space that compaction leaves free when there is no reserve: on a small volume, on one filled by an earlier release,
/// or when other processes took the space.
const SPARE_BYTES_MIN: u64 = SPARE_BYTES / 2;
/// The reserve is one segment, the most that compaction rewrites before it frees one. On a small volume it is capped at
/// the space beyond the first segment divided by this.
const RESERVE_DIVISOR: u64 = 8;
/// Space is scarce when fewer than this many segments fit. The reserve is created only then.
const SCARCE_SEGMENTS: u64 = 16;
/// The reported capacity changes in steps of the volume size divided by this, because each change is replicated.
const CAPACITY_STEPS: u64 = 128;
/// Record headers and the unusable tail take up a segment's size divided by this.
const OVERHEAD_DIVISOR: u64 = 32;

/// A measurement of a volume's space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DiskSpace {
    pub(crate) volume_bytes: u64,
    pub(crate) free_bytes: u64,
    /// The size of the compaction reserve; `None` if it was never created.
    pub(crate) reserve_bytes: Option<u64>,
}

impl DiskSpace {
    /// The target size of the reserve.
    pub(crate) fn reserve_wanted(&self, segment_bytes: u64) -> u64 {
        let remaining = self.volume_bytes.saturating_sub(SPARE_BYTES + segment_bytes);
        segment_bytes.min(remaining / RESERVE_DIVISOR)
    }

    fn reserve_shortfall(&self, segment_bytes: u64) -> u64 {
        self.reserve_wanted(segment_bytes).saturating_sub(self.reserve_bytes.unwrap_or(0))
    }

    /// Whether space for chunks will soon run out.
    pub(crate) fn is_scarce(&self, segment_bytes: u64) -> bool {
        self.for_chunks(segment_bytes) < segment_bytes.saturating_mul(SCARCE_SEGMENTS)
    }

    /// Whether the reserve needs to be created or refilled, and there is space for it.
    pub(crate) fn can_reserve(&self, segment_bytes: u64) -> bool {
        let shortfall = self.reserve_shortfall(segment_bytes);
        let is_lent = self.is_lent(segment_bytes);
        // Refilling a lent reserve takes priority, because compaction needs it to free space.
        let spare_bytes = if is_lent { SPARE_BYTES_MIN } else { SPARE_BYTES };
        let is_due = shortfall > 0 && (is_lent || self.is_scarce(segment_bytes));
        is_due && self.free_bytes >= shortfall.saturating_add(spare_bytes)
    }

    /// Whether compaction has used the reserve and not yet refilled it. Until then, free space in segments belongs to
    /// compaction too.
    pub(crate) fn is_lent(&self, segment_bytes: u64) -> bool {
        self.reserve_bytes.is_some() && self.reserve_shortfall(segment_bytes) > 0
    }

    /// Bytes available to new segments for ordinary writes.
    pub(crate) fn for_chunks(&self, segment_bytes: u64) -> u64 {
        self.free_bytes.saturating_sub(SPARE_BYTES + self.reserve_shortfall(segment_bytes))
    }

    /// Bytes available to new segments for compaction.
    pub(crate) fn for_compaction(&self) -> u64 {
        let free = self.free_bytes.saturating_sub(SPARE_BYTES_MIN);
        free.saturating_add(self.reserve_bytes.unwrap_or(0))
    }

    /// The chunk capacity to report, given the size of the existing segments and the last reported value. Decreases
    /// apply at once; increases only once they reach two steps.
    pub(crate) fn reported_capacity(
        &self,
        segments_bytes: u64,
        segment_bytes: u64,
        last_reported: Option<u64>,
    ) -> u64 {
        let total_bytes = segments_bytes.saturating_add(self.for_chunks(segment_bytes));
        let usable = total_bytes - total_bytes / OVERHEAD_DIVISOR;
        let step = (self.volume_bytes / CAPACITY_STEPS).max(1);
        let usable = usable - usable % step;
        match last_reported {
            Some(last_reported) if usable >= last_reported && usable - last_reported < 2 * step => {
                last_reported
            }
            _ => usable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// Sizes are scaled down in tests.
    const SEGMENT: u64 = SPARE_BYTES;

    fn space(volume: u64, free: u64, reserve: Option<u64>) -> DiskSpace {
        let [volume_bytes, free_bytes] = [volume, free].map(|segments| segments * SEGMENT);
        DiskSpace { volume_bytes, free_bytes, reserve_bytes: reserve.map(|it| it * SEGMENT) }
    }

    #[test]
    fn reserve_is_one_segment_or_less() {
        for (volume, wanted) in [
            (1000, SEGMENT),
            (10, SEGMENT),
            (6, SEGMENT / 2),
            // One segment fits and uses all the space.
            (2, 0),
            (1, 0),
        ] {
            assert_eq!(space(volume, volume, None).reserve_wanted(SEGMENT), wanted, "{volume}");
        }
        assert_eq!(space(2, 2, None).for_chunks(SEGMENT), SEGMENT);
    }

    #[test]
    fn reserve_is_created_when_scarce_and_affordable() {
        for (free, reserve, expected) in [
            // Space is plentiful.
            (900, None, false),
            (900, Some(1), false),
            // A lent reserve is refilled.
            (900, Some(0), true),
            (10, None, true),
            (10, Some(1), false),
            (2, Some(0), true),
            (1, Some(0), false),
        ] {
            let space = space(1000, free, reserve);
            assert_eq!(space.can_reserve(SEGMENT), expected, "{space:?}");
        }
    }

    #[test]
    fn compaction_has_space_when_writers_have_none() {
        for (free, reserve, chunks, compaction) in [
            (4, None, 2, 4),
            (4, Some(1), 3, 5),
            (1, Some(1), 0, 2),
            (0, Some(1), 0, 1),
            (1, None, 0, 1),
        ] {
            let space = space(1000, free, reserve);
            assert_eq!(space.for_chunks(SEGMENT), chunks * SEGMENT, "{space:?}");
            let least = if free > 0 { SPARE_BYTES_MIN } else { 0 };
            assert_eq!(space.for_compaction(), compaction * SEGMENT - least, "{space:?}");
        }
    }

    /// Neither the node's own writes nor small writes by other processes should cause a new capacity to be replicated.
    #[test]
    fn reported_capacity_has_hysteresis() {
        let volume = |free_bytes, reserve_bytes| DiskSpace {
            volume_bytes: 12_800 * MIB,
            free_bytes,
            reserve_bytes: Some(reserve_bytes),
        };
        let (segment, step) = (64 * MIB, 100 * MIB);
        let empty = volume(12_800 * MIB, segment).reported_capacity(0, segment, None);
        assert!(empty > 12_200 * MIB && empty < 12_800 * MIB, "{empty}");
        assert_eq!(empty % step, 0);
        // The node's own segments do not reduce its capacity.
        let half = volume(6400 * MIB, segment).reported_capacity(6400 * MIB, segment, Some(empty));
        assert_eq!(half, empty);
        // Other processes use space: the capacity drops at once and recovers with hysteresis.
        let reduced =
            volume(6250 * MIB, segment).reported_capacity(6400 * MIB, segment, Some(empty));
        assert!(reduced < empty);
        let recovered =
            volume(6400 * MIB, segment).reported_capacity(6400 * MIB, segment, Some(reduced));
        assert!(
            recovered == reduced || recovered >= reduced + 2 * step,
            "{recovered} after {reduced}"
        );
        let grown =
            volume(9000 * MIB, segment).reported_capacity(6400 * MIB, segment, Some(reduced));
        assert!(grown > reduced + 2 * step);
    }
}
