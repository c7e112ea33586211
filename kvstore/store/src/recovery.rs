//! Recovery: finds the parts that the last run has left in both tiers.
//!
//! ```text
//! NVMe index or its snapshot into the directory -> arena files of the last run: checked slot by slot -> serving, warm set in the background
//! ```
//! NVMe comes first: a slot in an old arena file is used only if the index has the same version, or has no entry for the
//! part.

use std::collections::HashSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvkeep_core::catalogue::{NamespaceRecord, WeightsAge};
use kvkeep_core::confidential::holds_token_ids;
use kvkeep_core::directory::{Directory, Inserted, Placed};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{
    DigestKey, Error, ErrorKind, Handle, Instant, MissReason, PartMeta, RequestInfo, Result, SlotRef, TenantQuota,
};
use kvkeep_tiers::dram::{Arena, ArenaConfig, MemoryReserves};
use kvkeep_tiers::io::DriveSet;
use kvkeep_tiers::nvme::{
    DeviceId, EntryDecision, NvmeConfig, NvmeStore, PartCopy, PartKeys, index_dir, make_dirs, open_index,
};

use super::config::StoreConfig;
use super::index_loader::Loader;
use super::namespaces::Views;
use super::settings_check::{DurableParts, refuse_unused_device};
use super::write_queue::WriteBehindJob;
use super::{drives, files, policy_state, snapshot};

/// Results of opening a store.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Messages for the operator.
    pub warnings: Vec<String>,
    /// The I/O engine of the NVMe tier.
    pub io_engine: String,
    /// Page size of the arena according to smaps, in bytes.
    pub arena_page_bytes: u64,
    /// Slots of the last run that are used again.
    pub adopted_slots: u64,
    /// Entries in the NVMe index.
    pub index_entries: u64,
    /// Time to read them, in ms.
    pub index_open_ms: u64,
}

/// The namespaces to which the blocks of a store can belong.
pub struct KnownNamespaces<'a> {
    /// The current namespaces. The catalogue updates them.
    pub views: Arc<Views>,
    /// The quotas of all tenants.
    pub quotas: Vec<TenantQuota>,
    /// Secret key of all digests.
    pub secret: DigestKey,
    /// The keys that encrypt the parts on NVMe. `None`: encryption is off.
    pub keys: Option<PartKeys>,
    /// Compares the weights of a block with those in the catalogue.
    pub weights_age: &'a dyn Fn(Handle) -> WeightsAge,
    /// Waits until the catalogue has everything that other nodes have changed. Returns false if this is not possible now.
    /// `None`: no other node has the catalogue.
    pub update: Option<&'a dyn Fn() -> bool>,
}

impl KnownNamespaces<'_> {
    /// Returns the namespace of a part, if the part has its current weights.
    fn current(&self, handle: Handle) -> Option<Arc<NamespaceRecord>> {
        self.views.any(handle.namespace).filter(|n| n.weights_version == handle.weights_version)
    }

    /// Whether a part has old weights, or its namespace was removed.
    fn is_outdated(&self, handle: Handle) -> bool {
        self.current(handle).is_none() && (self.weights_age)(handle) != WeightsAge::Ahead
    }
}

/// Work that [`BlockStore::start`](crate::BlockStore::start) starts after a store was opened.
pub struct Background {
    /// Parts in the index that cannot be used.
    pub(super) refused: Vec<PartCopy>,
    pub(super) jobs: tokio::sync::mpsc::UnboundedReceiver<WriteBehindJob>,
}

/// The NVMe tier of a node during its start.
struct OpenNvme {
    store: NvmeStore,
    disk: Arc<DriveSet>,
    /// Parts that cannot be used, and are to be freed.
    refused: Vec<PartCopy>,
}

/// What [`Recovery`] has found.
pub(super) struct Recovered {
    pub(super) directory: Directory,
    pub(super) arena: Arena,
    pub(super) nvme: Option<NvmeStore>,
    /// Parts in the index that cannot be used.
    pub(super) refused: Vec<PartCopy>,
    pub(super) report: Report,
}

/// Opens the tiers of a data folder, and fills a directory with their parts.
pub(super) struct Recovery<'a> {
    config: &'a StoreConfig,
    catalogue: &'a KnownNamespaces<'a>,
    report: Report,
}

impl<'a> Recovery<'a> {
    pub(super) fn new(config: &'a StoreConfig, catalogue: &'a KnownNamespaces<'a>) -> Self {
        Self { config, catalogue, report: Report::default() }
    }

    /// Opens both tiers. Blocks.
    pub(super) fn run(mut self) -> Result<Recovered> {
        let Self { config, catalogue, .. } = self;
        let (mut directory, nvme) = if config.nvme.off {
            refuse_unused_device(&config.data_dir.join("nvme"), |handle| catalogue.is_outdated(handle))?;
            (self.new_directory(), None)
        } else {
            let (directory, nvme) = self.open_fitting_nvme()?;
            (directory, Some(nvme))
        };
        let arena = self.open_arena(&mut directory)?;
        policy_state::load(&config.data_dir, &mut directory);
        directory.eviction_mut().fit_elsewhere();
        let mut refused = Vec::new();
        let nvme = nvme.map(|nvme| {
            arena.set_registrar(nvme.disk);
            refused = nvme.refused;
            nvme.store
        });
        Ok(Recovered { directory, arena, nvme, refused, report: self.report })
    }

    fn new_directory(&self) -> Directory {
        let mut directory = Directory::new(self.config.limits.directory, self.config.policy);
        directory.quotas_mut().set_quotas(&self.catalogue.quotas);
        directory
    }

    /// Opens the NVMe tier. If its files are larger than `nvme.bytes`, shrinks them after all other checks, and opens it again.
    fn open_fitting_nvme(&mut self) -> Result<(Directory, OpenNvme)> {
        let (directory, nvme) = self.open_nvme()?;
        if !nvme.store.exceeds_capacity() {
            return Ok((directory, nvme));
        }
        drop(directory);
        let before = ByteSize(nvme.store.usage().segment_bytes);
        tracing::info!(%before, nvme.bytes = %self.config.nvme.bytes, "the NVMe tier is larger than nvme.bytes and must shrink");
        let shrunk = nvme.store.shrink()?;
        tracing::info!(shrunk.moved_parts, shrunk.evicted_parts, "the NVMe tier has shrunk");
        let opened = self.open_nvme()?;
        let mut seen = HashSet::new();
        self.report.warnings.retain(|warning| seen.insert(warning.clone()));
        Ok(opened)
    }

    fn open_nvme(&mut self) -> Result<(Directory, OpenNvme)> {
        let (directory, for_snapshot) = (self.new_directory(), self.new_directory());
        let (config, catalogue, report) = (self.config, self.catalogue, &mut self.report);
        let start = std::time::Instant::now();
        let folder = config.data_dir.join("nvme");
        let (known, forget) = (KnownDevice::read(&config.data_dir)?, config.nvme.forget_lost_blocks);
        if !forget {
            known.refuse_missing(&folder)?;
        }
        make_dirs(&folder)?;
        catalogue.keys.iter().try_for_each(|keys| keys.folder.make_folder())?;
        let (disk, io_engine) = drives::open(config, &mut report.warnings)?;
        report.io_engine = io_engine;
        let disk = Arc::new(disk);
        let name_drives = |error: Error| {
            let folders = config.nvme.growing_folders(&config.data_dir);
            error.with(
                "segment_folders",
                Vec::from_iter(folders.iter().map(|folder| folder.to_string_lossy())).join(" "),
            )
        };
        let index = Arc::new(open_index(&index_dir(&folder)).map_err(name_drives)?);
        let nvme_config = NvmeConfig {
            keep_free_bytes: config.nvme.keep_free_bytes.0,
            segment_bytes: config.nvme.segment_bytes.0,
            write_budget_bytes_per_day: Some(config.nvme.write_budget_bytes_per_day.0).filter(|n| *n != 0),
            forget_lost_blocks: forget,
            keys: catalogue.keys.clone(),
            ..NvmeConfig::new(Some(folder), config.nvme.bytes.0)
        };
        let mut loader = Loader::new(directory, config.data_dir.join("nvme"));
        let (mut nameless, mut durable, mut too_large) = (0u64, DurableParts::default(), Vec::new());
        let no_keys = catalogue.keys.as_ref().filter(|keys| keys.folder.list().is_empty());
        let mut without_key = 0u64;
        // Whether the catalogue is as new as that of the other nodes. `None`: this was not needed.
        let mut updated = None;
        let (nvme_folder, max_part_bytes) = (config.data_dir.join("nvme"), config.limits.max_part_bytes.0);
        let load = || snapshot::load(&nvme_folder, for_snapshot, max_part_bytes, &|handle| catalogue.current(handle));
        let saved = (!forget && no_keys.is_none()).then(load).flatten();
        let space = saved.as_ref().map(|(_, space)| space);
        let (store, opened) = NvmeStore::open_drives(nvme_config, Arc::clone(&disk), index, space, &mut |entry| {
            let handle = entry.meta.handle;
            let mut namespace = catalogue.current(handle);
            // After a power cut, the catalogue of a node can be older than its blocks. The other nodes have the newest one.
            if namespace.is_none()
                && updated.is_none()
                && (catalogue.weights_age)(handle) == WeightsAge::Ahead
                && let Some(update) = catalogue.update
            {
                updated = Some(update());
                namespace = catalogue.current(handle);
            }
            // Parts with old weights cannot be read any more. They are dropped here, if no earlier run has done it.
            match namespace {
                Some(namespace) => {
                    durable.add(&entry.meta);
                    // The token ids of a removed namespace outlive its key until the next garbage collection.
                    without_key +=
                        u64::from(no_keys.is_some_and(|keys| catalogue.views.any((keys.owner)(&entry.meta)).is_some()));
                    if u64::from(entry.meta.len) > config.limits.max_part_bytes.0 {
                        too_large.push(entry.copy());
                    } else {
                        loader.add(entry, &namespace);
                    }
                    EntryDecision::Yes
                }
                None if catalogue.is_outdated(handle) => EntryDecision::Drop,
                None => {
                    nameless += 1;
                    if forget || updated == Some(true) { EntryDecision::Drop } else { EntryDecision::Yes }
                }
            }
        })
        .map_err(name_drives)?;
        if nameless > 0 && (forget || updated == Some(true)) {
            report
                .warnings
                .push(format!("nvme: {nameless} parts of namespaces that the catalogue never had were dropped"));
        } else if nameless > 0 && updated.is_some() {
            report.warnings.push(format!(
                "nvme: {nameless} parts belong to namespaces that this node does not know yet, and no majority of the cluster \
                 answers. They are not used until this node is restarted with a majority"
            ));
        } else if nameless > 0 {
            return Err(Error::new(
                ErrorKind::Corrupt,
                "the nvme index has blocks of namespaces that the catalogue has never had: the folder `raft` is older than the \
                 folder `nvme`, or another node's. Restore the right one, or start once with --forget-lost-blocks to give these \
                 blocks up",
            )
            .with("path", config.data_dir.display())
            .with("blocks_lost", nameless));
        }
        snapshot::remove(&nvme_folder);
        known.check(&nvme_folder, opened.device, forget)?;
        durable.refuse_too_large(config)?;
        let (mut directory, mut refused) = match saved.filter(|_| opened.is_restored) {
            Some((directory, _)) => (directory, Vec::new()),
            None => loader.finish()?,
        };
        tracing::info!(parts = opened.entries, from_snapshot = opened.is_restored, "the parts on NVMe were loaded");
        for copy in &opened.retracted {
            directory.drop_place(&copy.id, copy.place, MissReason::Quarantined);
        }
        if !refused.is_empty() {
            report
                .warnings
                .push(format!("nvme: {} parts are lost, because they do not fit their layout", refused.len()));
        }
        if !too_large.is_empty() {
            tracing::info!(
                parts = too_large.len(),
                "cached parts that are larger than limits.max_part_bytes are evicted"
            );
            refused.append(&mut too_large);
        }
        if directory.entries() > directory.max_entries() {
            report.warnings.push(format!(
                "nvme: the start has loaded {} blocks that are not folded, and limits.max_blocks is {}. All are kept, but puts of new \
                 blocks fail while there are so many: raise the limit, or remove blocks",
                directory.entries(),
                directory.max_entries()
            ));
        }
        report.index_entries = opened.entries;
        report.index_open_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        if without_key > 0 {
            report.warnings.push(format!(
                "nvme: there is no data key for {without_key} parts. If encryption was off until now, they stay unencrypted: see docs/operation/encryption.md"
            ));
        }
        let lost = opened.dropped_out_of_range + opened.dropped_overlapping + opened.dropped_damaged;
        if lost > 0 {
            report.warnings.push(format!(
                "nvme: {lost} parts are lost: {} pointed outside of the segments, {} overlapped newer ones, {} were damaged",
                opened.dropped_out_of_range, opened.dropped_overlapping, opened.dropped_damaged
            ));
        }
        Ok((directory, OpenNvme { store, disk, refused }))
    }

    fn open_arena(&mut self, directory: &mut Directory) -> Result<Arena> {
        let (config, views) = (self.config, &self.catalogue.views);
        let dir = arena_folder(&config.dram.dir, &config.data_dir);
        link_arena(&config.data_dir, &dir);
        let arena_config = ArenaConfig {
            reserves: MemoryReserves { l3_reads: config.dram.nvme_read_reserve_bytes.0, ..MemoryReserves::default() },
            huge_pages: config.dram.huge_pages,
            ready_bytes: config.dram.ready_bytes.map_or(0, |ready| ready.0),
            keep_free_bytes: config.dram.keep_free_bytes.0,
            // Without NVMe, these files are the only copies.
            expendable: !config.nvme.off,
            is_exposed: config.has_rdma,
            ..ArenaConfig::new(dir, config.dram.bytes.0, config.limits.max_part_bytes.0)
        };
        let info = RequestInfo::default();
        let arena = Arena::open(arena_config, &mut |meta: &PartMeta, slot: SlotRef| {
            let Some(namespace) = views.any(meta.handle.namespace) else { return false };
            if namespace.weights_version != meta.handle.weights_version || namespace.tenant != meta.tenant {
                return false;
            }
            if config.has_rdma && holds_token_ids(&namespace.name, &namespace.layout) {
                return false;
            }
            match directory.locate(&meta.id.digest, meta.id.group, meta.id.rank) {
                Some(found) => found.version == meta.version && directory.set_slot(&meta.id, meta.version, slot),
                None => {
                    // A durable part without an index entry was never acknowledged, or was deleted.
                    meta.durability != kvkeep_core::Durability::Durable
                        && matches!(
                            directory.insert(meta, &namespace.layout, Placed::Upper(slot), &info, Instant(0)),
                            Ok(Inserted::Stored)
                        )
                }
            }
        })?;
        self.report.adopted_slots = arena.adoption().adopted;
        self.report.arena_page_bytes = arena.page_bytes().unwrap_or(0);
        Ok(arena)
    }
}

/// A file with the id of the device that the data folder had at its last start. If a disk is not mounted yet, its mount
/// point is an empty folder. A node that created a new device there would lose all blocks.
struct KnownDevice {
    path: PathBuf,
    number: String,
}

impl KnownDevice {
    fn read(data_dir: &Path) -> Result<Self> {
        let path = data_dir.join("nvme-device");
        match fs::read_to_string(&path) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(Self { path, number: String::new() }),
            Err(e) => Err(Self::io(&path, &e)),
            Ok(number) => Ok(Self { path, number }),
        }
    }

    fn io(path: &Path, e: &std::io::Error) -> Error {
        Error::new(ErrorKind::Io, "the file with the id of the NVMe device cannot be read or written")
            .with("path", path.display())
            .with("cause", e)
    }

    /// Returns an error if the folder is empty or missing although there was a device. Call this before anything is created
    /// in the folder.
    fn refuse_missing(&self, folder: &Path) -> Result<()> {
        let is_empty = fs::read_dir(folder).map_or(true, |mut entries| entries.next().is_none());
        if self.number.is_empty() || !is_empty {
            return Ok(());
        }
        Err(Error::new(
            ErrorKind::Corrupt,
            "the nvme folder is missing or empty, and this node had blocks there: mount its disk, or move the folder back. To go on \
             without these blocks, start once with --forget-lost-blocks",
        )
        .with("path", folder.display())
        .with("device_expected", &self.number))
    }

    /// Returns an error if this is not the last device, unless its blocks may be dropped. Stores the id at the first start.
    fn check(&self, folder: &Path, device: DeviceId, forget: bool) -> Result<()> {
        let device = device.to_string();
        if self.number == device {
            return Ok(());
        }
        if !self.number.is_empty() && !forget {
            return Err(Error::new(
                ErrorKind::Corrupt,
                "the nvme folder belongs to another node, or was begun anew: mount the disk that this node had, or move its folder \
                 back. To go on without its blocks, start once with --forget-lost-blocks",
            )
            .with("path", folder.display())
            .with("device", device)
            .with("device_expected", &self.number));
        }
        if !self.number.is_empty() {
            tracing::warn!(
                device,
                before = self.number,
                "a new NVMe device is used: the blocks of the previous one were dropped"
            );
        }
        files::replace(&self.path, device.as_bytes()).map_err(|e| Self::io(&self.path, &e))
    }
}

/// Prefix of the names of all arenas of this user.
pub fn arena_prefix() -> String {
    format!("kvkeep-{}-", rustix::process::getuid().as_raw())
}

/// Returns the folder of the arena. There is one per data folder and user, so two nodes on one host never share one.
pub fn arena_folder(dram_dir: &Path, data_dir: &Path) -> PathBuf {
    let absolute = fs::canonicalize(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    dram_dir.join(format!("{}{:08x}", arena_prefix(), crc32fast::hash(absolute.as_os_str().as_encoded_bytes())))
}

/// Creates the link `dram` in the data folder, so that operators find the memory of a server that was killed.
fn link_arena(data_dir: &Path, arena: &Path) {
    let link = data_dir.join("dram");
    if fs::read_link(&link).is_ok_and(|target| target == arena) {
        return;
    }
    let _ = fs::remove_file(&link);
    if let Err(error) = std::os::unix::fs::symlink(arena, &link) {
        tracing::warn!(link = %link.display(), %error, "cannot create the link to the memory of the DRAM tier");
    }
}
