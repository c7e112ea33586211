//! The connections of clients: how many are admitted, and who has said hello on each. HTTP/2 keep-alives detect silent clients.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use kvkeep_core::{Error, ErrorKind, InstanceId, Result, Role, TenantId};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::callers::{Callers, TokenUse};
use super::instances::LiveInstances;
use super::memory::ClientPace;
use crate::config::MAX_NODE_CONNECTIONS;

/// Time for the hello or the first authenticated call of a new connection. After it, the connection is closed.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// At most one of this many equal shares of the connections can be from network clients that have not authenticated. If there are
/// more, the oldest one is closed. So silent connections do not keep others out.
const SILENT_SHARE: u32 = 4;
/// This share of the connections is kept for the Unix socket, so that an operator can connect even if the network uses all
/// others.
const UNIX_SHARE: u32 = 16;
/// Administrators can have this many connections beyond the limit, so that tenants cannot keep them out.
const ADMIN_CONNECTIONS: u32 = 16;

/// The budget for which a connection counts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ConnectionBudget {
    Clients,
    Nodes,
    /// It has arrived while the clients had too many, and serves only an administrator.
    Admins,
}

/// The result of a connection's hello, or of the metadata of a gRPC call.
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
    /// No hello ties the client to this connection, so its other calls may reach other nodes.
    pub is_untied: bool,
    /// Where the client is.
    pub via: Via,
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
    /// Who has used it.
    pub callers: Callers,
    pub(crate) pace: Arc<ClientPace>,
    /// The tenant for which it counts while it has no hello.
    counted_for: Mutex<Option<TenantId>>,
    /// Cancelled when newer connections need the place, while there is no hello.
    crowded_out: CancellationToken,
    hello: OnceLock<(ClientHello, Option<TokenUse>)>,
    budget: ConnectionBudget,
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
        let stalled = "the client has stalled, and other calls need its memory";
        self.pace.is_in_the_way.run_until_cancelled(self.unauthenticated()).await.unwrap_or(stalled)
    }

    async fn unauthenticated(&self) -> &'static str {
        tokio::select! {
            biased;
            () = self.callers.first_accepted() => {}
            () = self.hello_timeout() => return "the client has not authenticated in time",
        }
        while let Some(revoked) = self.callers.any_valid() {
            revoked.cancelled().await;
            // The client of the hello needs a new connection to learn its new rights.
            if self.token().is_some_and(|token| token.revoked.is_cancelled()) && !self.callers.seen().has_other_token {
                break;
            }
            // The running calls receive their errors meanwhile, and a call with a new token keeps the connection.
            tokio::time::sleep(HELLO_TIMEOUT).await;
        }
        "the token of the client was removed or changed"
    }

    /// Records an authenticated call. Without a hello, the connection counts for the tenant of its first one.
    ///
    /// # Errors
    /// `Throttled` if the tenant has too many connections.
    pub fn accept_call(&self, tenant: TenantId, role: Role, token: Option<&TokenUse>) -> Result<()> {
        let mut counted_for = self.counted_for.lock();
        if counted_for.is_none() && self.hello().is_none() {
            self.check_budget(role)?;
            self.instances.live.count_untied(tenant, role)?;
            *counted_for = Some(tenant);
        }
        self.callers.accept(token);
        Ok(())
    }

    fn check_budget(&self, role: Role) -> Result<()> {
        if self.budget != ConnectionBudget::Admins || role == Role::Admin {
            return Ok(());
        }
        metrics::counter!("kvkeep_connections_refused_total").increment(1);
        let message =
            "the server has too many connections: try again later, or raise listen.max_connections on the server";
        Err(Error::new(ErrorKind::Throttled, message).with("listen.max_connections", self.instances.max_connections))
    }

    fn uncount(&self) {
        if let Some(tenant) = self.counted_for.lock().take() {
            self.instances.live.uncount_untied(tenant);
        }
    }

    /// Waits until the client must have authenticated.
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
        self.check_budget(hello.role)?;
        self.instances.live.joined(hello.instance, hello.tenant, hello.role, hello.is_node).await?;
        // If two hellos arrive at the same time, only one is recorded and counted.
        if self.hello.set((hello, token)).is_err() {
            self.instances.live.left(hello.instance);
            return self.hello().map_or(Ok(()), check);
        }
        self.uncount();
        self.callers.accept(self.token());
        Ok(())
    }
}

fn count_refusal() -> Option<Arc<Connection>> {
    metrics::counter!("kvkeep_connections_refused_total").increment(1);
    None
}

fn other_hello() -> Error {
    Error::new(
        ErrorKind::Conflict,
        "this connection has said hello as somebody else, since gRPC channels of one process may share one: call without a hello, \
         or open another connection (grpc.use_local_subchannel_pool)",
    )
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(hello) = self.hello() {
            self.instances.live.left(hello.instance);
        }
        self.uncount();
        self.instances.count_of(self.budget).fetch_sub(1, Ordering::Relaxed);
        // The time is written first, so that a reader of `open` == 0 finds it.
        *self.instances.changed.lock() = Instant::now();
        self.instances.open.fetch_sub(1, Ordering::Release);
    }
}

/// All connections and instances of a node.
pub struct Instances {
    open: AtomicU32,
    of_clients: AtomicU32,
    of_nodes: AtomicU32,
    of_admins: AtomicU32,
    /// Clients have different roles, so a connection beyond the limit may turn out to be an administrator's.
    has_roles: AtomicBool,
    /// When the last connection was closed. Without one, the start of the node.
    changed: Mutex<Instant>,
    max_connections: u32,
    /// Connections over the network that have not authenticated, oldest first.
    silent: Mutex<VecDeque<Weak<Connection>>>,
    /// The instances themselves.
    pub live: LiveInstances,
}

impl Instances {
    /// `grace`: time between the end of the last connection of an instance and the end of the instance.
    pub fn new(max_connections: u32, grace: Duration) -> Arc<Self> {
        let changed = Mutex::new(Instant::now());
        Arc::new(Self {
            open: AtomicU32::new(0),
            of_clients: AtomicU32::new(0),
            of_nodes: AtomicU32::new(0),
            of_admins: AtomicU32::new(0),
            has_roles: AtomicBool::new(false),
            changed,
            max_connections,
            silent: Mutex::default(),
            live: LiveInstances::new(max_connections, grace),
        })
    }

    /// Accepts some connections beyond the limit from now on, for administrators. Without tokens, every client would count as one.
    pub fn keep_room_for_admins(&self) {
        self.has_roles.store(true, Ordering::Relaxed);
    }

    /// Adds a client's connection. `None` if too many are open: `max_connections`, or fewer for connections over the network.
    pub fn admit(self: &Arc<Self>, via: Via) -> Option<Arc<Connection>> {
        let kept_free = match via {
            Via::Tcp(_) => self.max_connections.div_ceil(UNIX_SHARE).min(self.max_connections - 1),
            Via::Unix { .. } => 0,
        };
        // Refused clients wait among the silent ones, of which the oldest is closed, so they cannot fill this budget.
        let beyond = if self.has_roles.load(Ordering::Relaxed) { self.max_silent() + ADMIN_CONNECTIONS } else { 0 };
        let connection = self
            .add(via, ConnectionBudget::Clients, self.max_connections - kept_free)
            .or_else(|| self.add(via, ConnectionBudget::Admins, beyond))
            .or_else(count_refusal)?;
        if matches!(via, Via::Tcp(_)) || connection.budget == ConnectionBudget::Admins {
            self.add_silent(&connection);
        }
        Some(connection)
    }

    /// Adds the connection of another node, which has authenticated. `None` if the nodes have too many.
    pub(crate) fn admit_node(self: &Arc<Self>, via: Via) -> Option<Arc<Connection>> {
        self.add(via, ConnectionBudget::Nodes, MAX_NODE_CONNECTIONS).or_else(count_refusal)
    }

    fn count_of(&self, budget: ConnectionBudget) -> &AtomicU32 {
        match budget {
            ConnectionBudget::Clients => &self.of_clients,
            ConnectionBudget::Nodes => &self.of_nodes,
            ConnectionBudget::Admins => &self.of_admins,
        }
    }

    fn add(self: &Arc<Self>, via: Via, budget: ConnectionBudget, max: u32) -> Option<Arc<Connection>> {
        self.count_of(budget).try_update(Ordering::Relaxed, Ordering::Relaxed, |n| (n < max).then_some(n + 1)).ok()?;
        self.open.fetch_add(1, Ordering::Relaxed);
        let hello_by = tokio::time::Instant::now() + HELLO_TIMEOUT;
        let (hello, crowded_out, instances) = (OnceLock::new(), CancellationToken::new(), Arc::clone(self));
        Some(Arc::new(Connection {
            via,
            hello_by,
            callers: Callers::default(),
            pace: Arc::default(),
            counted_for: Mutex::default(),
            crowded_out,
            hello,
            budget,
            instances,
        }))
    }

    fn max_silent(&self) -> u32 {
        (self.max_connections / SILENT_SHARE).max(1)
    }

    fn add_silent(&self, connection: &Arc<Connection>) {
        let mut silent = self.silent.lock();
        silent.retain(|other| other.upgrade().is_some_and(|other| !other.callers.has_accepted()));
        silent.push_back(Arc::downgrade(connection));
        if silent.len() > self.max_silent() as usize {
            let oldest = silent.pop_front().and_then(|oldest| oldest.upgrade());
            oldest.inspect(|oldest| oldest.crowded_out.cancel());
        }
    }

    /// The number of open connections.
    pub fn open(&self) -> u32 {
        self.open.load(Ordering::Relaxed)
    }

    /// The number of those on which other nodes make calls.
    pub(crate) fn of_nodes(&self) -> u32 {
        self.of_nodes.load(Ordering::Relaxed)
    }

    /// The time since the last connection was closed; `None` if one is open.
    pub fn idle_for(&self, now: Instant) -> Option<Duration> {
        // The order matters: a closed connection writes `changed` before it changes `open`.
        (self.open.load(Ordering::Acquire) == 0).then(|| now.saturating_duration_since(*self.changed.lock()))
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
            is_untied: false,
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
        assert!(all.live.take_ended(Instant::now() + Duration::from_secs(60)).is_empty());
        drop(b);
        assert!(all.live.take_ended(Instant::now()).is_empty());
        assert_eq!(all.live.take_ended(Instant::now() + Duration::from_secs(60)), vec![InstanceId([1; 16])]);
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
        assert_eq!(all.live.take_ended(later), vec![InstanceId([1; 16])]);
        let back = all.admit(via).unwrap();
        let greeting = back.say_hello(hello(1), None);
        let mut greeting = std::pin::pin!(greeting);
        assert!(futures_util::poll!(&mut greeting).is_pending(), "what it is given now, its end would take");
        all.live.ended(InstanceId([1; 16]));
        greeting.await.unwrap();
        assert!(all.live.take_ended(later).is_empty(), "it is here again");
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
    async fn sixty_four_nodes_have_a_limited_budget_that_takes_nothing_from_clients() {
        let all = Instances::new(4, Duration::ZERO);
        let via = Via::Tcp(([127, 0, 0, 1], 7073).into());
        let mut nodes: Vec<_> = std::iter::from_fn(|| all.admit_node(via)).collect();
        for (connection, node) in nodes.iter().zip((0..64).cycle()) {
            connection.say_hello(ClientHello { is_node: true, ..hello(node) }, None).await.unwrap();
        }
        let client = all.admit(via).unwrap();
        client.say_hello(hello(100), None).await.unwrap();
        assert_eq!((all.of_nodes(), all.open()), (16_384, 16_385));
        nodes.pop();
        assert!(all.admit_node(via).is_some());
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
        assert!(all.live.take_ended(Instant::now()).is_empty(), "the other's end is not this one's");
    }

    #[test]
    fn connections_without_a_hello_count_for_their_tenant() {
        let all = Instances::new(16, Duration::ZERO);
        let call = |tenant| {
            let connection = all.admit(Via::Unix { uid: 0, pid: 0 })?;
            connection.accept_call(TenantId(tenant), Role::Write, None).ok().map(|()| connection)
        };
        let mut open: Vec<_> = std::iter::from_fn(|| call(1)).collect();
        assert_eq!(open.len(), 12);
        assert!(call(2).is_some());
        open.pop();
        assert!(call(1).is_some());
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
