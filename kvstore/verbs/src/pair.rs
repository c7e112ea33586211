//! A reliable connection of a real card, with a completion queue of its own that cannot overflow.

use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{mem, ptr};

use kvkeep_rdma::device::{DevicePair, OnCompletion, WorkRequest};
use kvkeep_rdma::port::LinkLayer;
use kvkeep_rdma::{CardOptions, Error, ErrorKind, PairEndpoint, PortInfo, Result};
use parking_lot::Mutex;

use crate::completions::{CompletionHandler, CompletionThread};
use crate::context::VerbsContext;
use crate::sys;

const DEPTH: u16 = 128;
/// Reads that are on the wire at once.
const MAX_READS: c_int = 16;
/// Soft-RoCE takes the maximum of 7 to mean forever.
const RETRIES: u8 = 6;
const HOP_LIMIT: u8 = 64;
/// A card that has crashed flushes nothing. After this time, its reads are stopped by destroying the pair.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_BATCH: usize = 32;

pub struct VerbsPair {
    context: Arc<VerbsContext>,
    _thread: Arc<CompletionThread>,
    endpoint: PairEndpoint,
    port_number: u8,
    options: CardOptions,
    queues: Mutex<CardQueues>,
}

struct CardQueues {
    /// Null once it is destroyed.
    pair: *mut sys::ibv_qp,
    completions: *mut sys::ibv_cq,
    pending: BTreeMap<u64, OnCompletion>,
    last_id: u64,
    aborted_at: Option<Instant>,
    /// Keeps the device open until the queues are destroyed.
    _context: Arc<VerbsContext>,
}

// SAFETY: the objects of libibverbs may be used from any thread.
unsafe impl Send for CardQueues {}

impl CardQueues {
    fn create(context: &Arc<VerbsContext>) -> Result<Self> {
        // SAFETY: the device and its channel are open.
        let completions = unsafe {
            // Spreads the interrupts over the processors.
            let vector = rand::random_range(0..(*context.raw).num_comp_vectors.max(1));
            sys::ibv_create_cq(context.raw, c_int::from(DEPTH) + 1, ptr::null_mut(), context.channel, vector)
        };
        let mut queues = Self {
            pair: ptr::null_mut(),
            completions: context.created(completions, "a completion queue")?,
            pending: BTreeMap::new(),
            last_id: 0,
            aborted_at: None,
            _context: Arc::clone(context),
        };
        let mut wanted = sys::ibv_qp_init_attr {
            qp_type: sys::IBV_QPT_RC,
            send_cq: completions,
            recv_cq: completions,
            sq_sig_all: 1,
            ..Default::default()
        };
        wanted.cap.max_send_wr = DEPTH.into();
        wanted.cap.max_send_sge = 1;
        // Nothing is ever received, but not every provider accepts an empty queue.
        wanted.cap.max_recv_wr = 1;
        wanted.cap.max_recv_sge = 1;
        // SAFETY: the domain and the completion queue outlive the pair.
        queues.pair =
            context.created(unsafe { sys::ibv_create_qp(context.domain, &raw mut wanted) }, "a queue pair")?;
        Ok(queues)
    }

    /// Changes the state and the attributes in `mask`, and returns an error number.
    fn enter(&mut self, state: sys::ibv_qp_state, mut attributes: sys::ibv_qp_attr, mask: u32) -> c_int {
        if self.pair.is_null() {
            return libc::EINVAL;
        }
        attributes.qp_state = state;
        // SAFETY: the pair exists.
        unsafe { sys::ibv_modify_qp(self.pair, &raw mut attributes, (sys::IBV_QP_STATE | mask) as c_int) }
    }

    fn abort(&mut self) {
        if self.aborted_at.is_none() {
            self.aborted_at = Some(Instant::now());
            // `FLUSH_TIMEOUT` covers a failure.
            self.enter(sys::IBV_QPS_ERR, sys::ibv_qp_attr::default(), 0);
        }
    }

    /// Returns whether the card has let go of the pair, and thereby of all buffers.
    fn destroy_pair(&mut self) -> bool {
        // SAFETY: the pair exists, and is forgotten. EIO means that the kernel has destroyed it together with the device.
        if !self.pair.is_null() && matches!(unsafe { sys::ibv_destroy_qp(self.pair) }, 0 | libc::EIO) {
            self.pair = ptr::null_mut();
        }
        self.pair.is_null()
    }
}

impl Drop for CardQueues {
    fn drop(&mut self) {
        if self.destroy_pair() {
            // SAFETY: its only pair is gone.
            unsafe { sys::ibv_destroy_cq(self.completions) };
        } else {
            mem::forget(mem::take(&mut self.pending));
        }
    }
}

impl VerbsPair {
    pub fn create(
        context: &Arc<VerbsContext>,
        thread: &Arc<CompletionThread>,
        port_number: u8,
        port: PortInfo,
        options: &CardOptions,
    ) -> Result<Arc<Self>> {
        let mut queues = CardQueues::create(context)?;
        let attributes = sys::ibv_qp_attr {
            port_num: port_number,
            pkey_index: options.pkey_index,
            qp_access_flags: sys::IBV_ACCESS_REMOTE_READ,
            ..Default::default()
        };
        let mask = sys::IBV_QP_PORT | sys::IBV_QP_ACCESS_FLAGS | sys::IBV_QP_PKEY_INDEX;
        context.check(queues.enter(sys::IBV_QPS_INIT, attributes, mask), "initialize a queue pair")?;
        let endpoint = PairEndpoint {
            port,
            // SAFETY: the pair exists.
            number: unsafe { (*queues.pair).qp_num },
            first_packet: rand::random_range(0..=PairEndpoint::MAX_NUMBER),
            max_reads: context.limits.max_qp_rd_atom.clamp(1, MAX_READS) as u8,
        };
        let completions = queues.completions;
        let pair = Arc::new(Self {
            context: Arc::clone(context),
            _thread: Arc::clone(thread),
            endpoint,
            port_number,
            options: options.clone(),
            queues: Mutex::new(queues),
        });
        thread.watch(completions, Arc::<Self>::downgrade(&pair));
        // Asks for the first event.
        pair.drain();
        Ok(pair)
    }

    fn path_to(&self, peer: &PortInfo) -> sys::ibv_ah_attr {
        let mut path =
            sys::ibv_ah_attr { port_num: self.port_number, sl: self.options.service_level, ..Default::default() };
        if let LinkLayer::InfiniBand { lid, .. } = peer.link {
            path.dlid = lid;
        }
        if self.endpoint.port.needs_global_header(peer) {
            path.is_global = 1;
            path.grh.dgid = sys::ibv_gid { raw: peer.gid.octets() };
            path.grh.sgid_index = self.endpoint.port.gid_index;
            path.grh.hop_limit = HOP_LIMIT;
            path.grh.traffic_class = self.options.traffic_class;
        }
        path
    }

    fn no_route(&self, peer: &PortInfo) -> Error {
        let cause = format!("{} ({}) cannot reach {}", self.context.name, self.endpoint.port, peer.gid.to_canonical());
        let remedy = "Check the route with `ping -I`, list the cards in the same order on both nodes, or choose another \
            address with `rdma.gid_index`";
        Error::new(ErrorKind::Unreachable, cause, remedy)
    }

    fn result_of(&self, status: sys::ibv_wc_status) -> Result<()> {
        match status {
            sys::IBV_WC_SUCCESS => Ok(()),
            sys::IBV_WC_WR_FLUSH_ERR => Err(Error::flushed()),
            sys::IBV_WC_REM_ACCESS_ERR => Err(Error::refused()),
            sys::IBV_WC_RETRY_EXC_ERR | sys::IBV_WC_RESP_TIMEOUT_ERR => Err(Error::unanswered(&self.context.name)),
            _ => {
                // SAFETY: it returns a static string for any value.
                let text = unsafe { CStr::from_ptr(sys::ibv_wc_status_str(status)) };
                Err(Error::device(format!("a read on {} has failed: {}", self.context.name, text.to_string_lossy())))
            }
        }
    }
}

// SAFETY: a read leaves `pending` only with its completion, or after the pair has been destroyed.
unsafe impl DevicePair for VerbsPair {
    fn endpoint(&self) -> PairEndpoint {
        self.endpoint
    }

    fn depth(&self) -> usize {
        DEPTH.into()
    }

    fn connect(&self, peer: &PairEndpoint) -> Result<()> {
        let attributes = sys::ibv_qp_attr {
            ah_attr: self.path_to(&peer.port),
            path_mtu: (self.endpoint.port.mtu.min(peer.port.mtu) / 128).trailing_zeros(),
            dest_qp_num: peer.number,
            rq_psn: peer.first_packet,
            sq_psn: self.endpoint.first_packet,
            max_dest_rd_atomic: self.endpoint.max_reads,
            max_rd_atomic: peer.max_reads.min(self.context.limits.max_qp_init_rd_atom.clamp(1, MAX_READS) as u8),
            timeout: self.options.retry_exponent(),
            retry_cnt: RETRIES,
            ..Default::default()
        };
        let path = sys::IBV_QP_AV | sys::IBV_QP_PATH_MTU | sys::IBV_QP_DEST_QPN;
        let receiving = sys::IBV_QP_RQ_PSN | sys::IBV_QP_MAX_DEST_RD_ATOMIC | sys::IBV_QP_MIN_RNR_TIMER;
        let retries = sys::IBV_QP_TIMEOUT | sys::IBV_QP_RETRY_CNT | sys::IBV_QP_RNR_RETRY;
        let sending = sys::IBV_QP_SQ_PSN | sys::IBV_QP_MAX_QP_RD_ATOMIC;
        let mut queues = self.queues.lock();
        match queues.enter(sys::IBV_QPS_RTR, attributes, path | receiving) {
            libc::ETIMEDOUT | libc::ENETUNREACH | libc::EHOSTUNREACH | libc::ENODATA | libc::ENODEV => {
                return Err(self.no_route(&peer.port));
            }
            code => self.context.check(code, "connect a queue pair")?,
        }
        self.context.check(queues.enter(sys::IBV_QPS_RTS, attributes, retries | sending), "start a queue pair")
    }

    unsafe fn post(&self, request: WorkRequest, done: OnCompletion) {
        let post_send = self.context.operations().post_send.expect("every provider sends");
        let queues = &mut *self.queues.lock();
        queues.last_id += 1;
        queues.pending.insert(queues.last_id, done);
        let mut destination = sys::ibv_sge { addr: request.into as u64, length: request.len, lkey: request.local_key };
        let mut work = sys::ibv_send_wr {
            wr_id: queues.last_id,
            opcode: sys::IBV_WR_RDMA_READ,
            sg_list: &raw mut destination,
            num_sge: 1,
            ..Default::default()
        };
        work.wr.rdma.remote_addr = request.from.address;
        work.wr.rdma.rkey = request.from.key;
        let mut rejected = ptr::null_mut();
        // SAFETY: the pair exists, the provider copies the request, and `pending` keeps the destination.
        if queues.pair.is_null() || unsafe { post_send(queues.pair, &raw mut work, &raw mut rejected) } != 0 {
            // The read stays pending, because a provider can fail after it has queued the request.
            queues.abort();
        }
    }

    fn abort(&self) {
        self.queues.lock().abort();
    }
}

impl CompletionHandler for VerbsPair {
    fn drain(&self) {
        let request_event = self.context.operations().req_notify_cq.expect("every provider notifies");
        let poll = self.context.operations().poll_cq.expect("every provider polls");
        let mut batch = [sys::ibv_wc::default(); POLL_BATCH];
        let mut ended = Vec::new();
        let mut queues = self.queues.lock();
        // SAFETY: the queue exists. Asking before polling leaves no gap in which a completion goes unnoticed.
        if unsafe { request_event(queues.completions, 0) } != 0 {
            queues.abort();
        }
        loop {
            // SAFETY: the queue exists, and the array has this length.
            let count = unsafe { poll(queues.completions, POLL_BATCH as c_int, batch.as_mut_ptr()) };
            if count < 0 {
                queues.abort();
            }
            if count <= 0 {
                break;
            }
            for entry in &batch[..count as usize] {
                ended.extend(queues.pending.remove(&entry.wr_id).map(|done| (done, entry.status)));
            }
        }
        drop(queues);
        for (done, status) in ended {
            done(self.result_of(status));
        }
    }

    fn tick(&self) {
        // `connect` can hold the lock for seconds.
        let Some(mut queues) = self.queues.try_lock() else { return };
        if queues.aborted_at.is_some_and(|time| time.elapsed() > FLUSH_TIMEOUT) && queues.destroy_pair() {
            let unflushed = mem::take(&mut queues.pending);
            drop(queues);
            for done in unflushed.into_values() {
                done(Err(Error::device(format!("{} has stopped processing reads", self.context.name))));
            }
        }
    }
}
