//! Refuses settings with which a node could not read the durable parts that it has stored.

use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use kvkeep_core::size::ByteSize;
use kvkeep_core::{Durability, Error, ErrorKind, Handle, PartMeta, Result};
use kvkeep_tiers::nvme::{PartIndex, index_dir, open_index};

use super::config::StoreConfig;

/// The durable parts among some parts.
#[derive(Default)]
pub(super) struct DurableParts {
    count: u64,
    bytes: u64,
    largest: u32,
}

impl DurableParts {
    /// Reads the index in the folder of an NVMe tier that is not open.
    fn read(folder: &Path, is_outdated: impl Fn(Handle) -> bool) -> Result<Self> {
        let mut durable = Self::default();
        if index_dir(folder).is_dir() {
            PartIndex(Arc::new(open_index(&index_dir(folder))?)).scan_parts(&[], &mut |entry| {
                if !is_outdated(entry.meta.handle) {
                    durable.add(&entry.meta);
                }
                ControlFlow::Continue(())
            })?;
        }
        Ok(durable)
    }

    fn needed_part_bytes(&self) -> u64 {
        u64::from(self.largest).next_multiple_of(1 << 20)
    }

    pub(super) fn add(&mut self, part: &PartMeta) {
        if part.durability == Durability::Durable {
            self.count += 1;
            self.bytes += u64::from(part.len);
            self.largest = self.largest.max(part.len);
        }
    }

    /// Fails if a durable part does not fit into a slot in DRAM, through which it is read.
    pub(super) fn refuse_too_large(&self, config: &StoreConfig) -> Result<()> {
        if u64::from(self.largest) <= config.limits.max_part_bytes.0 {
            return Ok(());
        }
        let needed = self.needed_part_bytes();
        let message = "stored durable blocks could not be read, because their parts are larger than limits.max_part_bytes, which is \
                       at most 1/8 of dram.bytes: raise both settings to the needed values. To go lower, delete these blocks \
                       or their sessions first, and run `kvkeep fsck --collect-garbage`";
        Err(Error::new(ErrorKind::Config, message)
            .with("limits.max_part_bytes", config.limits.max_part_bytes)
            .with("needed_max_part_bytes", ByteSize(needed))
            .with("dram.bytes", config.dram.bytes)
            .with("needed_dram_bytes", config.dram.bytes.max(ByteSize(8 * needed))))
    }
}

/// Returns the smallest `dram.bytes` through which the durable parts in a data folder can be read. No store may have it open.
///
/// # Errors
/// The index cannot be read.
pub fn needed_dram_bytes(data_dir: &Path) -> Result<ByteSize> {
    Ok(ByteSize(8 * DurableParts::read(&data_dir.join("nvme"), |_| false)?.needed_part_bytes()))
}

/// For a node without an NVMe tier: fails if `folder` has durable parts whose weights are not outdated.
pub(super) fn refuse_unused_device(folder: &Path, is_outdated: impl Fn(Handle) -> bool) -> Result<()> {
    let durable = DurableParts::read(folder, is_outdated)?;
    if durable.count == 0 {
        return Ok(());
    }
    let message = "the data folder has durable blocks or token ids on NVMe, which nvme.off (--no-nvme) would hide: start without \
                   it. To do without NVMe, use another --data-dir, or start once more with NVMe, delete these blocks and all sessions \
                   with token ids, and run `kvkeep fsck --collect-garbage`, which also frees those of sessions that are deleted already";
    Err(Error::new(ErrorKind::Config, message)
        .with("path", folder.display())
        .with("durable_parts", durable.count)
        .with("durable_bytes", durable.bytes))
}
