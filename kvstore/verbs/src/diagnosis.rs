//! Finds the causes behind the error numbers of libibverbs.

use std::path::Path;
use std::{fs, io};

use kvkeep_rdma::host::{CARDS_FOLDER, names_in, unknown_card};
use kvkeep_rdma::{Error, ErrorKind};

/// The name and version of what `build.rs` has linked.
pub const LIBRARY: &str = env!("RDMA_LIBRARY");
const CAP_IPC_LOCK: u32 = 14;
/// A queue pair locks less than this.
const QUEUE_BYTES: u64 = 1 << 20;
const GRANT_ACCESS: &str = "Load the kernel module ib_uverbs, and let kvkeepd read and write the files in /dev/infiniband. A \
    container needs them as devices, and the systemd service needs the settings in /usr/share/doc/kvkeep/rdma.conf";
const USE_SYSTEM_LIBRARY: &str =
    "Install the vendor's rdma-core, and build kvkeepd against it with `make build RDMA=1`";

/// Explains why libibverbs does not list a device.
pub fn missing(name: &str) -> Error {
    if let Some(error) = unknown_card(Path::new(CARDS_FOLDER), name) {
        return error;
    }
    let (cause, remedy) = if !has_device_file(name) {
        (format!("{name} has no file in /dev/infiniband"), GRANT_ACCESS)
    } else {
        (format!("this kvkeepd, with {LIBRARY}, has no provider for the driver of {name}"), USE_SYSTEM_LIBRARY)
    };
    Error::new(ErrorKind::NoDevice, cause, remedy)
}

pub fn unsupported(name: &str) -> Error {
    let remedy = "Switch the card to RoCE, or remove it from `rdma.devices`: iWARP and EFA are not supported";
    Error::new(ErrorKind::NoDevice, format!("{name} uses neither RoCE nor InfiniBand"), remedy)
}

pub fn not_opened(error: &io::Error, name: &str) -> Error {
    let remedy = match error.raw_os_error() {
        Some(libc::EACCES | libc::EPERM | libc::ENOENT) => GRANT_ACCESS,
        Some(libc::ENOMEM) => return allocation(error, name, "be opened", 0),
        Some(libc::EIO) => return Error::device(format!("{name} cannot be opened: {error}")),
        _ => USE_SYSTEM_LIBRARY,
    };
    Error::new(ErrorKind::NoDevice, format!("{name} cannot be opened: {error}"), remedy)
}

/// Explains the failure of an action that locks `bytes`, or a queue.
pub fn allocation(error: &io::Error, name: &str, action: &str, bytes: usize) -> Error {
    match (error.raw_os_error(), locked_and_limit()) {
        (Some(libc::ENOMEM | libc::EPERM), Some((locked, limit))) if locked + bytes as u64 + QUEUE_BYTES > limit => {
            let cause = format!(
                "{name} cannot {action}: locked memory is limited to {} KiB, of which {} KiB are in use",
                limit >> 10,
                locked >> 10
            );
            let remedy = "Lift the limit with `ulimit -l unlimited` or LimitMEMLOCK=infinity, or grant the capability \
                IPC_LOCK. The DRAM tier counts once for each card";
            Error::new(ErrorKind::LockedMemory, cause, remedy)
        }
        (Some(libc::EFAULT), _) => {
            let remedy = "Keep `dram.dir` on a tmpfs or hugetlbfs with enough free space";
            Error::new(ErrorKind::Device, format!("{name} cannot {action}: the kernel cannot pin these pages"), remedy)
        }
        _ => Error::device(format!("{name} cannot {action}: {error}")),
    }
}

/// Returns the bytes that this process has pinned and may pin, unless it is exempt from the limit.
fn locked_and_limit() -> Option<(u64, u64)> {
    let status = fs::read_to_string("/proc/thread-self/status").ok()?;
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let capabilities = u64::from_str_radix(word_after(&status, "CapEff:")?, 16).ok()?;
    // The capability has no effect within a user namespace, which maps only some of the ids.
    let is_confined = fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| !map.contains(&u32::MAX.to_string()));
    let is_exempt = capabilities & (1 << CAP_IPC_LOCK) != 0 && !is_confined;
    let locked_kib: u64 = word_after(&status, "VmPin:")?.parse().ok()?;
    let limit = word_after(&limits, "Max locked memory")?.parse().ok()?;
    (!is_exempt).then_some((locked_kib << 10, limit))
}

fn word_after<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    text.split_once(label)?.1.split_whitespace().next()
}

fn has_device_file(name: &str) -> bool {
    names_in(Path::new("/dev/infiniband")).iter().any(|file| {
        let owner = fs::read_to_string(Path::new("/sys/class/infiniband_verbs").join(file).join("ibdev"));
        owner.is_ok_and(|owner| owner.trim() == name)
    })
}
