//! Charges the flow-control windows of HTTP/2, which h2 fills with whatever a call has not read yet.
//!
//! Most calls read their request at once. An upload does not, so it pays for its stream's window, until the uploads of a connection
//! have together paid for the connection's window.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use kvkeep_core::Result;
use parking_lot::Mutex;

use crate::clients::memory::{CallMemory, ClientPace, MemoryCharge};

/// The window of one stream, in bytes. With less, a put costs more CPU time, and with more, the puts of 64 ranks exceed a tenant's share.
pub const STREAM_WINDOW_BYTES: u32 = 1536 << 10;
/// The window of a connection, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 20 * STREAM_WINDOW_BYTES;

/// The uploads of one connection.
#[derive(Clone)]
pub struct StreamWindows(Arc<Mutex<ChargedWindows>>);

struct ChargedWindows {
    open: usize,
    charges: Vec<MemoryCharge>,
    pace: Arc<ClientPace>,
}

impl ChargedWindows {
    fn set_open(&mut self, open: usize) {
        self.open = open;
        self.charges.truncate(open);
        self.pace.window_bytes.store(self.charges.len() as u64 * u64::from(STREAM_WINDOW_BYTES), Ordering::Relaxed);
    }
}

/// The window of one upload, until this value is dropped.
pub struct OpenWindow(StreamWindows);

impl StreamWindows {
    pub fn new(pace: Arc<ClientPace>) -> Self {
        Self(Arc::new(Mutex::new(ChargedWindows { open: 0, charges: Vec::new(), pace })))
    }

    pub fn open(self, memory: &CallMemory) -> Result<OpenWindow> {
        let mut windows = self.0.lock();
        if windows.open < (CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES) as usize {
            windows.charges.extend(memory.take_separately(STREAM_WINDOW_BYTES.into())?);
        }
        let open = windows.open + 1;
        windows.set_open(open);
        drop(windows);
        Ok(OpenWindow(self))
    }
}

impl Drop for OpenWindow {
    fn drop(&mut self) {
        let windows = &mut *self.0.0.lock();
        windows.set_open(windows.open - 1);
    }
}
