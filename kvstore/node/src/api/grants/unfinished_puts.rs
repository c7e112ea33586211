//! Ends what the puts of a process hold after that process has died, although other processes keep its instance alive.
//!
//! The server sees only that a connection has closed, and a living client may continue its put on another one. So it waits as long as
//! for an instance, and then ends the reservations that get no bytes. The leases on present parts end too, which at worst lets those
//! parts be evicted.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvkeep_store::BlockStore;
use kvkeep_store::writer::abandon_if_stalled;
use parking_lot::Mutex;

use super::PutGrant;

/// Number of reserves that a connection remembers. What older ones have left ends when its time is up.
const MAX_PUTS: usize = 256;

/// The last reserves of one connection. Most of them have long been committed and released, so that ending them does nothing.
pub(crate) struct UnfinishedPuts {
    blocks: Weak<BlockStore>,
    grace: Duration,
    puts: Mutex<VecDeque<PutGrant>>,
}

impl UnfinishedPuts {
    pub fn new(blocks: &Arc<BlockStore>, grace: Duration) -> Self {
        Self { blocks: Arc::downgrade(blocks), grace, puts: Mutex::default() }
    }

    pub fn add(&self, more: Vec<PutGrant>) {
        let mut puts = self.puts.lock();
        puts.extend(more);
        let excess = puts.len().saturating_sub(MAX_PUTS);
        puts.drain(..excess);
    }
}

impl Drop for UnfinishedPuts {
    fn drop(&mut self) {
        let puts = std::mem::take(self.puts.get_mut());
        let Some(runtime) = tokio::runtime::Handle::try_current().ok().filter(|_| !puts.is_empty()) else { return };
        let blocks = Weak::clone(&self.blocks);
        let grace = self.grace;
        runtime.spawn(async move {
            tokio::time::sleep(grace).await;
            let Some(blocks) = blocks.upgrade() else { return };
            for PutGrant { caller, writer, lease } in puts {
                if let Some(writer) = writer {
                    abandon_if_stalled(&blocks, caller.instance, writer, grace / 2);
                }
                if let Some(lease) = lease {
                    blocks.leases.release(caller, &[lease], &[]);
                }
            }
        });
    }
}
