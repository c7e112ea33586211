//! One port of a real card.

use std::net::{Ipv6Addr, UdpSocket};
use std::sync::Arc;

use kvkeep_rdma::device::{Device, DevicePair, DeviceRegion, MemoryOwner};
use kvkeep_rdma::port::{GidEntry, LinkLayer};
use kvkeep_rdma::{CardOptions, Error, ErrorKind, Exposure, PortInfo, Result};

use crate::completions::CompletionThread;
use crate::context::VerbsContext;
use crate::pair::VerbsPair;
use crate::region::VerbsRegion;
use crate::sys;

/// Of all ports together.
const MAX_ADDRESSES: usize = 1024;

struct VerbsDevice {
    context: Arc<VerbsContext>,
    thread: Arc<CompletionThread>,
    options: CardOptions,
    port: u8,
}

pub fn open(options: &CardOptions) -> Result<Arc<dyn Device>> {
    let (name, port) = options.device_and_port()?;
    let context = Arc::new(VerbsContext::open(name)?);
    let last = context.limits.phys_port_cnt;
    if port > last {
        let cause = format!("{name} has no port {port}: its last one is {last}");
        let remedy = format!("Write {name}:{last} in `rdma.devices`, or name another card that `rdma link` lists");
        return Err(Error::new(ErrorKind::NoDevice, cause, remedy));
    }
    let thread = CompletionThread::start(Arc::clone(&context)).map_err(|error| {
        let cause = format!("the thread for {name} cannot start: {error}");
        Error::new(ErrorKind::Device, cause, "Raise the limits on threads and open files")
    })?;
    Ok(Arc::new(VerbsDevice { context, thread: Arc::new(thread), options: options.clone(), port }))
}

impl VerbsDevice {
    fn addresses(&self) -> Result<Vec<GidEntry>> {
        let mut table = vec![sys::ibv_gid_entry::default(); MAX_ADDRESSES];
        let entry_bytes = size_of::<sys::ibv_gid_entry>();
        // SAFETY: the device is open, and the table has this size.
        let count =
            unsafe { sys::_ibv_query_gid_table(self.context.raw, table.as_mut_ptr(), table.len(), 0, entry_bytes) };
        self.context.check(count.min(0) as i32, "list its addresses")?;
        table.truncate(count as usize);
        Ok(table.iter().filter(|entry| entry.port_num == u32::from(self.port)).filter_map(gid_entry).collect())
    }

    fn partition_keys(&self, count: u16) -> Vec<u16> {
        let query = |index: u16| {
            let mut key = 0;
            // SAFETY: the device is open.
            let code = unsafe { sys::ibv_query_pkey(self.context.raw, self.port, index.into(), &raw mut key) };
            (code == 0).then_some(u16::from_be(key))
        };
        (0..count).map_while(query).collect()
    }
}

fn gid_entry(entry: &sys::ibv_gid_entry) -> Option<GidEntry> {
    // SAFETY: both variants of the union are 16 plain bytes.
    let gid = Ipv6Addr::from(unsafe { entry.gid.raw });
    Some(GidEntry {
        index: entry.gid_index.try_into().ok()?,
        gid,
        is_roce_v1: entry.gid_type == sys::IBV_GID_TYPE_ROCE_V1,
        is_local: entry.gid_type == sys::IBV_GID_TYPE_ROCE_V2 && UdpSocket::bind((gid.to_canonical(), 0)).is_ok(),
    })
}

impl Device for VerbsDevice {
    fn port(&self) -> Result<PortInfo> {
        let name = &self.options.name;
        let mut port = sys::ibv_port_attr::default();
        // SAFETY: the device is open. The function fills the older form of the struct, which is a prefix of this one.
        let code = unsafe { sys::ibv_query_port(self.context.raw, self.port, (&raw mut port).cast()) };
        // The kernel answers every call on a revoked handle in this way.
        if code == libc::EIO {
            self.context.note_reset();
        }
        self.context.check(code, "report the state of its port")?;
        let link = if u32::from(port.link_layer) == sys::IBV_LINK_LAYER_ETHERNET {
            LinkLayer::Roce
        } else {
            let is_global = u32::from(port.flags) & sys::IB_UVERBS_QPF_GRH_REQUIRED != 0;
            LinkLayer::InfiniBand { lid: port.lid, is_global }
        };
        match port.state {
            sys::IBV_PORT_ACTIVE => {
                if self.options.pkey_index != 0 {
                    self.options.check_partition(&self.partition_keys(port.pkey_tbl_len))?;
                }
                self.options.resolve(link, 128 << port.active_mtu, &self.addresses()?)
            }
            sys::IBV_PORT_INIT | sys::IBV_PORT_ARMED if link != LinkLayer::Roce => {
                let cause = format!("the port of {name} has a link, but no subnet manager has activated it");
                Err(Error::new(ErrorKind::PortDown, cause, "Start a subnet manager, such as opensm"))
            }
            _ => Err(Error::port_down(name)),
        }
    }

    fn is_reset(&self) -> bool {
        self.context.is_reset()
    }

    unsafe fn register(
        &self,
        start: *mut u8,
        len: usize,
        exposure: Exposure,
        owner: MemoryOwner,
    ) -> Result<Box<dyn DeviceRegion>> {
        // SAFETY: the caller keeps the memory mapped and writable as long as its owner exists.
        Ok(Box::new(unsafe { VerbsRegion::new(&self.context, start, len, exposure, owner) }?))
    }

    fn queue_pair(&self, port: PortInfo) -> Result<Arc<dyn DevicePair>> {
        Ok(VerbsPair::create(&self.context, &self.thread, self.port, port, &self.options)?)
    }
}
