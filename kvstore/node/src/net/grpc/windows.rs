//! Charges the flow-control windows of HTTP/2, which h2 fills with whatever a call has not read yet.
//!
//! Most calls read their request at once. An upload does not, so it pays for its stream's window, until the uploads of a connection
//! have together paid for the connection's window.

use std::sync::Arc;

use kvkeep_core::Result;
use parking_lot::Mutex;

use crate::clients::memory::{CallMemory, MemoryCharge};

/// The window of one stream, in bytes. With less, a put costs more CPU time, and with more, the puts of 64 ranks exceed a tenant's share.
pub const STREAM_WINDOW_BYTES: u32 = 1536 << 10;
/// The window of a connection, in bytes.
pub const CONNECTION_WINDOW_BYTES: u32 = 20 * STREAM_WINDOW_BYTES;

/// The uploads of one connection.
#[derive(Clone, Default)]
pub struct StreamWindows(Arc<Mutex<ChargedWindows>>);

#[derive(Default)]
struct ChargedWindows {
    open: usize,
    charges: Vec<MemoryCharge>,
}

/// The window of one upload, until this value is dropped.
pub struct OpenWindow(StreamWindows);

impl StreamWindows {
    pub fn open(self, memory: &CallMemory) -> Result<OpenWindow> {
        let mut windows = self.0.lock();
        if windows.open < (CONNECTION_WINDOW_BYTES / STREAM_WINDOW_BYTES) as usize {
            windows.charges.extend(memory.take_separately(STREAM_WINDOW_BYTES.into())?);
        }
        windows.open += 1;
        drop(windows);
        Ok(OpenWindow(self))
    }
}

impl Drop for OpenWindow {
    fn drop(&mut self) {
        let ChargedWindows { open, charges } = &mut *self.0.0.lock();
        *open -= 1;
        charges.truncate(*open);
    }
}
