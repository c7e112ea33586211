//! The device's traits, on the state of a faulty network.

use std::net::Ipv6Addr;
use std::sync::Arc;

use parking_lot::Mutex;

use super::state::{FabricPair, FabricPort, FabricRegion, FabricState};
use crate::device::{Device, DevicePair, DeviceRegion, Exposure, MemoryOwner, OnCompletion, WorkRequest};
use crate::endpoint::PairEndpoint;
use crate::error::{Error, Result};
use crate::port::{LinkLayer, PortInfo};

/// Small, so that tests fill the queue.
const DEPTH: u8 = 8;

pub(super) struct FaultyDevice {
    fabric: Arc<Mutex<FabricState>>,
    port: usize,
}

struct FaultyRegion {
    fabric: Arc<Mutex<FabricState>>,
    key: u32,
}

struct FaultyPair {
    fabric: Arc<Mutex<FabricState>>,
    port: usize,
    endpoint: PairEndpoint,
}

impl FaultyDevice {
    pub fn add(fabric: &Arc<Mutex<FabricState>>, name: &str) -> Self {
        let ports = &mut fabric.lock().ports;
        ports.push(FabricPort { name: name.to_owned(), is_up: true, is_reset: false });
        Self { fabric: Arc::clone(fabric), port: ports.len() - 1 }
    }
}

impl Device for FaultyDevice {
    fn port(&self) -> Result<PortInfo> {
        let port = &self.fabric.lock().ports[self.port];
        if !port.is_up {
            return Err(Error::port_down(&port.name));
        }
        let gid = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 1, self.port as u16);
        Ok(PortInfo { link: LinkLayer::Roce, gid_index: 1, gid, mtu: 4096 })
    }

    fn is_reset(&self) -> bool {
        self.fabric.lock().ports[self.port].is_reset
    }

    unsafe fn register(
        &self,
        start: *mut u8,
        len: usize,
        exposure: Exposure,
        owner: MemoryOwner,
    ) -> Result<Box<dyn DeviceRegion>> {
        let mut fabric = self.fabric.lock();
        let key = fabric.set_up(self.port, "register memory")?;
        let range = start.addr()..start.addr() + len;
        fabric.regions.insert(key, FabricRegion { port: self.port, range, exposure, owner });
        Ok(Box::new(FaultyRegion { fabric: Arc::clone(&self.fabric), key }))
    }

    fn queue_pair(&self, port: PortInfo) -> Result<Arc<dyn DevicePair>> {
        let mut fabric = self.fabric.lock();
        let number = fabric.set_up(self.port, "create a queue pair")?;
        fabric.pairs.insert(number, FabricPair { port: self.port, peer: None, is_broken: false, bytes_read: 0 });
        let endpoint = PairEndpoint { port, number, first_packet: 0, max_reads: DEPTH };
        Ok(Arc::new(FaultyPair { fabric: Arc::clone(&self.fabric), port: self.port, endpoint }))
    }
}

impl DeviceRegion for FaultyRegion {
    fn local_key(&self) -> u32 {
        self.key
    }

    fn remote_key(&self) -> u32 {
        self.key
    }
}

impl Drop for FaultyRegion {
    fn drop(&mut self) {
        let region = self.fabric.lock().regions.remove(&self.key);
        // Outside of the lock, because its owner can hold other registrations.
        drop(region);
    }
}

// SAFETY: a step completes a read only when it removes it, unless a test has planted `release_early`.
unsafe impl DevicePair for FaultyPair {
    fn endpoint(&self) -> PairEndpoint {
        self.endpoint
    }

    fn depth(&self) -> usize {
        DEPTH.into()
    }

    fn connect(&self, peer: &PairEndpoint) -> Result<()> {
        let mut fabric = self.fabric.lock();
        fabric.set_up(self.port, "connect a queue pair")?;
        fabric.pairs.entry(self.endpoint.number).and_modify(|pair| pair.peer = Some(peer.number));
        Ok(())
    }

    unsafe fn post(&self, request: WorkRequest, done: OnCompletion) {
        self.fabric.lock().post(self.endpoint.number, request, done);
    }

    fn abort(&self) {
        self.fabric.lock().abort(self.endpoint.number);
    }
}

impl Drop for FaultyPair {
    fn drop(&mut self) {
        self.fabric.lock().pairs.remove(&self.endpoint.number);
    }
}
