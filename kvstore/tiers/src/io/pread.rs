//! [`PreadDisk`]: an engine that uses plain system calls on a few threads, for hosts that refuse io_uring.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;

use kvkeep_core::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex};

use super::buf::IoBuf;
use super::disk::{DiskOptions, IoKind, Registrar, shut_down};
use super::file::Folder;
use super::request::{DiskEngine, EngineBase, IoRequest, RequestQueue};
use super::transfer::Transfer;

/// Threads for system calls, or one for each processor if that is more, but no more than the queue depth. Each runs one operation at
/// a time.
const MIN_THREADS: usize = 16;

/// The engine with plain system calls. Dropping it finishes all queued operations, then joins its threads.
pub struct PreadDisk {
    shared: Arc<PreadShared>,
    threads: Vec<JoinHandle<()>>,
}

struct PreadShared {
    base: EngineBase,
    queue: Mutex<PreadQueue>,
    work: Condvar,
}

#[derive(Default)]
struct PreadQueue {
    requests: VecDeque<IoRequest>,
    stopping: bool,
}

impl PreadDisk {
    /// Opens the folder at `path`, which must exist, and starts the threads.
    ///
    /// # Errors
    /// `Config` for options out of range, `Io` if the folder cannot be used or a thread does not start.
    pub fn open(path: &Path, options: DiskOptions) -> Result<Self> {
        Self::with_folder(Folder::open(path)?, options)
    }

    pub(crate) fn with_folder(folder: Folder, options: DiskOptions) -> Result<Self> {
        let base = EngineBase::new(folder, options)?;
        let shared = Arc::new(PreadShared { base, queue: Mutex::default(), work: Condvar::new() });
        let mut disk = Self { shared, threads: Vec::new() };
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        for n in 0..processors.max(MIN_THREADS).min(options.queue_depth as usize) {
            let shared = Arc::clone(&disk.shared);
            let thread = std::thread::Builder::new().name(format!("kvkeep-pread-{n}")).spawn(move || shared.run());
            let thread = thread
                .map_err(|e| Error::new(ErrorKind::Io, "cannot start a thread of the pread engine").with("cause", e))?;
            disk.threads.push(thread);
        }
        Ok(disk)
    }
}

impl Drop for PreadDisk {
    fn drop(&mut self) {
        self.shared.base.depth.close();
        self.shared.queue.lock().stopping = true;
        self.shared.work.notify_all();
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a thread of the pread engine panicked");
            }
        }
    }
}

impl PreadShared {
    /// Runs on each thread: processes requests in order, until there are none and the engine is stopping.
    fn run(&self) {
        loop {
            let mut request = {
                let mut queue = self.queue.lock();
                loop {
                    if let Some(request) = queue.requests.pop_front() {
                        break request;
                    }
                    if queue.stopping {
                        return;
                    }
                    self.work.wait(&mut queue);
                }
            };
            let result = serve(&mut request);
            request.answer(result);
        }
    }
}

/// Runs one operation completely.
fn serve(request: &mut IoRequest) -> io::Result<usize> {
    let IoRequest { kind, file, offset, bufs, .. } = request;
    let transfer = Transfer::new(*kind, bufs.iter().map(IoBuf::len).sum());
    let at = |resume: usize| *offset + resume as u64;
    let file = &file.file;
    match (*kind, &mut bufs[..]) {
        // std retries after EINTR. Every other error must reach the flush coordinator.
        (IoKind::Flush, _) => file.sync_data().map(|()| 0),
        (IoKind::Read, [buf]) => transfer.run(|n| file.read_at(&mut buf.as_mut_slice()[n..], at(n))),
        (IoKind::Read, [head, body]) => transfer.run(|n| {
            let (h, b) = (n.min(head.len()), n.saturating_sub(head.len()));
            let (head, body) = (&mut head.as_mut_slice()[h..], &mut body.as_mut_slice()[b..]);
            Ok(rustix::io::preadv(file, &mut [IoSliceMut::new(head), IoSliceMut::new(body)], at(n))?)
        }),
        (IoKind::Write, [buf]) => transfer.run(|n| file.write_at(&buf.as_slice()[n..], at(n))),
        (IoKind::Write, [head, body]) => transfer.run(|n| {
            let (h, b) = (n.min(head.len()), n.saturating_sub(head.len()));
            let parts = [IoSlice::new(&head.as_slice()[h..]), IoSlice::new(&body.as_slice()[b..])];
            Ok(rustix::io::pwritev(file, &parts, at(n))?)
        }),
        _ => unreachable!("a read or write has one or two buffers"),
    }
}

impl RequestQueue for PreadShared {
    fn base(&self) -> &EngineBase {
        &self.base
    }

    fn start(&self, request: IoRequest) {
        let mut queue = self.queue.lock();
        if queue.stopping {
            drop(queue);
            return request.answer(Err(shut_down()));
        }
        queue.requests.push_back(request);
        drop(queue);
        self.work.notify_one();
    }
}

impl Registrar for PreadDisk {}

impl DiskEngine for PreadDisk {
    fn queue(&self) -> Arc<dyn RequestQueue> {
        self.shared.clone()
    }

    fn about(&self) -> (&'static str, Vec<String>) {
        ("pread", Vec::new())
    }
}
