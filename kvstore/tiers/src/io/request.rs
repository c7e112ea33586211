//! [`DiskEngine`]: the code that all engines on real files share. It has their files, and the steps to submit an [`IoRequest`]:
//! check it, wait for a permit, pass it to the engine, and wait for the result.

use std::io;
use std::sync::Arc;

use kvkeep_core::Result;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::buf::IoBuf;
use super::disk::{
    Disk, DiskFileId, DiskOptions, DiskSpace, EngineInfo, IoKind, Registrar, Submitted, check_aligned, shut_down,
};
use super::file::{Folder, OpenFile};

/// One operation. It keeps the buffers and the file alive. It is dropped only after the kernel has finished, or before the
/// kernel has received it.
#[derive(Debug)]
pub(crate) struct IoRequest {
    pub(crate) kind: IoKind,
    pub(crate) file: Arc<OpenFile>,
    pub(crate) offset: u64,
    /// One or two for a read or write, none for a flush. They are contiguous on the device.
    pub(crate) bufs: Vec<IoBuf>,
    done: oneshot::Sender<(Vec<IoBuf>, io::Result<usize>)>,
    permit: OwnedSemaphorePermit,
}

impl IoRequest {
    /// Sends the result. The permit is returned first, so that it is free when the caller continues. If the caller was
    /// cancelled, the result and the buffers are dropped here.
    pub(crate) fn answer(self, result: io::Result<usize>) {
        drop(self.permit);
        let _ = self.done.send((self.bufs, result));
    }
}

/// The files and limits of an engine.
pub(crate) struct EngineBase {
    pub(crate) folder: Folder,
    pub(crate) queue_depth: u32,
    /// One permit per operation, from before it is queued until it has ended. Closed when the engine shuts down.
    pub(crate) depth: Arc<Semaphore>,
}

impl EngineBase {
    pub(crate) fn new(folder: Folder, options: DiskOptions) -> Result<Self> {
        options.check()?;
        let depth = Arc::new(Semaphore::new(options.queue_depth as usize));
        Ok(Self { folder, queue_depth: options.queue_depth, depth })
    }
}

/// The queue of an engine, which it shares with the running calls.
pub(crate) trait RequestQueue: Send + Sync + 'static {
    fn base(&self) -> &EngineBase;
    /// Takes a request. It must always be answered, with [`shut_down`] if the engine is stopping.
    fn start(&self, request: IoRequest);
}

/// An engine on real files.
pub(crate) trait DiskEngine: Registrar + 'static {
    fn queue(&self) -> Arc<dyn RequestQueue>;
    /// Its name and its limitations, for [`EngineInfo`].
    fn about(&self) -> (&'static str, Vec<String>);
    /// Releases a file that was removed.
    fn forget(&self, file: DiskFileId) {
        let _ = file;
    }
}

impl<E: DiskEngine> Disk for E {
    fn create(&self, name: &str, bytes: u64) -> Result<DiskFileId> {
        self.queue().base().folder.create(name, bytes).map(|file| file.id)
    }

    fn open(&self, name: &str) -> Result<(DiskFileId, u64)> {
        self.queue().base().folder.open_named(name).map(|(file, bytes)| (file.id, bytes))
    }

    fn list(&self) -> Result<Vec<(String, u64)>> {
        self.queue().base().folder.list()
    }

    fn remove(&self, name: &str) -> Result<()> {
        let removed = self.queue().base().folder.remove(name)?;
        removed.into_iter().for_each(|file| self.forget(file));
        Ok(())
    }

    fn shorten(&self, name: &str, bytes: u64) -> Result<()> {
        self.queue().base().folder.shorten(name, bytes)
    }

    fn submit(&self, kind: IoKind, file: DiskFileId, offset: u64, bufs: Vec<IoBuf>) -> Submitted {
        let queue = self.queue();
        Box::pin(async move {
            if let Err(e) = check_aligned(offset, &bufs) {
                return (bufs, Err(e));
            }
            let Ok(permit) = Arc::clone(&queue.base().depth).acquire_owned().await else {
                return (bufs, Err(shut_down()));
            };
            let file = match queue.base().folder.get(file) {
                Ok(file) => file,
                Err(e) => return (bufs, Err(e)),
            };
            let (done, answer) = oneshot::channel();
            let flushed = (kind == IoKind::Flush).then(|| (Arc::clone(&queue), Arc::clone(&file)));
            queue.start(IoRequest { kind, file, offset, bufs, done, permit });
            drop(queue);
            let (bufs, result) = answer.await.expect("an engine answers every request that it has taken");
            let confirm = || flushed.map_or(Ok(()), |(queue, file)| queue.base().folder.confirm(&file));
            (bufs, result.and_then(|bytes| confirm().map(|()| bytes)))
        })
    }

    fn space(&self) -> Result<DiskSpace> {
        self.queue().base().folder.space()
    }

    fn engine(&self) -> EngineInfo {
        let (queue, (name, mut notes)) = (self.queue(), self.about());
        let direct = queue.base().folder.direct;
        if !direct {
            notes.push("the file system refuses O_DIRECT".to_owned());
        }
        EngineInfo { name, direct, queue_depth: queue.base().queue_depth, notes }
    }
}
