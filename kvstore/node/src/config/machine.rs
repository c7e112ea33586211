//! Processors, memory and free disk space of this machine.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use kvkeep_core::host_memory::HostMemory;
use kvkeep_core::{Error, ErrorKind, Result};
use kvkeep_memory::mapping::TMPFS_MAGIC;

use crate::size::ByteSize;

/// Returns the number of processors that this process can use, at least 1. The value is cached: reading it from the files of
/// the cgroup takes 45 us, a fifth of the time of a whole get.
pub fn cores() -> usize {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, std::num::NonZeroUsize::get));
    *CORES
}

/// Returns the memory of this host, and what the cgroups of this process allow.
pub fn memory() -> Result<HostMemory> {
    HostMemory::from_files(|path| fs::read_to_string(path).ok()).ok_or_else(|| {
        Error::new(
            ErrorKind::Config,
            "cannot read /proc/meminfo: set dram.bytes (--dram-bytes) and limits.max_region_bytes",
        )
    })
}

/// Returns a warning if the DRAM tier is larger than the memory of this machine or container.
pub fn memory_shortage(wanted: ByteSize) -> Option<String> {
    shortage(wanted, memory().ok()?)
}

fn shortage(wanted: ByteSize, memory: HostMemory) -> Option<String> {
    let (asked, most) = (wanted.rounded(), ByteSize(memory.limit.unwrap_or(memory.total)));
    (wanted > most).then(|| match memory.limit {
        None => format!("dram.bytes is {asked}, but this machine has only {} of memory: lower it", most.rounded()),
        Some(_) => format!(
            "dram.bytes is {asked}, but the container or cgroup of this server is limited to {}, at which Linux kills one of its \
             processes: lower dram.bytes, or raise the limit",
            most.rounded()
        ),
    })
}

/// What holds the files of a file system.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Memory that counts towards the limit of a cgroup.
    Tmpfs,
    /// A disk, or reserved huge pages.
    Other,
}

/// A file system. Sizes are in bytes.
pub struct FileSystem {
    pub medium: Medium,
    /// `None`: it reports no limit.
    pub size: Option<u64>,
    pub free: u64,
}

/// Returns the file system of `path`. If `path` does not exist, its nearest existing parent counts.
pub fn file_system(path: &Path) -> Result<FileSystem> {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_path_buf());
    let there = absolute.ancestors().find(|p| p.exists()).unwrap_or(Path::new("/"));
    let unreadable = |e| {
        Error::new(ErrorKind::Config, "cannot read the free disk space").with("path", path.display()).with("cause", e)
    };
    let space = rustix::fs::statvfs(there).map_err(unreadable)?;
    let is_tmpfs = rustix::fs::statfs(there).map_err(unreadable)?.f_type == TMPFS_MAGIC;
    Ok(FileSystem {
        medium: if is_tmpfs { Medium::Tmpfs } else { Medium::Other },
        size: (space.f_blocks != 0).then(|| space.f_blocks * space.f_frsize),
        free: space.f_bavail * space.f_frsize,
    })
}

/// Returns the free space of the file system of `path`.
pub fn disk_free(path: &Path) -> Result<ByteSize> {
    Ok(ByteSize(file_system(path)?.free))
}

/// Returns each file system that has one of these paths.
pub fn file_systems(paths: &[PathBuf]) -> Result<Vec<FileSystem>> {
    let mut found = std::collections::BTreeMap::new();
    for path in paths {
        let device = path.ancestors().find_map(|path| rustix::fs::stat(path).ok()).map(|stat| stat.st_dev);
        found.insert(device, file_system(path)?);
    }
    Ok(found.into_values().collect())
}

/// Returns the space that the files in a folder occupy, 0 if it does not exist.
pub fn allocated_bytes(path: &Path) -> u64 {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.metadata().ok()).map(|facts| facts.blocks() * 512).sum()
}

/// Returns the total size of the files in a folder, 0 if it does not exist.
pub fn folder_bytes(path: &Path) -> u64 {
    fs::read_dir(path)
        .map(|entries| {
            entries.filter_map(|e| e.ok()?.metadata().ok()).filter(fs::Metadata::is_file).map(|m| m.len()).sum()
        })
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dram_tier_above_the_limit_of_the_container_gets_a_warning() {
        let host = HostMemory { total: 64 << 30, limit: None, available: 1 << 30 };
        let container = HostMemory { limit: Some(2 << 30), ..host };
        assert_eq!((shortage(ByteSize::gib(4), host), shortage(ByteSize::gib(2), container)), (None, None));
        assert!(shortage(ByteSize::gib(4), container).unwrap().contains("limited to 2"));
        assert!(shortage(ByteSize::gib(65), host).unwrap().contains("this machine has only 64"));
    }
}
