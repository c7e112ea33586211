//! How much memory a process can use, according to `/proc/meminfo` and its cgroups of version 1 or 2. The caller reads the files.

use std::path::{Path, PathBuf};

/// Smallest DRAM tier.
pub const MIN_DRAM_BYTES: u64 = 64 << 20;
/// What a DRAM tier of the default size leaves free in `/dev/shm`. vLLM's workers do not start with less than 240 MiB.
pub const ENGINE_SHARED_BYTES: u64 = 320 << 20;

/// Returns the default size of the DRAM tier in whole MiB. `shared` is the space on the tmpfs that the tier shares with engines,
/// unless that has no limit.
pub fn default_dram_bytes(available: u64, shared: Option<u64>) -> u64 {
    let of_shared = shared.map_or(u64::MAX, |room| (room / 2).min(room.saturating_sub(ENGINE_SHARED_BYTES)));
    ((available / 4).min(of_shared) >> 20 << 20).max(MIN_DRAM_BYTES)
}

/// The memory of this host, as this process sees it. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HostMemory {
    /// All memory of the host.
    pub total: u64,
    /// The smallest limit of the cgroup and its ancestors, if that is less than `total`.
    pub limit: Option<u64>,
    /// What the process can still get. It includes the page cache, which the kernel frees on demand.
    pub available: u64,
}

/// The names of the files and fields in one version of cgroups.
struct CgroupNames {
    root: &'static str,
    limits: &'static [&'static str],
    usage: &'static str,
    /// Fields of `memory.stat`. They do not include tmpfs, which cannot be freed.
    page_cache: [&'static str; 2],
}

const VERSION_1: CgroupNames = CgroupNames {
    root: "/sys/fs/cgroup/memory",
    limits: &["memory.limit_in_bytes"],
    usage: "memory.usage_in_bytes",
    page_cache: ["total_active_file", "total_inactive_file"],
};
const VERSION_2: CgroupNames = CgroupNames {
    root: "/sys/fs/cgroup",
    // Above `memory.high`, the kernel stalls the processes of the group.
    limits: &["memory.max", "memory.high"],
    usage: "memory.current",
    page_cache: ["active_file", "inactive_file"],
};

impl HostMemory {
    /// Evaluates the files that `read` returns. `None`: `/proc/meminfo` is missing or incomplete.
    pub fn from_files(read: impl Fn(&Path) -> Option<String>) -> Option<Self> {
        let meminfo = read(Path::new("/proc/meminfo"))?;
        let total = field(&meminfo, "MemTotal:")? << 10;
        let available = field(&meminfo, "MemAvailable:")? << 10;
        let mut memory = Self { total, limit: None, available };
        for (names, folder) in cgroups(&read(Path::new("/proc/self/cgroup")).unwrap_or_default()) {
            let number = |file: &str| read(&folder.join(file))?.trim().parse::<u64>().ok();
            let stat = read(&folder.join("memory.stat")).unwrap_or_default();
            // In version 1, this field includes the ancestors that a container cannot see.
            let inherited = field(&stat, "hierarchical_memory_limit");
            let limit = names.limits.iter().filter_map(|file| number(file)).chain(inherited).min();
            let Some(limit) = limit.filter(|limit| *limit < total) else { continue };
            let page_cache = names.page_cache.iter().filter_map(|name| field(&stat, name)).sum();
            let used = number(names.usage).unwrap_or(0).saturating_sub(page_cache);
            memory.limit = Some(memory.limit.map_or(limit, |smallest| smallest.min(limit)));
            memory.available = memory.available.min(limit.saturating_sub(used));
        }
        Some(memory)
    }
}

/// Returns the folders of the process's memory cgroup and of its ancestors. Some do not exist if a container has only its own mounted.
fn cgroups(own: &str) -> Vec<(&'static CgroupNames, PathBuf)> {
    let mut folders = Vec::new();
    for (controllers, path) in own.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
        let names = match controllers {
            "" => &VERSION_2,
            _ if controllers.split(',').any(|controller| controller == "memory") => &VERSION_1,
            _ => continue,
        };
        let ancestors = Path::new(path.trim_start_matches('/')).ancestors();
        folders.extend(ancestors.map(|ancestor| (names, Path::new(names.root).join(ancestor))));
    }
    folders
}

/// Returns the number after a name at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        (words.next()? == name).then(|| words.next()?.parse().ok())?
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit and the available memory on a host with 64 KiB, of which 32 KiB are available.
    fn memory(own: &str, files: &[(&str, &str)]) -> (Option<u64>, u64) {
        let read = |path: &Path| match path.to_str()? {
            "/proc/meminfo" => Some("MemTotal:   64 kB\nMemFree: 1 kB\nMemAvailable:   32 kB\n".to_owned()),
            "/proc/self/cgroup" => Some(own.to_owned()),
            _ => files
                .iter()
                .find(|(name, _)| path == Path::new("/sys/fs/cgroup").join(name))
                .map(|(_, text)| format!("{text}\n")),
        };
        let memory = HostMemory::from_files(read).unwrap();
        assert_eq!(memory.total, 64 << 10);
        (memory.limit, memory.available)
    }

    #[test]
    fn without_a_limit_the_available_memory_of_the_host_counts() {
        assert_eq!(memory("", &[]), (None, 32 << 10));
        assert_eq!(memory("0::/", &[("memory.max", "max"), ("memory.current", "5")]), (None, 32 << 10));
        assert_eq!(memory("4:memory:/", &[("memory/memory.limit_in_bytes", "9223372036854771712")]), (None, 32 << 10));
        assert_eq!(HostMemory::from_files(|_| None), None);
    }

    #[test]
    fn the_tightest_ancestor_counts() {
        let task =
            [("job/task/memory.max", "max"), ("job/task/memory.high", "1000"), ("job/task/memory.current", "100")];
        assert_eq!(memory("0::/job/task", &task), (Some(1000), 900));
        let busy_parent = [&task[..], &[("job/memory.max", "2000"), ("job/memory.current", "1700")]].concat();
        assert_eq!(memory("0::/job/task", &busy_parent), (Some(1000), 300));
        let small_root = [&task[..], &[("memory.max", "500"), ("memory.current", "100")]].concat();
        assert_eq!(memory("0::/job/task", &small_root), (Some(500), 400));
    }

    #[test]
    fn page_cache_is_available_and_tmpfs_is_not() {
        let stat = "anon 100\nfile 890\nshmem 200\ninactive_file 600\nactive_file 90";
        let files = [("memory.max", "1000"), ("memory.current", "990"), ("memory.stat", stat)];
        assert_eq!(memory("0::/", &files), (Some(1000), 700));
    }

    #[test]
    fn version_1_is_read_in_a_container_that_sees_only_its_own_group() {
        let own = "5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/docker/1";
        let stat = "inactive_file 1\nhierarchical_memory_limit 800\ntotal_inactive_file 400\ntotal_active_file 100";
        let files = [("memory/memory.limit_in_bytes", "1000"), ("memory/memory.usage_in_bytes", "700")];
        assert_eq!(memory(own, &files), (Some(1000), 300));
        assert_eq!(memory(own, &[&files[..], &[("memory/memory.stat", stat)]].concat()), (Some(800), 600));
    }
}
