//! An open device, with what all its regions and queue pairs share.

use std::ffi::{CStr, OsStr, c_int};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, ptr, slice};

use kvkeep_rdma::{Error, Result};

use crate::{diagnosis, sys};

pub struct VerbsContext {
    pub name: String,
    pub raw: *mut sys::ibv_context,
    pub domain: *mut sys::ibv_pd,
    pub channel: *mut sys::ibv_comp_channel,
    pub limits: sys::ibv_device_attr,
    /// The device's entry in sysfs, unless this process cannot see it.
    entry: Option<PathBuf>,
    is_reset: AtomicBool,
}

// SAFETY: the objects of libibverbs may be used from any thread.
unsafe impl Send for VerbsContext {}
// SAFETY: they also do their own locking.
unsafe impl Sync for VerbsContext {}

impl VerbsContext {
    pub fn open(name: &str) -> Result<Self> {
        let raw = open_by_name(name)?;
        // SAFETY: the context keeps its device, whose path is a C string.
        let entry = unsafe { CStr::from_ptr((*(*raw).device).dev_path.as_ptr()) };
        let entry = Path::new(OsStr::from_bytes(entry.to_bytes()));
        let mut context = Self {
            name: name.to_owned(),
            raw,
            domain: ptr::null_mut(),
            channel: ptr::null_mut(),
            limits: sys::ibv_device_attr::default(),
            entry: entry.exists().then(|| entry.to_owned()),
            is_reset: AtomicBool::new(false),
        };
        // SAFETY: the device is open.
        unsafe {
            let code = sys::ibv_query_device(raw, &raw mut context.limits);
            context.check(code, "report its limits")?;
            context.domain = context.created(sys::ibv_alloc_pd(raw), "a protection domain")?;
            context.channel = context.created(sys::ibv_create_comp_channel(raw), "a completion channel")?;
        }
        Ok(context)
    }

    pub fn is_reset(&self) -> bool {
        self.is_reset.load(Ordering::SeqCst)
    }

    pub fn note_reset(&self) {
        self.is_reset.store(true, Ordering::SeqCst);
    }

    /// A driver that cannot revoke its handles sends no event. It only deletes the entry, and waits until they are closed.
    pub fn check_presence(&self) {
        if self.entry.as_ref().is_some_and(|entry| matches!(entry.try_exists(), Ok(false))) {
            self.note_reset();
        }
    }

    /// Checks the result of a function that returns an error number.
    pub fn check(&self, code: c_int, action: &str) -> Result<()> {
        let error = match code {
            0 => return Ok(()),
            -1 => io::Error::last_os_error(),
            _ => io::Error::from_raw_os_error(code.abs()),
        };
        Err(Error::device(format!("{} cannot {action}: {error}", self.name)))
    }

    /// Checks the result of a function that returns null and sets `errno`.
    pub fn created<T>(&self, object: *mut T, what: &str) -> Result<*mut T> {
        if object.is_null() {
            return Err(diagnosis::allocation(&io::Error::last_os_error(), &self.name, &format!("create {what}"), 0));
        }
        Ok(object)
    }

    /// The provider's functions, for the calls that are inline in C.
    pub fn operations(&self) -> &sys::ibv_context_ops {
        // SAFETY: the table does not change while the device is open.
        unsafe { &(*self.raw).ops }
    }
}

impl Drop for VerbsContext {
    fn drop(&mut self) {
        // SAFETY: whatever uses these objects keeps the context.
        unsafe {
            if !self.channel.is_null() {
                sys::ibv_destroy_comp_channel(self.channel);
            }
            if !self.domain.is_null() {
                sys::ibv_dealloc_pd(self.domain);
            }
            sys::ibv_close_device(self.raw);
        }
    }
}

fn open_by_name(name: &str) -> Result<*mut sys::ibv_context> {
    let mut count = 0;
    // SAFETY: the list has `count` devices, which are valid until it is freed. One that is open stays valid.
    unsafe {
        let list = sys::ibv_get_device_list(&raw mut count);
        if list.is_null() {
            return Err(diagnosis::missing(name));
        }
        let found = slice::from_raw_parts(list, count as usize)
            .iter()
            .find(|device| CStr::from_ptr(sys::ibv_get_device_name(**device)).to_bytes() == name.as_bytes());
        let result = match found {
            None => Err(diagnosis::missing(name)),
            Some(&device) if (*device).transport_type != sys::IBV_TRANSPORT_IB => Err(diagnosis::unsupported(name)),
            Some(&device) => match sys::ibv_open_device(device) {
                raw if raw.is_null() => Err(diagnosis::not_opened(&io::Error::last_os_error(), name)),
                raw => Ok(raw),
            },
        };
        sys::ibv_free_device_list(list);
        result
    }
}
