//! Prepares a GPU before its engine serves. The engine may still be reading its weights to choose a namespace, so this needs none.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::MAX_WAIT;
use super::listing::on_own_thread;
use crate::client::Client;
use crate::config::ClientConfig;
use crate::process::fresh_instance;
use crate::region::staging::StagedDevice;
use crate::transfer::pinning::pin_existing_files;
use crate::transport::bounded;

/// Pins the server's memory for a GPU at full speed, which stalls CUDA calls, and returns whether all of it is pinned. It gives up after
/// this time, if the server is unreachable, and as soon as any open GPU of the server has loaded or saved. Later transfers have the
/// rest pinned in the background.
pub fn pin_before_serving(config: &ClientConfig, gpu: &Arc<StagedDevice>, within: Duration) -> bool {
    if gpu.pinned_files().is_none() {
        return false;
    }
    // With the instance id of an engine, the end of this connection could count as the end of that engine.
    let config = ClientConfig { instance: fresh_instance(), ..config.clone() };
    let gpu = Arc::clone(gpu);
    let within = within.min(MAX_WAIT);
    let began = Instant::now();
    let pinning = async move {
        let client = bounded("hello", within, Client::connect(config)).await?;
        Ok(pin_existing_files(&client, &gpu, within.saturating_sub(began.elapsed())).await)
    };
    on_own_thread("kvkeep-pin", pinning).unwrap_or(false)
}
