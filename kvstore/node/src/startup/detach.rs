//! Start of a private server: it detaches from the program that started it, and closes the files that it inherited.
//!
//! The server does this itself because the program could do it only between fork and exec. That needs a fork that copies all
//! page tables, which is slow in an engine with hundreds of GiB of mapped memory.
//!
//! vLLM binds its worker to one processor, and kills it with all its children at every stop. A private server must outlive
//! that, and uses all processors of its container: confined to the worker's, it answered one lookup in six too late.

use std::fs;
use std::io;

use rustix::thread::{CpuSet, sched_setaffinity};

/// The first file descriptor after standard input, output and error.
const FIRST: i32 = 3;

/// Leaves the process tree, the session, the terminal and the processors of the program that started this server, and closes
/// all inherited file descriptors except the standard three. Engines end by killing all their child processes, and a port or
/// pipe of the program must not stay open as long as its server runs. Must be called before this process opens a file or
/// starts a thread.
pub fn detach() -> io::Result<()> {
    // The process that the program started ends here. Its child continues as a child of init.
    // SAFETY: this process has only one thread, so the state of the child is complete.
    match unsafe { libc::fork() } {
        -1 => return Err(io::Error::last_os_error()),
        0 => {}
        _ => std::process::exit(0),
    }
    rustix::process::setsid()?;
    use_all_processors();
    // Collect the descriptors first: the open folder has a descriptor too, and it must be closed before the others.
    let open: Vec<i32> = fs::read_dir("/proc/self/fd")?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .filter(|fd| *fd >= FIRST)
        .collect();
    for fd in open {
        // SAFETY: this process has opened no file yet except the folder above, which is closed. To close its number again is an
        // error without effect, because no other thread opens files. All other descriptors were inherited, and no value in this
        // process owns them.
        unsafe { rustix::io::close(fd) };
    }
    Ok(())
}

/// Allows this process to run on all processors. Engines bind their threads to single processors, and child processes inherit
/// that. A server that shares one processor with the engine replies only after 50 to 300 ms. The limits of a container still
/// apply.
fn use_all_processors() {
    let mut all = CpuSet::new();
    (0..CpuSet::MAX_CPU).for_each(|cpu| all.set(cpu));
    // If the kernel refuses this, the server is slower but still correct.
    let _ = sched_setaffinity(None, &all);
}
