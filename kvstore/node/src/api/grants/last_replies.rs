//! Decides whether the client of the block protocol has received the [grants](super) of a reply.
//!
//! A reply that was sent can still come too late, or be lost with its connection, and only the client knows that. So each connection
//! remembers the grants of its last reply until the next request proves their receipt. A client that gives up on a call closes that
//! connection, and reports the call over another one. Without such a report the grants stay, since the client may be using them.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::ops::Deref;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::CallGrants;

/// Number of closed connections whose last grants are remembered.
const MAX_CLOSED: usize = 4096;

/// The last replies of all connections.
#[derive(Default)]
pub(crate) struct LastReplies(Mutex<Connections>);

#[derive(Default)]
struct Connections {
    by_id: HashMap<u64, Weak<LastReply>>,
    /// Keeps those that still have grants, oldest first.
    closed: VecDeque<Arc<LastReply>>,
}

impl LastReplies {
    /// Adds a connection, or a stream of gRPC that its client has named. If the id is in use, no report reaches the new one.
    pub fn open(self: &Arc<Self>, connection_id: u64) -> OpenLastReply {
        let last = Arc::new(LastReply { connection_id, state: Mutex::default() });
        let is_listed = match self.0.lock().by_id.entry(connection_id) {
            Entry::Occupied(_) => false,
            Entry::Vacant(entry) => {
                entry.insert(Arc::downgrade(&last));
                true
            }
        };
        OpenLastReply { all: is_listed.then(|| Arc::clone(self)), last }
    }

    fn close(&self, last: &Arc<LastReply>) {
        let has_grants = last.state.lock().unconfirmed.is_some();
        let mut connections = self.0.lock();
        if !has_grants {
            connections.by_id.remove(&last.connection_id);
            return;
        }
        connections.closed.push_back(Arc::clone(last));
        if connections.closed.len() > MAX_CLOSED
            && let Some(oldest) = connections.closed.pop_front()
        {
            connections.by_id.remove(&oldest.connection_id);
        }
    }

    /// Takes a client's report. Nobody else can guess the id of its connection.
    pub fn abandon(&self, connection_id: u64, call: u64) {
        let last = self.0.lock().by_id.get(&connection_id).and_then(Weak::upgrade);
        if let Some(last) = last {
            last.abandon(call);
        }
    }
}

/// The last reply of a connection that is open, or has running calls.
pub struct OpenLastReply {
    all: Option<Arc<LastReplies>>,
    last: Arc<LastReply>,
}

impl Deref for OpenLastReply {
    type Target = LastReply;

    fn deref(&self) -> &LastReply {
        &self.last
    }
}

impl Drop for OpenLastReply {
    fn drop(&mut self) {
        self.all.iter().for_each(|all| all.close(&self.last));
    }
}

/// The last reply with grants on one connection.
pub struct LastReply {
    pub connection_id: u64,
    state: Mutex<LastReplyState>,
}

#[derive(Default)]
struct LastReplyState {
    /// The number of the call, and its grants.
    unconfirmed: Option<(u64, Arc<CallGrants>)>,
    /// The call on which the client has given up. It may not have arrived yet.
    abandoned: Option<u64>,
}

impl LastReply {
    /// Call this before the reply is sent. `false`: the client has given up, so the grants have ended and the reply must not be sent.
    pub fn remember(&self, call: u64, grants: Arc<CallGrants>) -> bool {
        let mut state = self.state.lock();
        if state.abandoned == Some(call) {
            return false;
        }
        if let Some((_, earlier)) = state.unconfirmed.replace((call, grants)) {
            earlier.confirm();
        }
        true
    }

    /// Notes that the client has gone on to its next call.
    pub fn confirm(&self) {
        if let Some((_, grants)) = self.state.lock().unconfirmed.take() {
            grants.confirm();
        }
    }

    /// Ends the grants of a call whose reply the client will never use.
    pub fn abandon(&self, call: u64) {
        let mut state = self.state.lock();
        state.abandoned = Some(call);
        state.unconfirmed.take_if(|(number, _)| *number == call);
    }
}

impl Drop for LastReply {
    fn drop(&mut self) {
        self.confirm();
    }
}
