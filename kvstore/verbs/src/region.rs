//! Memory that is registered with a real card.

use std::sync::Arc;
use std::{io, mem};

use kvkeep_rdma::device::{DeviceRegion, MemoryOwner};
use kvkeep_rdma::{Exposure, Result};

use crate::context::VerbsContext;
use crate::{diagnosis, sys};

pub struct VerbsRegion {
    raw: *mut sys::ibv_mr,
    owner: MemoryOwner,
    _context: Arc<VerbsContext>,
}

// SAFETY: the objects of libibverbs may be used from any thread.
unsafe impl Send for VerbsRegion {}
// SAFETY: a region does not change.
unsafe impl Sync for VerbsRegion {}

impl VerbsRegion {
    /// # Safety
    /// The memory stays mapped and writable as long as `owner` exists.
    pub unsafe fn new(
        context: &Arc<VerbsContext>,
        start: *mut u8,
        len: usize,
        exposure: Exposure,
        owner: MemoryOwner,
    ) -> Result<Self> {
        // The order of a card's writes does not matter, since nothing looks at a buffer before its completion.
        let mut access = sys::IBV_ACCESS_LOCAL_WRITE | sys::IBV_ACCESS_RELAXED_ORDERING;
        if exposure == Exposure::Readable {
            access |= sys::IBV_ACCESS_REMOTE_READ;
        }
        // SAFETY: the region keeps the domain and the memory.
        let raw = unsafe { sys::ibv_reg_mr_iova2(context.domain, start.cast(), len, start.addr() as u64, access) };
        if raw.is_null() {
            let error = io::Error::last_os_error();
            let action = format!("register {} KiB", len.div_ceil(1024));
            return Err(diagnosis::allocation(&error, &context.name, &action, len));
        }
        Ok(Self { raw, owner, _context: Arc::clone(context) })
    }
}

impl DeviceRegion for VerbsRegion {
    fn local_key(&self) -> u32 {
        // SAFETY: valid until the drop.
        unsafe { (*self.raw).lkey }
    }

    fn remote_key(&self) -> u32 {
        // SAFETY: valid until the drop.
        unsafe { (*self.raw).rkey }
    }
}

impl Drop for VerbsRegion {
    fn drop(&mut self) {
        // SAFETY: every read into the region keeps it.
        let code = unsafe { sys::ibv_dereg_mr(self.raw) };
        // EIO means that the device is gone. After another error, peers might read whatever is put there next.
        if !matches!(code, 0 | libc::EIO) {
            mem::forget(Arc::clone(&self.owner));
        }
    }
}
