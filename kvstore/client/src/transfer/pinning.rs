//! Pins the files of the server's arena for a GPU, and tells the server which path the GPU's copies take. No transfer waits for this:
//! until a file is pinned, its parts pass through chunks.
//!
//! One task does both for each pair of a GPU and a client. It has a connection of its own, so that it neither delays the client's
//! calls nor starts a private server.

use std::any::Any;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_proto::v1;

use crate::block_protocol::conn::{Address, Conn};
use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::{ErrorKind, Result};
use crate::region::gpu_link::GpuLink;
use crate::region::mapped::open_file;
use crate::region::pinned_files::{ListedFile, PinnedFiles};
use crate::region::staging::StagedDevice;
use crate::rpc::{BlockRequest, ClientInner};

/// Time between two reports, whose answers list the files.
const REPORT_EVERY: Duration = Duration::from_millis(500);
/// Shortest time between two lists that bring no new file.
const LIST_PAUSE: Duration = Duration::from_millis(20);
/// Pause after the server has refused the client, which it logs.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);

/// Returns the link between a GPU and a client. The first call starts their task.
pub(crate) fn link(client: &Client, staged: &Arc<StagedDevice>) -> Arc<GpuLink> {
    let id: Weak<dyn Any + Send + Sync> = Arc::<ClientInner>::downgrade(&client.shared);
    staged.link(id, |link| {
        tokio::spawn(ArenaFollower::new(client, staged).run(link));
    })
}

/// Returns whether all files of the client's tenant are pinned, including those that the server has prepared. This can take minutes,
/// so it ends when the GPU is closed.
pub(crate) async fn pin_all(client: &Client, gpu: Weak<StagedDevice>) -> bool {
    let Some(mut follower) = gpu.upgrade().map(|staged| ArenaFollower::new(client, &staged)) else { return false };
    loop {
        match follower.pin_missing().await {
            Ok(PinProgress::Advanced) => {}
            Ok(PinProgress::Releasing) => tokio::time::sleep(LIST_PAUSE).await,
            Ok(PinProgress::Complete) => return true,
            Ok(PinProgress::Impossible) | Err(_) => return false,
        }
    }
}

enum PinProgress {
    Complete,
    /// Some files were pinned, and there may be more.
    Advanced,
    /// Files that no server uses are unpinned first.
    Releasing,
    Impossible,
}

struct ArenaFollower {
    client: Weak<ClientInner>,
    gpu: Weak<StagedDevice>,
    config: ClientConfig,
    /// The last one that the client knew. An idle client does not notice that its server is back.
    address: Option<Address>,
    conn: Option<Conn>,
    /// The epoch of the server that has sent the last list, and its files.
    listed: Option<(u64, Vec<u64>)>,
}

impl ArenaFollower {
    fn new(client: &Client, staged: &Arc<StagedDevice>) -> Self {
        let gpu = Arc::downgrade(staged);
        let config = client.shared.config.clone();
        let address = client.shared.pool.address();
        Self { client: Arc::downgrade(&client.shared), gpu, config, address, conn: None, listed: None }
    }

    async fn run(mut self, link: Arc<GpuLink>) {
        while let Some(address) = self.client.upgrade().map(|client| client.pool.address())
            && self.gpu.strong_count() > 0
        {
            if address.is_some() && address != self.address {
                (self.address, self.conn) = (address, None);
            }
            let round = async {
                self.report_copies(&link).await?;
                self.pin_missing().await
            };
            match round.await {
                Ok(PinProgress::Advanced) => {}
                Ok(PinProgress::Releasing | PinProgress::Impossible) => tokio::time::sleep(REPORT_EVERY).await,
                Ok(PinProgress::Complete) => {
                    tokio::time::sleep(LIST_PAUSE).await;
                    let _ = tokio::time::timeout(REPORT_EVERY, link.lacks_file.notified()).await;
                }
                Err(error) => {
                    self.conn = None;
                    let is_denied = error.kind() == ErrorKind::Refused(CoreKind::Denied);
                    tokio::time::sleep(if is_denied { REFUSED_PAUSE } else { REPORT_EVERY }).await;
                }
            }
        }
    }

    /// `None`: the client has not reached its server yet.
    async fn conn(&mut self) -> Result<Option<&mut Conn>> {
        if let (None, Some(address)) = (&self.conn, &self.address) {
            self.conn = Some(Conn::dial(address, &self.config).await?);
        }
        Ok(self.conn.as_mut())
    }

    async fn report_copies(&mut self, link: &GpuLink) -> Result<()> {
        let direct = &link.unreported.direct;
        let staged = &link.unreported.staged;
        let gpu_direct_bytes = direct.load(Relaxed);
        let gpu_staged_bytes = staged.load(Relaxed);
        if gpu_direct_bytes + gpu_staged_bytes > 0
            && let Some(conn) = self.conn().await?
        {
            call(conn, v1::ReleaseRequest { gpu_direct_bytes, gpu_staged_bytes, ..Default::default() }).await?;
            direct.fetch_sub(gpu_direct_bytes, Relaxed);
            staged.fetch_sub(gpu_staged_bytes, Relaxed);
        }
        Ok(())
    }

    fn files(&self) -> Option<Arc<PinnedFiles>> {
        self.gpu.upgrade()?.pinned_files().cloned()
    }

    /// Lists the files, and pins those that the GPU lacks until the next report is due.
    async fn pin_missing(&mut self) -> Result<PinProgress> {
        let (Some(files), Some(Address::Unix(socket))) = (self.files(), &self.address) else {
            return Ok(PinProgress::Impossible);
        };
        files.pacer.join(socket);
        let request = files.list_request(self.listed.as_ref().map_or(&[], |(_, nonces)| nonces));
        let Some(conn) = self.conn().await?.filter(|conn| conn.hello.may_map && conn.hello.has("loans")) else {
            return Ok(PinProgress::Impossible);
        };
        let epoch = conn.hello.server_epoch;
        let listed = call(conn, request).await?;
        let former = self.listed.replace((epoch, listed.files.clone()));
        if let Some((_, nonces)) = former.as_ref().filter(|(former, _)| *former != epoch) {
            files.note_new_server(nonces, &listed.files);
        }
        let missing = files.missing(&listed.files);
        if missing.is_empty() {
            // The server learns of the pinned files only from the next request.
            let is_reported = former.is_some_and(|(_, nonces)| nonces == listed.files);
            return Ok(if is_reported { PinProgress::Complete } else { PinProgress::Advanced });
        }
        let until = Instant::now() + REPORT_EVERY;
        for nonce in missing {
            let Some(conn) = self.conn.as_mut().filter(|_| !files.is_full.load(Relaxed)) else {
                return Ok(PinProgress::Impossible);
            };
            let added = match open_file(conn, nonce, listed.writable).await {
                Ok((descriptor, bytes)) => {
                    let is_writable = listed.writable;
                    let share_bytes = listed.share_bytes;
                    Arc::clone(&files).add(ListedFile { nonce, descriptor, bytes, is_writable, share_bytes }).await
                }
                Err(error) if error.kind() == ErrorKind::Refused(CoreKind::Denied) => Err(error),
                // The server has removed the file since its list.
                Err(error) if error.kind() == ErrorKind::Refused(CoreKind::InvalidArgument) => break,
                Err(error) => return Err(error),
            };
            match added {
                Ok(true) if Instant::now() < until && self.gpu.strong_count() > 0 => {}
                Ok(true) => break,
                Ok(false) => return Ok(PinProgress::Releasing),
                Err(error) => {
                    if !files.is_full.swap(true, Relaxed) {
                        tracing::warn!(%error, pinned_bytes = files.bytes(), "no more of the server's memory is pinned for the GPU, so the processor copies the blocks in the rest");
                    }
                    break;
                }
            }
        }
        Ok(PinProgress::Advanced)
    }
}

async fn call<Req: BlockRequest>(conn: &mut Conn, request: Req) -> Result<Req::Reply> {
    Req::unpack(conn.call(Req::METHOD, request.pack()).await?)
}

pub(crate) async fn list_files(client: &Client) -> Result<v1::ListFilesReply> {
    let mut borrowed = client.shared.connection().await?;
    if !borrowed.may_borrow() {
        borrowed.give_back_unused();
        return Ok(v1::ListFilesReply::default());
    }
    let answer = call(borrowed.conn(), v1::ListFilesRequest::default()).await;
    client.shared.block_answered(borrowed, answer)
}
