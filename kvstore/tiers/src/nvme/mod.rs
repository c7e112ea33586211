//! The `nvme` tier (L3): parts in segment files, with an index.
//!
//! Read in this order: [`place`](mod@place) (segments, units, extents) -> [`record`] and [`header`] (the two forms of a stored part)
//! -> [`entry`] and `device_entries` (the contents of the index) -> [`index`] -> `extents` (free space) -> `shared` -> [`config`] -> `writer`
//! (the only thread that changes the index) -> [`store`] (put and free; `grow` creates segments, `budget` limits the bytes written)
//! -> `write` (compression and packs; `pack_queue`, `buffers`, `encryption`) -> [`source`], [`read`](mod@read), `batch_read` -> [`open`], `saved_space` -> [`scrub`], `lost_drives`
//! -> `shrink_plan` and `shrink` (a lower capacity) -> `release_0_1` (the device of the first release).
//!
//! [`NvmeStore`] describes the order of the steps. After a power cut, every acknowledged durable part is there, and no part
//! whose removal was acknowledged. Any other part can be missing, but none has wrong bytes.

mod batch_read;
mod budget;
mod buffers;
pub mod config;
mod device_entries;
mod encryption;
pub mod entry;
mod extents;
mod grow;
pub mod header;
pub mod index;
mod lost_drives;
pub mod open;
mod pack_queue;
pub mod place;
pub mod read;
pub mod record;
mod release_0_1;
mod saved_space;
pub mod scrub;
mod shared;
mod shrink;
mod shrink_plan;
pub mod source;
pub mod store;
#[cfg(test)]
mod testing;
mod unflushed;
mod write;
mod writer;

pub use batch_read::RecordBatch;
pub use config::{NvmeConfig, StoreClock, index_dir, make_dir, make_dirs, segments_dir};
pub use encryption::PartKeys;
pub use entry::{IndexEntry, PartCopy};
pub use index::{IndexChange, IndexFamily, MemIndex, PartIndex, RocksIndex, open_index};
pub use lost_drives::LostSegments;
pub use open::{EntryDecision, OpenReport};
pub use pack_queue::PACK_BYTES;
pub use place::{DeviceId, Extent, Form, PAGE_BYTES, SegmentNo, Sequence, UNIT_BYTES};
pub use read::NvmeCopy;
pub use saved_space::SavedSpace;
pub use scrub::{ScrubCursor, ScrubFault, ScrubReport};
pub use shared::CodecUsage;
pub use shrink::ShrinkReport;
pub use store::{Admission, NvmeStore, NvmeUsage, padded};
pub use write::MAX_SMALL_PART_BYTES;
