//! Checks of this machine for `doctor`. Functions that judge a value are separate from those that read it, so that tests can
//! call them.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use indicatif::BinaryBytes;
use kvkeep_core::host_memory::{HostMemory, default_dram_bytes};
use rustix::fs::OFlags;
use rustix::process::{Resource, getrlimit};
use serde::Serialize;

/// Smallest DRAM tier, in bytes.
const MIN_ARENA_BYTES: u64 = 64 << 20;
/// Free disk space below which the check fails, in bytes.
const MIN_DISK_BYTES: u64 = 1 << 30;
/// Free disk space below which the check warns, in bytes.
const DISK_BYTES_LOW: u64 = 10 << 30;
/// Open files that a busy server needs for connections, segment files and the index.
const FILES_WANTED: u64 = 4096;
/// Alignment of direct I/O, in bytes.
const DIRECT_BYTES: usize = 4096;

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    Ok,
    Warn,
    Bad,
}

/// A check with its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// Name of the check.
    pub name: &'static str,
    /// Result of the check.
    pub level: Severity,
    /// Value that was found.
    pub found: String,
    /// Next step for the user. `None` if the result is [`Severity::Ok`] and nothing can be improved.
    pub advice: Option<String>,
}

impl Check {
    /// Creates a check. If the result is [`Severity::Ok`], the advice is not needed and dropped.
    pub fn new(name: &'static str, level: Severity, found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { name, level, found: found.into(), advice: (level != Severity::Ok).then(|| advice.into()) }
    }
}

/// Runs all checks of this machine.
pub fn machine(data_dir: &Path, dram_dir: &Path) -> Vec<Check> {
    let memory = HostMemory::from_files(|path| fs::read_to_string(path).ok()).map_or(0, |memory| memory.available);
    let shared = space(dram_dir).ok().and_then(|(is_memory, size, free)| (is_memory && size > 0).then_some(free));
    let arena = default_dram_bytes(memory, shared);
    vec![
        judge_memory(memory, arena),
        io_uring(),
        judge_memlock(getrlimit(Resource::Memlock).current, may_lock(), arena),
        arena_space(dram_dir, memory / 4),
        huge_pages(),
        disk(data_dir),
        direct(data_dir),
        judge_files(getrlimit(Resource::Nofile).current),
    ]
}

fn judge_memory(available: u64, arena: u64) -> Check {
    let level = if available / 4 < MIN_ARENA_BYTES { Severity::Bad } else { Severity::Ok };
    let (available, arena) = (BinaryBytes(available), BinaryBytes(arena));
    let found = format!("{available} available, of which the server uses {arena} by default");
    let advice = "free memory, or raise the limit of the cgroup: the DRAM tier needs at least 64 MiB";
    Check::new("memory", level, found, advice)
}

fn io_uring() -> Check {
    let mut probe = io_uring::Probe::new();
    let (level, found, advice) = match io_uring::IoUring::new(8) {
        Err(e) => (
            Severity::Warn,
            format!("not available: {e}"),
            "kvkeepd uses pread and pwrite instead, which need more CPU time; allow io_uring_setup \
             (sysctl kernel.io_uring_disabled, seccomp profile)",
        ),
        Ok(ring)
            if ring.submitter().register_probe(&mut probe).is_ok()
                && probe.is_supported(io_uring::opcode::ReadFixed::CODE)
                && probe.is_supported(io_uring::opcode::WriteFixed::CODE) =>
        {
            (Severity::Ok, "available, with registered buffers".to_owned(), "")
        }
        _ => (Severity::Warn, "available, without registered buffers".to_owned(), "use Linux 5.10 or newer"),
    };
    Check::new("io_uring", level, found, advice)
}

/// Returns true if this process has CAP_IPC_LOCK. The limit of locked memory does not apply to it.
fn may_lock() -> bool {
    const CAP_IPC_LOCK: u32 = 14;
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status
        .lines()
        .find_map(|l| u64::from_str_radix(l.strip_prefix("CapEff:")?.trim(), 16).ok())
        .is_some_and(|caps| caps >> CAP_IPC_LOCK & 1 == 1)
}

fn judge_memlock(limit: Option<u64>, may_lock: bool, arena: u64) -> Check {
    let level = if may_lock || limit.is_none_or(|n| n >= arena) { Severity::Ok } else { Severity::Warn };
    let found = match limit {
        _ if may_lock => "this user may lock memory (CAP_IPC_LOCK)".to_owned(),
        None => "unlimited".to_owned(),
        Some(n) => format!("limit {}, and the server uses {} by default", BinaryBytes(n), BinaryBytes(arena)),
    };
    let advice = "io_uring cannot register the memory, so disk I/O needs more CPU time; set `ulimit -l unlimited` \
                  (systemd: LimitMEMLOCK=infinity)";
    Check::new("locked memory", level, found, advice)
}

fn is_memory_fs(f_type: u64) -> bool {
    const TMPFS: u64 = 0x0102_1994;
    const RAMFS: u64 = 0x8584_58f6;
    const HUGETLBFS: u64 = 0x9584_58f6;
    [TMPFS, RAMFS, HUGETLBFS].contains(&f_type)
}

/// Returns (is in memory, size, free space) of the file system of a folder or of its nearest existing parent. Sizes are in
/// bytes.
fn space(dir: &Path) -> std::io::Result<(bool, u64, u64)> {
    let there = dir.ancestors().find(|d| d.exists()).unwrap_or(Path::new("/"));
    let there = if there.as_os_str().is_empty() { Path::new(".") } else { there };
    let fs = rustix::fs::statfs(there)?;
    let vfs = rustix::fs::statvfs(there)?;
    Ok((is_memory_fs(fs.f_type as u64), vfs.f_blocks * vfs.f_frsize, vfs.f_bavail * vfs.f_frsize))
}

fn arena_space(dir: &Path, arena: u64) -> Check {
    match space(dir) {
        Ok((memory, size, free)) => judge_arena_space(&dir.display().to_string(), memory, size, free, arena),
        Err(e) => unreadable("memory folder", dir, &e, "name a folder on tmpfs with --dram-dir"),
    }
}

fn unreadable(name: &'static str, dir: &Path, e: &io::Error, advice: &str) -> Check {
    Check::new(name, Severity::Bad, format!("{}: {e}", dir.display()), advice)
}

fn judge_arena_space(dir: &str, memory: bool, size: u64, free: u64, arena: u64) -> Check {
    const NAME: &str = "memory folder";
    if !memory {
        let advice = "use a folder on tmpfs or hugetlbfs, such as /dev/shm";
        return Check::new(NAME, Severity::Bad, format!("{dir} is not on a file system in memory"), advice);
    }
    let level = match free {
        n if n < MIN_ARENA_BYTES => Severity::Bad,
        n if n < arena => Severity::Warn,
        _ => Severity::Ok,
    };
    let wanted = BinaryBytes(default_dram_bytes(4 * arena, Some(free)));
    let (free, size) = (BinaryBytes(free), BinaryBytes(size));
    let advice = format!(
        "run `mount -o remount,size={} {dir}` (container: --shm-size) for a cache of a quarter of the memory",
        (2 * arena).next_multiple_of(MIN_ARENA_BYTES)
    );
    Check::new(NAME, level, format!("{dir}: {free} of {size} free; the server uses {wanted} by default"), advice)
}

fn huge_pages() -> Check {
    let shmem = fs::read_to_string("/sys/kernel/mm/transparent_hugepage/shmem_enabled").unwrap_or_default();
    let meminfo = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let free = meminfo.lines().find_map(|l| l.strip_prefix("HugePages_Free:")?.trim().parse::<u64>().ok());
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    judge_huge_pages(&shmem, free.unwrap_or(0), &release)
}

fn judge_huge_pages(shmem: &str, free: u64, release: &str) -> Check {
    let setting = shmem.split_whitespace().find_map(|w| w.strip_prefix('[')?.strip_suffix(']')).unwrap_or("unknown");
    // From Linux 6.1 on, the server gets huge pages despite `never`.
    let version = Vec::from_iter(release.split(['.', '-']).map_while(|number| number.parse::<u32>().ok()));
    let is_on = free > 0
        || ["always", "within_size", "advise", "force"].contains(&setting)
        || (setting == "never" && version >= vec![6, 1]);
    let found = format!("transparent huge pages for tmpfs: {setting}; free reserved pages: {free}");
    let advice =
        "small pages slow down starts and copies: echo advise > /sys/kernel/mm/transparent_hugepage/shmem_enabled";
    Check::new("huge pages", if is_on { Severity::Ok } else { Severity::Warn }, found, advice)
}

fn disk(dir: &Path) -> Check {
    match space(dir) {
        Ok((memory, _, free)) => judge_disk(&dir.display().to_string(), memory, free),
        Err(e) => unreadable("disk", dir, &e, "name a folder on a disk with --data-dir"),
    }
}

fn judge_disk(dir: &str, memory: bool, free: u64) -> Check {
    let (level, advice) = match free {
        _ if memory => {
            (Severity::Warn, "the folder is in memory, and durable blocks need a disk: choose a folder with --data-dir")
        }
        n if n < MIN_DISK_BYTES => (Severity::Bad, "free at least 1 GiB, or use another disk"),
        n if n < DISK_BYTES_LOW => {
            (Severity::Warn, "the NVMe tier will be small: free disk space, or use another disk")
        }
        _ => (Severity::Ok, ""),
    };
    Check::new("disk", level, format!("{dir}: {} free", BinaryBytes(free)), advice)
}

fn direct(dir: &Path) -> Check {
    const NAME: &str = "direct I/O";
    let advice = "use a writable folder on a file system with O_DIRECT, such as ext4 or xfs";
    // The server creates the folder if it does not exist yet.
    let dir = dir.ancestors().find(|d| d.is_dir()).unwrap_or(Path::new("."));
    match try_direct(dir) {
        Ok(()) => Check::new(NAME, Severity::Ok, format!("works in {}", dir.display()), ""),
        Err(e) => unreadable(NAME, dir, &e, advice),
    }
}

/// Writes a small file with direct I/O, and removes it.
fn try_direct(dir: &Path) -> std::io::Result<()> {
    let scratch = tempfile::Builder::new().prefix(".kvkeep-doctor-").tempdir_in(dir)?;
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .custom_flags(OFlags::DIRECT.bits() as i32)
        .open(scratch.path().join("block"))?;
    // Allocate twice the size and use the aligned part of it.
    let memory = vec![0x5a_u8; 2 * DIRECT_BYTES];
    let start = memory.as_ptr().align_offset(DIRECT_BYTES);
    let block = memory.get(start..start + DIRECT_BYTES).ok_or_else(|| std::io::Error::other("no aligned memory"))?;
    file.write_all(block)?;
    file.sync_data()
}

fn judge_files(limit: Option<u64>) -> Check {
    let level = if limit.is_none_or(|n| n >= FILES_WANTED) { Severity::Ok } else { Severity::Warn };
    let found = limit.map_or("unlimited".to_owned(), |n| format!("limit {n}"));
    Check::new("open files", level, found, format!("set `ulimit -n {FILES_WANTED}` or more (systemd: LimitNOFILE)"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    #[test]
    fn locked_memory_is_enough_when_the_arena_fits_or_the_user_may() {
        assert_eq!(judge_memlock(None, false, GIB).level, Severity::Ok);
        assert_eq!(judge_memlock(Some(8 << 20), true, GIB).level, Severity::Ok);
        assert_eq!(judge_memlock(Some(GIB), false, GIB).level, Severity::Ok);
        assert_eq!(judge_memlock(Some(8 << 20), false, GIB).level, Severity::Warn);
    }

    #[test]
    fn an_arena_folder_is_in_memory_and_large_enough() {
        let judge = |memory, free| judge_arena_space("/dev/shm", memory, 8 * GIB, free, 4 * GIB).level;
        assert_eq!(judge(false, 8 * GIB), Severity::Bad);
        assert_eq!(judge(true, 8 * GIB), Severity::Ok);
        assert_eq!(judge(true, GIB), Severity::Warn);
        assert_eq!(judge(true, 1 << 20), Severity::Bad);
    }

    #[test]
    fn the_setting_of_huge_pages_is_the_word_in_brackets() {
        let level = |shmem, free, release| judge_huge_pages(shmem, free, release).level;
        assert_eq!(level("always within_size [advise] never deny force\n", 0, "5.15.0-91"), Severity::Ok);
        assert_eq!(level("always within_size advise [never] deny force\n", 0, "5.15.0-91"), Severity::Warn);
        assert_eq!(level("always within_size advise [never] deny force\n", 512, "5.15.0-91"), Severity::Ok);
        assert_eq!(level("always within_size advise [never] deny force\n", 0, "6.12.1\n"), Severity::Ok);
        assert_eq!(level("always within_size advise never [deny] force\n", 0, "6.12.1\n"), Severity::Warn);
        assert_eq!(level("", 0, ""), Severity::Warn);
    }

    #[test]
    fn a_disk_has_room_and_is_no_memory() {
        assert_eq!(judge_disk("d", true, 100 * GIB).level, Severity::Warn);
        assert_eq!(judge_disk("d", false, 100 * GIB).level, Severity::Ok);
        assert_eq!(judge_disk("d", false, 5 * GIB).level, Severity::Warn);
        assert_eq!(judge_disk("d", false, GIB / 2).level, Severity::Bad);
    }

    #[test]
    fn everything_wrong_comes_with_advice() {
        for check in machine(Path::new("/nonexistent/data"), Path::new("/proc")) {
            assert_eq!(check.level != Severity::Ok, check.advice.is_some(), "{check:?}");
        }
    }
}
