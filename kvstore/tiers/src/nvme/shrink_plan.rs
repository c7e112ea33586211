//! Decides where the durable parts go when a device becomes smaller. No I/O.
//!
//! ```text
//! before   [ D c D . . c ] [ c . D . c D ] [ D c . . . . ]       D durable, c cached, . free
//! after    [ D c D D D c ] [ c . D ]
//! ```
//! The first segments stay, and the last of them may be cut. This choice does not depend on the contents, so a shrink that was
//! interrupted continues with the same segments.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::config::MIN_SEGMENT_BYTES;
use super::place::{Extent, PAGE_BYTES, PAGE_UNITS, SegmentNo, UNIT_BYTES};

/// Most units of several records that are written together.
const MAX_MOVE_UNITS: u32 = (1 << 20) / UNIT_BYTES as u32;
/// The smallest capacity is a multiple of this, in bytes.
const CAPACITY_STEP: u64 = 1 << 20;

/// What an extent in use contains.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Occupant {
    /// A durable part that must begin at a page.
    DurablePages,
    DurableRecord,
    Cached,
    Quarantined,
}

impl Occupant {
    fn is_durable(self) -> bool {
        matches!(self, Self::DurablePages | Self::DurableRecord)
    }
}

/// The units of each segment.
pub(super) struct SegmentSizes(pub BTreeMap<SegmentNo, u32>);

impl SegmentSizes {
    pub fn contains(&self, extent: Extent) -> bool {
        self.0.get(&extent.segment).is_some_and(|units| extent.unit + extent.units <= *units)
    }

    /// The segments that stay with this capacity, in bytes.
    fn within(&self, capacity: u64) -> Self {
        let mut left = capacity / PAGE_BYTES as u64 * u64::from(PAGE_UNITS);
        let kept = self.0.iter().map(|(no, units)| {
            let kept = left.min(u64::from(*units));
            left -= kept;
            let is_useful = kept == u64::from(*units) || kept * UNIT_BYTES >= MIN_SEGMENT_BYTES;
            is_useful.then_some((*no, kept as u32))
        });
        Self(kept.flatten().collect())
    }
}

/// Parts that are written one after the other to the whole pages of `to`.
pub(super) struct Move {
    pub from: Vec<Extent>,
    pub to: Extent,
}

impl Move {
    /// The old and the new extent of each part.
    pub fn parts(&self) -> impl Iterator<Item = (Extent, Extent)> {
        self.from.iter().scan(self.to.unit, |next, from| {
            let to = Extent { unit: *next, units: from.units, ..self.to };
            *next += from.units;
            Some((*from, to))
        })
    }
}

/// A way to fit a device into a capacity. No move writes to a page that has a durable part.
pub(super) struct ShrinkPlan {
    pub kept: SegmentSizes,
    /// In the order of their destinations.
    pub moves: Vec<Move>,
}

impl ShrinkPlan {
    /// Whether the bytes of an extent are cut off or overwritten.
    pub fn destroys(&self, extent: Extent) -> bool {
        let after = |to: Extent| (to.segment, to.unit + to.units) > (extent.segment, extent.unit);
        let next = self.moves.get(self.moves.partition_point(|earlier| !after(earlier.to)));
        let overlaps = |next: &Move| next.to.segment == extent.segment && next.to.unit < extent.unit + extent.units;
        !self.kept.contains(extent) || next.is_some_and(overlaps)
    }
}

/// The segments of a device, and their extents in use.
pub(super) struct DeviceMap {
    segments: SegmentSizes,
    /// Sorted by location.
    used: Vec<(Extent, Occupant)>,
}

impl DeviceMap {
    pub fn new(segments: SegmentSizes, mut used: Vec<(Extent, Occupant)>) -> Self {
        used.sort_unstable_by_key(|(extent, _)| *extent);
        Self { segments, used }
    }

    pub fn durable_bytes(&self) -> u64 {
        self.used.iter().filter(|(_, occupant)| occupant.is_durable()).map(|(extent, _)| extent.bytes()).sum()
    }

    /// Overwrites cached parts only if the free space is not enough. `None`: the durable parts do not fit.
    pub fn plan(&self, capacity: u64) -> Option<ShrinkPlan> {
        self.plan_around(capacity, true).or_else(|| self.plan_around(capacity, false))
    }

    /// The smallest capacity above `too_small` that has a plan, in bytes.
    pub fn smallest_capacity(&self, too_small: u64) -> u64 {
        let total: u64 = self.segments.0.values().map(|units| u64::from(*units) * UNIT_BYTES).sum();
        let mut fails = too_small.max(self.durable_bytes().saturating_sub(1)) / CAPACITY_STEP;
        let mut works = total.div_ceil(CAPACITY_STEP);
        while fails + 1 < works {
            let middle = fails.midpoint(works);
            match self.plan_around(middle * CAPACITY_STEP, false) {
                Some(_) => works = middle,
                None => fails = middle,
            }
        }
        works * CAPACITY_STEP
    }

    fn plan_around(&self, capacity: u64, spare_cached: bool) -> Option<ShrinkPlan> {
        let kept = self.segments.within(capacity);
        let mut gaps = self.gaps(&kept, spare_cached);
        let leaving = self.used.iter().filter(|(extent, occupant)| occupant.is_durable() && !kept.contains(*extent));
        let mut leaving: Vec<_> = leaving.collect();
        // Large parts choose first. Parts of a similar size keep their order, so the blocks of a prefix stay together.
        leaving.sort_by_key(|(extent, _)| Reverse(extent.units.ilog2()));
        let mut leaving = leaving.into_iter().peekable();
        let mut moves = Vec::new();
        while let Some((first, _)) = leaving.next() {
            let gap @ (room, segment, unit) = *gaps.range((first.units, SegmentNo(0), 0)..).next()?;
            gaps.remove(&gap);
            let mut from = vec![*first];
            let mut units = first.units;
            while let Some((next, _)) = leaving.next_if(|(next, occupant)| {
                *occupant == Occupant::DurableRecord && units + next.units <= room.min(MAX_MOVE_UNITS)
            }) {
                from.push(*next);
                units += next.units;
            }
            let units = units.next_multiple_of(PAGE_UNITS);
            gaps.extend((units < room).then(|| (room - units, segment, unit + units)));
            moves.push(Move { from, to: Extent { segment, unit, units } });
        }
        moves.sort_unstable_by_key(|planned| planned.to);
        Some(ShrinkPlan { kept, moves })
    }

    /// The runs of whole pages that moves can write to, as (units, segment, first unit).
    fn gaps(&self, kept: &SegmentSizes, spare_cached: bool) -> BTreeSet<(u32, SegmentNo, u32)> {
        let mut gaps = BTreeSet::new();
        for (&no, &size) in &kept.0 {
            let from = self.used.partition_point(|(extent, _)| extent.segment < no);
            let used = self.used[from..].iter().take_while(|(extent, _)| extent.segment == no && extent.unit < size);
            let obstacles = used.filter(|(_, occupant)| spare_cached || *occupant != Occupant::Cached);
            let mut start = 0;
            for (unit, units) in obstacles.map(|(extent, _)| (extent.unit, extent.units)).chain([(size, 0)]) {
                let end = unit / PAGE_UNITS * PAGE_UNITS;
                gaps.extend((start < end).then(|| (end - start, no, start)));
                start = (unit + units).next_multiple_of(PAGE_UNITS);
            }
        }
        gaps
    }
}
