//! Prepares a GPU before its engine serves. The engine may still be reading its weights to choose a namespace, so this needs none.

use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use super::MAX_WAIT;
use super::listing::on_own_thread;
use crate::client::Client;
use crate::config::ClientConfig;
use crate::error::Result;
use crate::process::fresh_instance;
use crate::region::page_tables::PageTables;
use crate::region::staging::{StagedDevice, default_pinned_bytes};
use crate::rpc::bounded;
use crate::transfer::pinning::{list_files, pin_all};

/// Time between two questions whether a start should still wait.
const WAIT_CHECK: Duration = Duration::from_millis(20);

/// Pins the server's memory for a GPU, and returns whether all of it is pinned. That includes the memory which the server has prepared
/// and which the tenant's share allows, also on later servers. It waits at most for this time, after which the rest is pinned in the
/// background, and returns at once if the server is unreachable.
pub fn pin_before_serving(config: &ClientConfig, gpu: &Arc<StagedDevice>, within: Duration) -> bool {
    let until = Instant::now() + within.min(MAX_WAIT);
    pin_while(config, gpu, || Instant::now() < until)
}

/// [`pin_before_serving`], which waits as long as `waits` returns true.
pub fn pin_while(config: &ClientConfig, gpu: &Arc<StagedDevice>, mut waits: impl FnMut() -> bool) -> bool {
    let Some(files) = gpu.pinned_files() else { return false };
    files.begin_claiming();
    let config = separate(config);
    let gpu = Arc::downgrade(gpu);
    let pinning = async move { Ok(pin_all(&Client::connect(config).await?, gpu).await) };
    let (sender, ended) = channel();
    // Without the thread, the channel is disconnected.
    let _ =
        std::thread::Builder::new().spawn(move || sender.send(on_own_thread("kvkeep-pin", pinning).unwrap_or(false)));
    while waits() {
        match ended.recv_timeout(WAIT_CHECK) {
            Err(RecvTimeoutError::Timeout) => {}
            ended => return ended.unwrap_or(false),
        }
    }
    false
}

/// Returns the page tables that a GPU needs to pin the tenant's whole share of the server's memory. `None`: this process cannot use
/// direct copies with the server, or its release does not report the share.
///
/// # Errors
/// `unreachable` if there is no server, `late` if it does not answer `within` this time, and `denied` for wrong credentials.
pub fn page_tables(config: &ClientConfig, within: Duration) -> Result<Option<PageTables>> {
    let config = separate(config);
    let listing = async move { list_files(&Client::connect(config).await?).await };
    let listed = on_own_thread("kvkeep-list", bounded("list_files", within.min(MAX_WAIT), listing))?;
    Ok((listed.share_bytes > 0).then(|| PageTables(listed.share_bytes.min(default_pinned_bytes()))))
}

/// With the instance id of an engine, the end of a connection could count as the end of that engine.
fn separate(config: &ClientConfig) -> ClientConfig {
    ClientConfig { instance: fresh_instance(), ..config.clone() }
}
