//! Connections and engine instances. The first call of a connection is a hello, which names its instance. An instance ends when
//! its last connection has been closed for a grace period. Its leases and reservations end then, too.
//!
//! A token in every call would cost a check per get, and still not reveal that end. In return, revoking a token means closing
//! its connections, and proxies that mix several clients in one connection are not supported. A second hello changes nothing.
//! Calls before the first fail with `hello_required`, whereupon the SDK sends it and repeats them. HTTP/2 keep-alives detect
//! silent clients.

use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use kvkeep_core::access::TokenHash;
use kvkeep_core::{Error, ErrorKind, InstanceId, Result, Role, TenantId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Time for the hello of a new connection. After it, the connection is closed.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// At most one of this many equal shares of the connections can be from network clients that have not called Hello yet. If there are
/// more, the oldest one is closed. So silent connections do not keep others out.
const SILENT_SHARE: u32 = 4;
/// This share of the connections is kept for the Unix socket, so that an operator can connect even if the network uses all
/// others.
const UNIX_SHARE: u32 = 16;

/// The result of a connection's hello.
#[derive(Clone, Copy, Debug)]
pub struct ClientHello {
    /// The instance of the client.
    pub instance: InstanceId,
    /// Its tenant.
    pub tenant: TenantId,
    /// The rights of the client.
    pub role: Role,
    /// The client is another node of the cluster.
    pub is_node: bool,
    /// Where the client is.
    pub via: Via,
}

/// The token with which a client has connected.
#[derive(Clone, Debug)]
pub struct TokenUse {
    /// The hash of the token.
    pub hash: TokenHash,
    /// Cancelled when the token is removed, or gets another tenant or role.
    pub revoked: CancellationToken,
}

/// The endpoint on which a connection was accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// TCP, from this address.
    Tcp(std::net::SocketAddr),
    /// The Unix socket, from this user.
    Unix {
        /// User id of the client.
        uid: u32,
        /// Process id of the client; 0: unknown.
        pid: u32,
    },
}

impl fmt::Display for Via {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(peer) => peer.fmt(f),
            Self::Unix { uid, pid } => write!(f, "unix uid {uid} pid {pid}"),
        }
    }
}

impl Via {
    /// Whether the client can map the arena: the user of the server and root, which can read it anyway, and the users in
    /// `auth.map_uids`.
    pub fn may_map(&self, auth: &crate::config::AuthSection) -> bool {
        match self {
            Self::Tcp(_) => false,
            Self::Unix { uid, .. } => is_own_user(*uid) || auth.map_uids.contains(uid),
        }
    }
}

/// Whether this is root or the user of the server.
pub fn is_own_user(uid: u32) -> bool {
    uid == 0 || uid == rustix::process::getuid().as_raw()
}

/// One connection. Its calls share it, and it is dropped when the connection is closed and all its calls have ended.
pub struct Connection {
    /// The endpoint and the client.
    pub via: Via,
    /// Deadline for the hello.
    pub hello_by: tokio::time::Instant,
    /// Cancelled when newer connections need the place, while there is no hello.
    crowded_out: CancellationToken,
    hello: OnceLock<(ClientHello, Option<TokenUse>)>,
    instances: Arc<Instances>,
}

impl Connection {
    /// The hello, if there was one.
    pub fn hello(&self) -> Option<&ClientHello> {
        self.hello.get().map(|(hello, _)| hello)
    }

    /// The token of the client, if it has one.
    pub fn token(&self) -> Option<&TokenUse> {
        self.hello.get()?.1.as_ref()
    }

    /// Waits until the connection must be closed, and returns the reason.
    pub async fn expired(&self) -> &'static str {
        self.hello_timeout().await;
        match self.hello.get() {
            None => "the client has not called Hello in time",
            Some((_, None)) => std::future::pending().await,
            Some((_, Some(token))) => {
                token.revoked.cancelled().await;
                "the token of the client was removed or changed"
            }
        }
    }

    /// Waits until the client must have called Hello.
    pub async fn hello_timeout(&self) {
        tokio::select! {
            () = tokio::time::sleep_until(self.hello_by) => {}
            () = self.crowded_out.cancelled() => {}
        }
    }

    /// Records the hello, and the token that came with it.
    ///
    /// # Errors
    /// `Conflict` if an earlier hello of this connection had another instance or tenant, or if the instance belongs to another
    /// tenant, which could otherwise lose its leases and reservations. `Throttled` if the client has too many connections.
    pub async fn say_hello(&self, hello: ClientHello, token: Option<TokenUse>) -> Result<()> {
        let same = |said: &ClientHello| (said.instance, said.tenant) == (hello.instance, hello.tenant);
        let check = |said: &ClientHello| if same(said) { Ok(()) } else { Err(other_hello()) };
        if let Some(said) = self.hello() {
            return check(said);
        }
        self.instances.joined(hello).await?;
        // If two hellos arrive at the same time, only one is recorded and counted.
        self.hello.set((hello, token)).or_else(|_| {
            self.instances.left(hello.instance);
            self.hello().map_or(Ok(()), check)
        })
    }
}

fn other_hello() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "this connection or this instance has said hello as somebody else; open another (gRPC channels of one process may \
         share one: grpc.use_local_subchannel_pool), or draw another instance id",
    )
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(hello) = self.hello() {
            self.instances.left(hello.instance);
        }
        // The time is written first, so that a reader of `open` == 0 finds it.
        *self.instances.changed.lock() = Instant::now();
        self.instances.open.fetch_sub(1, Ordering::Release);
    }
}

/// All connections and instances of a node.
pub struct Instances {
    open: AtomicU32,
    /// When the last connection was closed. Without one, the start of the node.
    changed: Mutex<Instant>,
    max_connections: u32,
    /// Connections over the network that have not called Hello, oldest first.
    silent: Mutex<VecDeque<Weak<Connection>>>,
    grace: Duration,
    live: Mutex<HashMap<InstanceId, Live>>,
    /// Notified when an instance has ended completely.
    ended: Notify,
}

struct Live {
    tenant: TenantId,
    connections: u32,
    /// When the last connection was closed.
    alone_since: Option<Instant>,
    /// The instance is ending.
    ending: bool,
}

impl Instances {
    /// `grace`: time between the end of the last connection of an instance and the end of the instance.
    pub fn new(max_connections: u32, grace: Duration) -> Arc<Self> {
        let changed = Mutex::new(Instant::now());
        let (open, live, ended) = (AtomicU32::new(0), Mutex::default(), Notify::new());
        Arc::new(Self { open, changed, max_connections, silent: Mutex::default(), grace, live, ended })
    }

    /// Adds a connection. `None` if too many are open: `max_connections`, or fewer for connections over the network.
    pub fn admit(self: &Arc<Self>, via: Via) -> Option<Arc<Connection>> {
        let kept_free = match via {
            Via::Tcp(_) => self.max_connections.div_ceil(UNIX_SHARE).min(self.max_connections - 1),
            Via::Unix { .. } => 0,
        };
        let max = self.max_connections - kept_free;
        if self.open.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < max).then_some(n + 1)).is_err() {
            metrics::counter!("kvkeep_connections_refused_total").increment(1);
            return None;
        }
        let hello_by = tokio::time::Instant::now() + HELLO_TIMEOUT;
        let (hello, crowded_out, instances) = (OnceLock::new(), CancellationToken::new(), Arc::clone(self));
        let connection = Arc::new(Connection { via, hello_by, crowded_out, hello, instances });
        if matches!(via, Via::Tcp(_)) {
            self.add_silent(&connection);
        }
        Some(connection)
    }

    fn add_silent(&self, connection: &Arc<Connection>) {
        let mut silent = self.silent.lock();
        silent.retain(|other| other.upgrade().is_some_and(|other| other.hello().is_none()));
        silent.push_back(Arc::downgrade(connection));
        if silent.len() > (self.max_connections / SILENT_SHARE).max(1) as usize {
            let oldest = silent.pop_front().and_then(|oldest| oldest.upgrade());
            oldest.inspect(|oldest| oldest.crowded_out.cancel());
        }
    }

    /// The number of open connections.
    pub fn open(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// The time since the last connection was closed; `None` if one is open.
    pub fn idle_for(&self, now: Instant) -> Option<Duration> {
        // The order matters: a closed connection writes `changed` before it changes `open`.
        (self.open.load(Ordering::Acquire) == 0).then(|| now.saturating_duration_since(*self.changed.lock()))
    }

    /// Counts a connection of an instance. If the instance is ending at the moment, this waits for the end, which would
    /// otherwise remove the new leases of the instance, too.
    async fn joined(&self, hello: ClientHello) -> Result<()> {
        loop {
            // This must come before `join`, so that no notification is missed.
            let ended = self.ended.notified();
            if let Some(joined) = self.join(hello) {
                return joined;
            }
            ended.await;
        }
    }

    /// As [`Self::joined`]; `None` if the instance is ending at the moment.
    fn join(&self, ClientHello { instance, tenant, role, .. }: ClientHello) -> Option<Result<()>> {
        let mut live = self.live.lock();
        let own = match live.get(&instance) {
            Some(entry) if entry.ending => return None,
            Some(entry) if entry.tenant != tenant => return Some(Err(other_hello())),
            Some(entry) => entry.connections,
            None => 0,
        };
        let of_tenant: u32 = live.values().filter(|l| l.tenant == tenant).map(|l| l.connections).sum();
        // An instance can have half of the connections, but always one for control calls and one for blocks.
        let own_is_full = own >= (self.max_connections / 2).max(2);
        let tenant_is_full = role != Role::Admin
            && of_tenant > 0
            && u64::from(of_tenant) >= TenantId::max_share(self.max_connections.into());
        if own_is_full || tenant_is_full {
            let all = if own_is_full { own } else { of_tenant };
            metrics::counter!("kvkeep_connections_refused_total").increment(1);
            return Some(Err(Error::new(
                ErrorKind::Throttled,
                "this client has too many connections: close some, or raise listen.max_connections on the server",
            )
            .with("connections", all)
            .with("listen.max_connections", self.max_connections)));
        }
        let entry = live.entry(instance).or_insert(Live { tenant, connections: 0, alone_since: None, ending: false });
        entry.connections += 1;
        entry.alone_since = None;
        Some(Ok(()))
    }

    fn left(&self, instance: InstanceId) {
        if let Some(entry) = self.live.lock().get_mut(&instance) {
            entry.connections -= 1;
            if entry.connections == 0 {
                entry.alone_since = Some(Instant::now());
            }
        }
    }

    /// Returns the instances whose grace period is over. The caller must end them, and call [`Self::ended`] for each.
    pub fn take_ended(&self, now: Instant) -> Vec<InstanceId> {
        let over = |l: &Live| !l.ending && l.alone_since.is_some_and(|since| now.duration_since(since) >= self.grace);
        let mut live = self.live.lock();
        let mut ended = Vec::new();
        for (id, instance) in live.iter_mut().filter(|(_, l)| over(l)) {
            instance.ending = true;
            ended.push(*id);
        }
        ended
    }

    /// Must be called when an instance has ended completely. It can connect again afterwards.
    pub fn ended(&self, instance: InstanceId) {
        self.live.lock().remove(&instance);
        self.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(instance: u8) -> ClientHello {
        let via = Via::Unix { uid: 0, pid: 0 };
        ClientHello {
            instance: InstanceId([instance; 16]),
            tenant: TenantId(0),
            role: Role::Write,
            is_node: false,
            via,
        }
    }

    #[tokio::test]
    async fn an_instance_ends_only_when_its_last_connection_has_been_closed_for_the_grace_period() {
        let all = Instances::new(8, Duration::from_secs(5));
        let via = Via::Unix { uid: 0, pid: 0 };
        let (a, b) = (all.admit(via).unwrap(), all.admit(via).unwrap());
        for connection in [&a, &b, &a] {
            connection.say_hello(hello(1), None).await.unwrap();
        }
        drop(a);
        assert!(all.take_ended(Instant::now() + Duration::from_secs(60)).is_empty());
        drop(b);
        assert!(all.take_ended(Instant::now()).is_empty());
        assert_eq!(all.take_ended(Instant::now() + Duration::from_secs(60)), vec![InstanceId([1; 16])]);
        assert_eq!(all.open(), 0);
    }

    #[tokio::test]
    async fn an_instance_that_comes_back_during_its_end_is_served_after_it() {
        let all = Instances::new(8, Duration::ZERO);
        let via = Via::Unix { uid: 0, pid: 0 };
        let before = all.admit(via).unwrap();
        before.say_hello(hello(1), None).await.unwrap();
        drop(before);
        let later = Instant::now() + Duration::from_secs(60);
        assert_eq!(all.take_ended(later), vec![InstanceId([1; 16])]);
        let back = all.admit(via).unwrap();
        let greeting = back.say_hello(hello(1), None);
        let mut greeting = std::pin::pin!(greeting);
        assert!(futures_util::poll!(&mut greeting).is_pending(), "what it is given now, its end would take");
        all.ended(InstanceId([1; 16]));
        greeting.await.unwrap();
        assert!(all.take_ended(later).is_empty(), "it is here again");
    }

    #[tokio::test]
    async fn silent_connections_make_place_for_new_ones() {
        let all = Instances::new(16, Duration::ZERO);
        let tcp = || all.admit(Via::Tcp(([127, 0, 0, 1], 7070).into())).unwrap();
        let first = tcp();
        first.say_hello(hello(1), None).await.unwrap();
        let silent: Vec<_> = (0..6).map(|_| tcp()).collect();
        let is_closed: Vec<_> = silent.iter().map(|connection| connection.crowded_out.is_cancelled()).collect();
        assert_eq!(is_closed, [true, true, false, false, false, false]);
        assert!(!first.crowded_out.is_cancelled());
    }

    #[test]
    fn connections_over_the_network_leave_places_for_the_unix_socket() {
        let all = Instances::new(32, Duration::ZERO);
        let tcp = || all.admit(Via::Tcp(([127, 0, 0, 1], 7070).into()));
        let network: Vec<_> = std::iter::from_fn(tcp).collect();
        assert_eq!(network.len(), 30);
        let operator = all.admit(Via::Unix { uid: 0, pid: 0 });
        assert!(operator.is_some() && tcp().is_none());
    }

    #[tokio::test]
    async fn an_instance_and_a_tenant_leave_connections_to_others() {
        let all = Instances::new(16, Duration::ZERO);
        let via = Via::Unix { uid: 0, pid: 0 };
        let mut open = Vec::new();
        let mut join = async |hello| {
            let connection = all.admit(via).unwrap();
            let joined = connection.say_hello(hello, None).await.is_ok();
            open.extend(joined.then_some(connection));
            joined
        };
        let mut joined = 0;
        while join(hello(1)).await {
            joined += 1;
        }
        assert_eq!(joined, 8, "of one instance");
        for instance in 2.. {
            if !join(hello(instance)).await {
                break;
            }
            joined += 1;
        }
        assert_eq!(joined, 12, "of one tenant");
        assert!(join(ClientHello { role: Role::Admin, ..hello(100) }).await, "an operator can connect");
        assert!(join(ClientHello { tenant: TenantId(7), ..hello(101) }).await, "another tenant can connect");
    }

    #[tokio::test]
    async fn a_tenant_cannot_speak_for_the_instance_of_another() {
        let all = Instances::new(8, Duration::ZERO);
        let (a, b) =
            (all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap(), all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap());
        a.say_hello(hello(1), None).await.unwrap();
        b.say_hello(ClientHello { tenant: TenantId(7), ..hello(1) }, None).await.unwrap_err();
        assert!(b.hello().is_none());
        drop(b);
        assert!(all.take_ended(Instant::now()).is_empty(), "the other's end is not this one's");
    }

    #[test]
    fn idleness_is_counted_from_the_end_of_the_last_connection() {
        let all = Instances::new(8, Duration::ZERO);
        let later = Instant::now() + Duration::from_secs(60);
        assert!(all.idle_for(later).is_some_and(|idle| idle >= Duration::from_secs(60)), "from the start");
        let a = all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap();
        let b = all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap();
        drop(a);
        assert_eq!(all.idle_for(later), None, "one is still open");
        let before = Instant::now();
        drop(b);
        assert!(all.idle_for(later).is_some_and(|idle| idle <= later - before));
    }

    #[tokio::test]
    async fn a_connection_cannot_change_its_mind_and_a_flood_is_turned_away() {
        let all = Instances::new(1, Duration::ZERO);
        let a = all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap();
        a.say_hello(hello(1), None).await.unwrap();
        a.say_hello(hello(2), None).await.unwrap_err();
        assert!(all.admit(Via::Unix { uid: 0, pid: 0 }).is_none());
    }
}
