//! Pins the files of the server's arena for a GPU, in the background. No call waits for this: until a file is pinned, its parts pass
//! through chunks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvkeep_core::ErrorKind as CoreKind;
use kvkeep_proto::v1;

use crate::client::Client;
use crate::error::{ErrorKind, Result};
use crate::region::device::Direction;
use crate::region::mapped::open_file;
use crate::region::pinned_files::PinnedFiles;
use crate::region::staging::StagedDevice;
use crate::transport::BlockRequest as _;

/// Shortest time between two requests for the list of files.
const LIST_PAUSE: Duration = Duration::from_millis(20);

/// Starts to pin the files that the GPU lacks, unless this is under way or impossible.
pub(crate) fn pin_new_files(client: &Client, staged: &StagedDevice) {
    let Some(files) = staged.pinned_files().filter(|files| !files.is_full.load(Ordering::Relaxed)) else { return };
    if !client.shared.route.read().as_ref().is_some_and(|route| route.mapped) {
        return;
    }
    let Ok(adding) = Arc::clone(&files.adding).try_lock_owned() else { return };
    let (client, files) = (client.clone(), Arc::clone(files));
    tokio::spawn(async move {
        if let Err(error) = add_missing(client, &files).await {
            files.is_full.store(true, Ordering::Relaxed);
            tracing::warn!(%error, pinned_bytes = files.bytes(), "no more of the server's memory is pinned for the GPU, so the processor copies the blocks in the rest");
        }
        tokio::time::sleep(LIST_PAUSE).await;
        drop(adding);
    });
}

/// Returns only errors that would recur. After others, a later call tries again.
async fn add_missing(client: Client, files: &Arc<PinnedFiles>) -> Result<()> {
    let (shared, known) = (&client.shared, files.usable(Direction::Load));
    let Ok(listed) = list_files(&client).await else { return Ok(()) };
    for nonce in listed.files.into_iter().filter(|nonce| !known.contains_key(nonce)) {
        let Ok(mut borrowed) = shared.connection().await else { break };
        let opened = open_file(borrowed.conn(), nonce, listed.writable).await;
        match shared.block_answered(borrowed, opened) {
            Ok((file, bytes)) => files.add(nonce, file, bytes, listed.writable).await?,
            Err(error) if error.kind() == ErrorKind::Refused(CoreKind::Denied) => return Err(error),
            Err(_) => break,
        }
    }
    Ok(())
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
