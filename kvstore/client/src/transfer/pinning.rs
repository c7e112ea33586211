//! Pins the files of the server's arena for a GPU: at full speed before an engine serves, and later in the background, with pauses. No
//! transfer waits for this: until a file is pinned, its parts pass through chunks.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_proto::v1;

use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::region::mapped::open_file;
use crate::region::pacing::Pacer;
use crate::region::pinned_files::PinnedFiles;
use crate::region::staging::StagedDevice;
use crate::transport::BlockRequest as _;

/// Shortest time between two requests for the list of files.
const LIST_PAUSE: Duration = Duration::from_millis(20);
/// Time between two checks whether a start should still wait.
const HURRY_CHECK: Duration = Duration::from_millis(20);

/// `None`: this GPU cannot pin the memory of this server.
fn files_of<'a>(client: &Client, staged: &'a StagedDevice) -> Option<(&'a Arc<PinnedFiles>, &'a Arc<Pacer>)> {
    let is_mapped = client.shared.route.read().as_ref().is_some_and(|route| route.mapped);
    let files = staged.pinned_files().filter(|_| is_mapped)?;
    Some((files, files.pacer(&client.shared.socket()?)))
}

/// Records that the GPU's engine serves, so that nobody pins without pauses any more.
pub(crate) fn note_transfer(client: &Client, staged: &StagedDevice) {
    if let Some((_, pacer)) = files_of(client, staged) {
        pacer.begin_serving();
    }
}

/// Pins without pauses until the time is over or some GPU of the server serves. Returns whether all files are pinned.
pub(crate) async fn pin_existing_files(client: &Client, staged: &StagedDevice, within: Duration) -> bool {
    let Some((files, pacer)) = files_of(client, staged) else { return false };
    pacer.hurry_for(within);
    let interrupted = async {
        while pacer.is_hurrying() {
            tokio::time::sleep(HURRY_CHECK).await;
        }
    };
    let pinned = async {
        let _adding = files.adding.lock().await;
        add_missing(client, &Arc::downgrade(files), pacer).await
    };
    let is_complete = tokio::select! {
        biased;
        () = interrupted => false,
        is_complete = pinned => is_complete,
    };
    pacer.hurry_for(Duration::ZERO);
    is_complete
}

/// Starts to pin the files that the GPU lacks, unless this is under way or impossible.
pub(crate) fn pin_new_files(client: &Client, staged: &StagedDevice) {
    let Some((files, pacer)) = files_of(client, staged) else { return };
    if files.is_full.load(Ordering::Relaxed) {
        return;
    }
    let Ok(adding) = Arc::clone(&files.adding).try_lock_owned() else { return };
    let client = client.clone();
    let files = Arc::downgrade(files);
    let pacer = Arc::clone(pacer);
    tokio::spawn(async move {
        add_missing(&client, &files, &pacer).await;
        tokio::time::sleep(LIST_PAUSE).await;
        drop(adding);
    });
}

/// Returns whether all files are pinned. This can take minutes, so it ends when the GPU is closed.
async fn add_missing(client: &Client, files: &Weak<PinnedFiles>, pacer: &Arc<Pacer>) -> bool {
    let Ok(listed) = list_files(client).await else { return false };
    for nonce in listed.files {
        let Some(files) = files.upgrade() else { return false };
        if files.contains(nonce) {
            continue;
        }
        let Ok(mut borrowed) = client.shared.connection().await else { return false };
        let opened = open_file(borrowed.conn(), nonce, listed.writable).await;
        let added = match client.shared.block_answered(borrowed, opened) {
            Ok(file) => Arc::clone(&files).add(Arc::clone(pacer), nonce, file, listed.writable).await,
            Err(error) if error.kind() == ErrorKind::Refused(CoreKind::Denied) => Err(error),
            // This may pass, so a later call tries again.
            Err(_) => return false,
        };
        if let Err(error) = added {
            if !files.is_full.swap(true, Ordering::Relaxed) {
                tracing::warn!(%error, pinned_bytes = files.bytes(), "no more of the server's memory is pinned for the GPU, so the processor copies the blocks in the rest");
            }
            return false;
        }
    }
    true
}

pub(crate) async fn list_files(client: &Client) -> Result<v1::ListFilesReply> {
    let mut borrowed = client.shared.connection().await?;
    if !borrowed.may_borrow() {
        borrowed.give_back_unused();
        return Ok(v1::ListFilesReply::default());
    }
    let answer = borrowed.conn().call(v1::ListFilesRequest::METHOD, v1::ListFilesRequest {}.pack()).await;
    v1::ListFilesRequest::unpack(client.shared.block_answered(borrowed, answer)?)
}
