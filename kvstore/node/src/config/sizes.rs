//! Fits the sizes of the tiers to the memory, the folder `dram.dir` and the disks.
//!
//! A default follows what is free, and counts the tier's own files as free. A size that was set is refused if it exceeds its place
//! as a whole. If it only exceeds what others leave at the moment, it gets a warning, because they may free that space again.

use std::fs;
use std::path::{Path, PathBuf};

use kvkeep_core::host_memory::{self, ENGINE_SHARED_BYTES, MIN_DRAM_BYTES};
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_store::recovery::arena_folder;
use kvkeep_tiers::nvme::segments_dir;
use serde::{Deserialize, Serialize};

use super::machine::{self, FileSystem, Medium};
use super::{Config, MIN_NVME_BYTES, data_folder};
use crate::size::ByteSize;

const MIB: u64 = 1 << 20;
/// Largest default of `nvme.bytes`.
const MAX_NVME_BYTES_DEFAULT: u64 = 64 << 30;
/// Largest default of `dram.ready_bytes` if nobody has set memory aside for the server.
const MAX_READY_BYTES_UNASKED: u64 = 1 << 30;
/// How much of an engine's room the files of killed engines may take before an embedded server is refused.
const LEFTOVER_BYTES: u64 = 64 << 20;
/// The file in the data folder that holds the [`AcceptedSizes`].
const ACCEPTED_FILE: &str = "sizes";

/// Sizes up to which a start is not refused, since the data folder has been served with them. Neither an upgrade nor a file
/// system that shrinks, as one in a shared pool does, may keep a server from its data.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct AcceptedSizes {
    /// 0 if the tier has fitted, so that a smaller container is noticed.
    dram: ByteSize,
    nvme: ByteSize,
}

impl AcceptedSizes {
    fn read(data_dir: &Path) -> Option<Self> {
        toml::from_str(&fs::read_to_string(data_dir.join(ACCEPTED_FILE)).ok()?).ok()
    }

    /// A folder with data but without the file is from a release that accepted every size.
    fn of(data_dir: &Path) -> Self {
        let bytes = ByteSize(if data_dir.join("raft").is_dir() { u64::MAX } else { 0 });
        Self::read(data_dir).unwrap_or(Self { dram: bytes, nvme: bytes })
    }

    /// The caller must have the folder locked.
    pub(crate) fn save(&self, data_dir: &Path) {
        if Self::read(data_dir).as_ref() != Some(self)
            && let Err(error) = fs::write(data_dir.join(ACCEPTED_FILE), toml::to_string(self).unwrap_or_default())
        {
            tracing::warn!(%error, "cannot record the sizes of the tiers in the data folder");
        }
    }
}

/// The space for the DRAM tier in `dram.dir`.
struct DramSpace {
    file_system: FileSystem,
    /// Bytes in the files of an earlier run.
    own: u64,
}

impl DramSpace {
    /// What others leave to the tier. `None`: the file system has no limit.
    fn room(&self) -> Option<u64> {
        self.file_system.size.map(|_| self.file_system.free + self.own)
    }

    /// Engines put nothing on hugetlbfs or beside a tier on a disk.
    fn shared_room(&self) -> Option<u64> {
        self.room().filter(|_| self.file_system.medium == Medium::Tmpfs)
    }

    fn leaves_room_for_engine(&self, dram: ByteSize) -> bool {
        self.shared_room().is_none_or(|room| dram.0 + ENGINE_SHARED_BYTES <= room)
    }
}

impl Config {
    /// Replaces the default sizes by those for this machine, as a server does at its start, and refuses sizes that cannot fit.
    /// `is_embedded`: an engine has started the server, and shares its `dram.dir`.
    pub(crate) fn fit(&mut self, is_embedded: bool) -> Result<AcceptedSizes> {
        let accepted = AcceptedSizes::of(&self.data_dir);
        let misfit = if self.dram.bytes.0 == 0 {
            self.use_default_dram(self.dram_for_stored_parts(machine::memory()?.available))?;
            self.default_dram_misfit(is_embedded)?
        } else {
            self.dram_misfit()?
        };
        let dram = match misfit {
            Some(error) if self.dram.bytes > accepted.dram => return Err(error),
            Some(_) => self.dram.bytes,
            None => ByteSize(0),
        };
        let nvme = if self.nvme.off { ByteSize(0) } else { self.nvme.bytes };
        if nvme > accepted.nvme {
            self.check_disks()?;
        }
        Ok(AcceptedSizes { dram, nvme })
    }

    /// Returns a warning for each tier that cannot reach its size at the moment.
    pub(crate) fn shortages(&self) -> Result<Vec<String>> {
        let mut found = Vec::from_iter(machine::memory_shortage(self.dram.bytes));
        if let Some(room) = self.dram_space()?.room().filter(|room| self.dram.bytes.0 > *room) {
            found.push(format!(
                "dram.bytes is {}, but {} has only {} for it: lower dram.bytes, or enlarge that file system",
                self.dram.bytes,
                self.dram.dir.display(),
                ByteSize(room).rounded()
            ));
        }
        if !self.nvme.off {
            let (free, own) = self.nvme_space()?;
            if self.nvme.bytes.0 > free + own {
                found.push(format!(
                    "nvme.bytes is {}, but the disk has only {} beyond nvme.keep_free_bytes ({})",
                    self.nvme.bytes,
                    ByteSize(free + own).rounded(),
                    self.nvme.keep_free_bytes
                ));
            }
        }
        Ok(found)
    }

    fn dram_space(&self) -> Result<DramSpace> {
        let own = machine::allocated_bytes(&arena_folder(&self.dram.dir, &self.data_dir));
        Ok(DramSpace { file_system: machine::file_system(&self.dram.dir)?, own })
    }

    pub(super) fn default_dram(&self, available_bytes: u64) -> ByteSize {
        // The start itself reports a folder that cannot be read.
        let space = self.dram_space().ok();
        let own = space.as_ref().map_or(0, |space| space.own);
        let all = machine::memory().map_or(u64::MAX, |memory| memory.limit.unwrap_or(memory.total));
        // A new container is not charged for the files of its predecessor, so they may be part of what is available already.
        let memory = (available_bytes + own).min(all);
        let default = host_memory::default_dram_bytes(memory, space.as_ref().and_then(DramSpace::shared_room))
            .min(space.as_ref().and_then(DramSpace::room).unwrap_or(u64::MAX) / MIB * MIB);
        // What is free varies between starts, which is no reason to drop stored blocks.
        let former = ByteSize(own.next_multiple_of(MIB));
        let may_stay = own <= memory / 3 && space.is_some_and(|space| space.leaves_room_for_engine(former));
        ByteSize(default.max(if may_stay { former.0 } else { 0 }).max(MIN_DRAM_BYTES))
    }

    /// Returns the default of `dram.bytes` for this much available memory, raised to what the stored durable parts need. Otherwise a
    /// start with unchanged settings could be refused. It can open the data folder, so only a server that starts may call it.
    pub fn dram_for_stored_parts(&self, available_bytes: u64) -> ByteSize {
        let default = self.default_dram(available_bytes);
        // The start itself reports a folder that is in use or cannot be read.
        if default.0 / 8 < self.limits.max_part_bytes.0
            && !self.nvme.off
            && self.data_dir.join("nvme").is_dir()
            && let Ok(_lock) = data_folder::lock(&self.data_dir)
            && let Ok(needed) = kvkeep_store::settings_check::needed_dram_bytes(&self.data_dir)
            && needed > default
        {
            tracing::warn!(%default, raised_to = %needed, "little memory is available, but stored durable blocks need a larger dram.bytes");
            return needed;
        }
        default
    }

    /// Sets a size that nobody has asked for, so the tier must hold back.
    pub(super) fn use_default_dram(&mut self, bytes: ByteSize) -> Result<()> {
        self.dram.bytes = bytes;
        self.dram.ready_bytes.get_or_insert(ByteSize((bytes.0 / 8).min(MAX_READY_BYTES_UNASKED)));
        let space = self.dram_space()?;
        if space.shared_room().is_some() && space.leaves_room_for_engine(bytes) {
            // Other servers may count on the same free space.
            self.dram.keep_free_bytes = ByteSize(ENGINE_SHARED_BYTES);
        }
        Ok(())
    }

    fn default_dram_misfit(&self, is_embedded: bool) -> Result<Option<Error>> {
        let space = self.dram_space()?;
        let needed = MIN_DRAM_BYTES + ENGINE_SHARED_BYTES;
        let is_small = space
            .shared_room()
            .is_some_and(|room| room + LEFTOVER_BYTES < needed || space.file_system.size < Some(needed));
        // A default above the minimum either fits, or is needed for stored durable parts.
        let is_in_the_way = is_embedded && self.dram.bytes.0 == MIN_DRAM_BYTES && is_small;
        Ok(is_in_the_way.then(|| {
            let message = "dram.dir is too small for both the DRAM tier and the engine: enlarge it (in a container, with \
                           --shm-size or the sizeLimit of its emptyDir), or set the size of the tier yourself";
            Error::new(ErrorKind::Config, message)
                .with("dram.dir", self.dram.dir.display())
                .with("free", ByteSize(space.room().unwrap_or(0)).rounded())
                .with("needed", ByteSize(needed))
        }))
    }

    fn dram_misfit(&self) -> Result<Option<Error>> {
        let refused = |message| Error::new(ErrorKind::Config, message).with("dram.bytes", self.dram.bytes);
        let file_system = machine::file_system(&self.dram.dir)?;
        if let Some(size) = file_system.size.filter(|size| self.dram.bytes.0 > *size) {
            let message = "dram.bytes exceeds the file system of dram.dir: lower it, or enlarge that file system (in a \
                           container, with --shm-size or the sizeLimit of its emptyDir)";
            let error = refused(message).with("dram.dir", self.dram.dir.display());
            return Ok(Some(error.with("size", ByteSize(size).rounded())));
        }
        // The limit of a cgroup leaves out hugetlbfs, and the kernel can drop the pages of a disk.
        let Some(memory) = machine::memory().ok().filter(|_| file_system.medium == Medium::Tmpfs) else {
            return Ok(None);
        };
        let (message, most) = match memory.limit {
            Some(limit) => {
                ("dram.bytes exceeds the memory limit of this container: lower it, or raise the limit", limit)
            }
            None => ("dram.bytes exceeds the memory of this machine: lower it", memory.total),
        };
        Ok((self.dram.bytes.0 > most).then(|| refused(message).with("memory", ByteSize(most).rounded())))
    }

    /// The folder whose segments stay in use although `nvme.dirs` names others.
    fn former_segments(&self) -> Option<PathBuf> {
        (!self.nvme.dirs.is_empty()).then(|| segments_dir(&self.data_dir.join("nvme")))
    }

    fn disks(&self) -> Result<Vec<FileSystem>> {
        machine::file_systems(&self.nvme.growing_folders(&self.data_dir))
    }

    /// Returns the disk space for new segments beyond `nvme.keep_free_bytes`, and the bytes of the existing ones.
    fn nvme_space(&self) -> Result<(u64, u64)> {
        let free = self.disks()?.iter().map(|disk| disk.free.saturating_sub(self.nvme.keep_free_bytes.0)).sum();
        let folders = self.nvme.growing_folders(&self.data_dir).into_iter().chain(self.former_segments());
        Ok((free, folders.map(|folder| machine::folder_bytes(&folder)).sum()))
    }

    /// Segment files of an earlier run are used again, and only a size that the operator has set makes them shrink. On a full disk,
    /// the smallest tier waits for space.
    pub(super) fn default_nvme(&self) -> Result<ByteSize> {
        let (free, own) = self.nvme_space()?;
        let half = ((free + own) / 2).min(MAX_NVME_BYTES_DEFAULT) / MIB * MIB;
        Ok(ByteSize(half.max(own).max(MIN_NVME_BYTES)))
    }

    /// Lowers the default of `nvme.keep_free_bytes`, which would otherwise take all of a small volume.
    pub(crate) fn fit_keep_free(&mut self) {
        for size in self.disks().into_iter().flatten().filter_map(|disk| disk.size) {
            self.nvme.keep_free_bytes = self.nvme.keep_free_bytes.min(ByteSize(size / 4 / MIB * MIB));
        }
    }

    fn check_disks(&self) -> Result<()> {
        let Some(sizes) = self.disks()?.iter().map(|disk| disk.size).collect::<Option<Vec<u64>>>() else {
            return Ok(());
        };
        let usable: u64 = sizes.iter().map(|size| size.saturating_sub(self.nvme.keep_free_bytes.0)).sum();
        let former = self.former_segments().map_or(0, |folder| machine::folder_bytes(&folder));
        let (_, own) = self.nvme_space()?;
        // The start itself reports a drive that is missing.
        if self.nvme.bytes.0 <= own.max(usable + former) || !self.nvme.dirs.iter().all(|dir| dir.is_dir()) {
            return Ok(());
        }
        let message = "nvme.bytes and nvme.keep_free_bytes together exceed the disk: lower them, or use a larger disk";
        Err(Error::new(ErrorKind::Config, message)
            .with("nvme.bytes", self.nvme.bytes)
            .with("nvme.keep_free_bytes", self.nvme.keep_free_bytes)
            .with("disk", ByteSize(sizes.iter().sum()).rounded()))
    }
}
