//! Ends the leases and reservations of a call whose reply does not reach its client, which therefore could not end them itself.
//!
//! ```text
//! lookup, lease, reserve, restore ──> CallGrants ──┬── confirmed: they are the client's
//!                                                  └── dropped before that: they end
//! ```
//! gRPC confirms them when it sends the reply on a stream that is still open, and the block protocol as [`last_replies`] describes.
//! [`unfinished_puts`] covers a client that dies after the reply.
//!
//! Calls with the same request id share a lease. It ends only if none of them is confirmed, because another call may be reading its
//! blocks in place.

pub mod last_replies;
pub mod unfinished_puts;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use http_body_util::BodyExt as _;
use kvkeep_core::{InstanceId, LeaseId, RequestId};
use kvkeep_store::writer::{WriterId, abandon_all};
use kvkeep_store::{BlockStore, Caller};
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;

use crate::cluster::RemoteBlocks;

/// The leases and reservations that running calls take.
pub(crate) struct Grants {
    blocks: Arc<BlockStore>,
    remote: Option<Arc<RemoteBlocks>>,
    /// The new leases that have a request id. It is locked before the directory.
    named: Mutex<HashMap<(InstanceId, RequestId), Weak<NewLease>>>,
}

impl Grants {
    pub fn new(blocks: &Arc<BlockStore>, remote: Option<&Arc<RemoteBlocks>>) -> Arc<Self> {
        Arc::new(Self { blocks: Arc::clone(blocks), remote: remote.cloned(), named: Mutex::default() })
    }

    /// Begins a call.
    pub fn begin(self: &Arc<Self>) -> Arc<CallGrants> {
        Arc::new(CallGrants { all: Arc::clone(self), leases: Mutex::default(), puts: Mutex::default() })
    }

    /// `None`: the request has a lease that its client knows.
    fn new_lease(self: &Arc<Self>, caller: Caller, request: &RequestId) -> Option<Arc<NewLease>> {
        let new = || {
            let all = Arc::clone(self);
            Arc::new(NewLease { all, caller, request: request.clone(), ids: Mutex::default(), is_known: false.into() })
        };
        if request.as_bytes().is_empty() {
            return Some(new());
        }
        let name = (caller.instance, request.clone());
        let mut named = self.named.lock();
        let earlier = named.get(&name).and_then(Weak::upgrade);
        let is_remote = || self.remote.as_ref().is_some_and(|remote| remote.has_lease(caller, request));
        let exists = self.blocks.leases.exists(caller, request) || is_remote();
        // If the lease of an earlier call has ended, that call knows nothing of the next one.
        if earlier.as_ref().is_some_and(|earlier| exists || earlier.ids.lock().is_empty()) {
            return earlier;
        }
        // This also keeps a lease that is just being dropped from ending under this call.
        named.remove(&name);
        let lease = (!exists).then(new);
        named.extend(lease.as_ref().map(|lease| (name, Arc::downgrade(lease))));
        // Dropping the earlier lease can take this lock.
        drop(named);
        lease
    }
}

/// A lease that did not exist before the calls that share this value. It ends with the last of them, unless one was confirmed.
struct NewLease {
    all: Arc<Grants>,
    caller: Caller,
    request: RequestId,
    /// Usually one. A lease that expires meanwhile gets a successor.
    ids: Mutex<Vec<LeaseId>>,
    is_known: AtomicBool,
}

impl Drop for NewLease {
    fn drop(&mut self) {
        // No call of the request can begin until the lease has ended.
        let mut named = (!self.request.as_bytes().is_empty()).then(|| self.all.named.lock());
        if let Some(named) = &mut named {
            let name = (self.caller.instance, self.request.clone());
            if !named.get(&name).is_some_and(|lease| std::ptr::eq(lease.as_ptr(), self)) {
                return;
            }
            named.remove(&name);
        }
        let ids = self.ids.lock();
        if !ids.is_empty() && !self.is_known.load(Ordering::Relaxed) {
            self.all.blocks.leases.release(self.caller, &ids, &[]);
            if let Some(remote) = &self.all.remote {
                remote.release_leases(self.caller, &ids, &[]);
            }
        }
    }
}

/// What one call has taken.
pub struct CallGrants {
    all: Arc<Grants>,
    leases: Mutex<Vec<Arc<NewLease>>>,
    puts: Mutex<Vec<PutGrant>>,
}

/// What one reserve has taken.
#[derive(Clone, Copy)]
pub(crate) struct PutGrant {
    pub caller: Caller,
    /// Names its reservations.
    pub writer: Option<WriterId>,
    /// The lease on the parts that were present.
    pub lease: Option<LeaseId>,
}

impl CallGrants {
    /// Call this before a lease is taken or extended.
    pub(crate) fn begin_lease(self: &Arc<Self>, caller: Caller, request: &RequestId) -> PendingLease {
        PendingLease { call: Arc::clone(self), lease: self.all.new_lease(caller, request) }
    }

    pub(crate) fn add_put(self: &Arc<Self>, put: PutGrant) {
        if put.lease.is_some() {
            self.begin_lease(put.caller, &RequestId::default()).grant(put.lease);
        }
        self.puts.lock().push(put);
    }

    /// Returns the reserves that have left something to the client.
    pub(crate) fn puts(&self) -> Vec<PutGrant> {
        self.puts.lock().iter().filter(|put| put.writer.is_some() || put.lease.is_some()).copied().collect()
    }

    /// Ends the reservations that are left after a put in one call, since its client cannot commit them.
    pub(crate) fn end_reservations(&self) {
        for put in self.puts.lock().iter_mut() {
            if let Some(writer) = put.writer.take() {
                abandon_all(&self.all.blocks, put.caller.instance, Some(writer));
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.leases.lock().is_empty() && self.puts.lock().iter().all(|put| put.writer.is_none())
    }

    /// Leaves everything to the client.
    pub(crate) fn confirm(&self) {
        self.puts.lock().clear();
        for lease in std::mem::take(&mut *self.leases.lock()) {
            lease.is_known.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for CallGrants {
    fn drop(&mut self) {
        self.end_reservations();
    }
}

/// A lease that a call is taking. If this value is dropped, the reply does not name the lease.
pub(crate) struct PendingLease {
    call: Arc<CallGrants>,
    lease: Option<Arc<NewLease>>,
}

impl PendingLease {
    /// Notes the id as soon as the lease exists.
    pub fn note(&self, id: Option<LeaseId>) {
        if let Some((lease, id)) = self.lease.as_ref().zip(id) {
            let mut ids = lease.ids.lock();
            if !ids.contains(&id) {
                ids.push(id);
            }
        }
    }

    /// Notes that the reply names this lease.
    pub fn grant(self, id: Option<LeaseId>) {
        self.note(id);
        self.call.leases.lock().extend(self.lease.filter(|_| id.is_some()));
    }
}

/// Confirms the grants in the extensions of a gRPC reply when its body is read, which does not happen if the client has reset the stream.
pub fn confirm_when_sent(mut response: http::Response<Body>) -> http::Response<Body> {
    let Some(grants) = response.extensions_mut().remove::<Arc<CallGrants>>() else { return response };
    response.map(|body| {
        Body::new(body.map_frame(move |frame| {
            grants.confirm();
            frame
        }))
    })
}
