//! The block connections of a client.
//!
//! A call borrows a connection and gives it back after its last answer. If the call is dropped or fails, its connection
//! is closed, because later frames on it cannot be assigned to a call.
//!
//! The server accepts many calls on one connection, but the SDK would need a task that reads all replies. That would cost a
//! wake-up per reply, keep payload from going straight to the caller, and have to discard the replies to cancelled calls. Calls
//! beyond `ClientConfig::block_connections` therefore wait, including those of completion queues. After an outage, the
//! transport is chosen again, because a restart can change ports.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use kvkeep_proto::v1;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::breaker::{Breaker, BreakerState};
use super::conn::{Address, Conn};
use super::faults::Fault;
use super::leftovers::Leftovers;
use super::movable::MovableSocket;
use super::pending_release::{PendingRelease, ReleaseQueue};
use super::tcp_options::TcpOptions;
use super::threads::TcpThreads;
use crate::config::ClientConfig;
use crate::connection::Greeting;
use crate::error::{Error, ErrorKind, Result};

/// A shorter transfer costs the calling thread less than handing it over.
const MIN_THREAD_BYTES: u64 = 128 << 10;
/// The same while no other call needs that thread.
const MIN_LONE_THREAD_BYTES: u64 = 2 << 20;

/// Returns how many of these connections may transfer blocks. The others remain free for lookups.
pub(crate) fn for_transfers(connections: usize) -> usize {
    connections.saturating_sub((connections / 4).max(1)).max(1)
}

/// The connections to one server.
pub(crate) struct Pool {
    /// Address of new connections, and the number of its changes.
    address: RwLock<(Option<Address>, u64)>,
    idle: Mutex<VecDeque<Conn>>,
    permits: Arc<Semaphore>,
    /// One for each connection that stripes may occupy.
    places: Semaphore,
    threads: TcpThreads,
    /// See [`Conn::client`].
    alive: Arc<()>,
    /// Those of the server that has accepted the last connection.
    leftovers: Mutex<Option<Arc<Leftovers>>>,
    pub(crate) options: TcpOptions,
    pub(crate) breaker: Breaker,
    /// A simulated failure. Another thread can set it, see `engine::lifecycle`.
    pub(crate) fault: std::sync::Mutex<Fault>,
}

/// A borrowed connection. It is closed if it is dropped without [`PooledConnection::give_back`].
pub(crate) struct PooledConnection<'a> {
    pool: &'a Pool,
    conn: Option<Conn>,
    /// Number of address changes when the connection was borrowed.
    change: u64,
    _permit: tokio::sync::OwnedSemaphorePermit,
}

impl Pool {
    pub(crate) fn new(options: TcpOptions) -> Self {
        Self {
            address: RwLock::new((None, 0)),
            idle: Mutex::default(),
            permits: Arc::new(Semaphore::new(options.connections)),
            places: Semaphore::new(for_transfers(options.connections)),
            threads: TcpThreads::new(options.threads),
            alive: Arc::default(),
            leftovers: Mutex::default(),
            options,
            breaker: Breaker::default(),
            fault: std::sync::Mutex::default(),
        }
    }

    /// Sets the address of new connections. Existing connections are closed, at the latest after their current call.
    pub(crate) fn set_address(&self, address: Option<Address>) {
        {
            let mut to = self.address.write();
            *to = (address, to.1 + 1);
        }
        self.idle.lock().clear();
    }

    /// Returns the address of new connections.
    pub(crate) fn address(&self) -> Option<Address> {
        self.address.read().0.clone()
    }

    /// Borrows a connection. Returns the answer to the hello if the connection is new.
    pub(crate) async fn borrow(&self, config: &ClientConfig) -> Result<(PooledConnection<'_>, Option<Arc<Greeting>>)> {
        // Each waiting call has a deadline, which limits the queue.
        let opened = self.breaker.counts().0;
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        self.check_breaker_since(opened)?;
        let permit = permit.map_err(|_| Error::new(ErrorKind::Unreachable, "the client is closing"))?;
        let (address, change) = self.address.read().clone();
        let address = address.ok_or_else(|| Error::new(ErrorKind::Unreachable, "no transport for blocks is known"))?;
        if let Some(conn) = self.idle.lock().pop_back() {
            return Ok((PooledConnection { pool: self, conn: Some(conn), change, _permit: permit }, None));
        }
        let mut conn = Conn::dial(&address, config).await?;
        conn.client = Arc::downgrade(&self.alive);
        let hello = Arc::clone(&conn.hello);
        let mut known = self.leftovers.lock();
        known.take_if(|known| known.address != address || known.server_epoch != hello.server_epoch);
        let new = || Leftovers::new(address, hello.server_epoch, config, Arc::downgrade(&self.alive));
        conn.leftovers = Some(Arc::<Leftovers>::clone(known.get_or_insert_with(new)));
        Ok((PooledConnection { pool: self, conn: Some(conn), change, _permit: permit }, Some(hello)))
    }

    /// Call this before a release is sent. Its statistics are not repeated.
    pub(crate) fn pending(&self, release: &v1::ReleaseRequest) -> PendingRelease {
        let request = v1::ReleaseRequest {
            lease_ids: release.lease_ids.clone(),
            reservation_ids: release.reservation_ids.clone(),
            request_ids: release.request_ids.clone(),
            abandoned_calls: release.abandoned_calls.clone(),
            prompts: release.prompts.iter().filter(|report| report.handle.is_some()).cloned().collect(),
            ..Default::default()
        };
        let queue = self.leftovers.lock().clone().map(|queue| -> Arc<dyn ReleaseQueue> { queue });
        PendingRelease { queue, request }
    }

    /// Waits until a stripe may occupy a connection.
    pub(crate) async fn place(&self) -> Option<SemaphorePermit<'_>> {
        self.places.acquire().await.ok()
    }

    /// Returns a place for a further stripe of a transfer, if that leaves a third of them to other transfers.
    pub(crate) fn spare_place(&self) -> Option<SemaphorePermit<'_>> {
        let place = self.places.try_acquire().ok()?;
        (self.places.available_permits() >= for_transfers(self.options.connections) / 3).then_some(place)
    }

    /// Checks whether the circuit breaker lets a call through.
    pub(crate) fn check_breaker(&self) -> Result<()> {
        if self.breaker.allows(Instant::now()) {
            return Ok(());
        }
        Err(Error::breaker_open())
    }

    /// Checks whether a call that had to wait can be sent. It fails if the server became unreachable in the meantime.
    /// Otherwise the waiting calls would wait for the server one after the other. `opened` is the count of
    /// [`Breaker::counts`] at the start of the wait.
    pub(crate) fn check_breaker_since(&self, opened: u64) -> Result<()> {
        let lost = self.breaker.counts().0 != opened && self.breaker.state() != BreakerState::Closed;
        if lost { Err(Error::breaker_open()) } else { Ok(()) }
    }

    /// Closes idle connections after a failure.
    pub(crate) fn drop_idle(&self) {
        self.idle.lock().clear();
    }
}

impl PooledConnection<'_> {
    /// Returns the connection.
    pub(crate) fn conn(&mut self) -> &mut Conn {
        self.conn.as_mut().expect("the connection is returned by value only")
    }

    /// Whether it can move to a thread for TCP.
    pub(crate) fn is_movable(&self) -> bool {
        self.conn.as_ref().is_some_and(|conn| conn.socket.is_some())
    }

    /// Runs a call with this much payload, on a thread for TCP if that is worthwhile.
    pub(crate) async fn transfer<T: Send + 'static>(
        &mut self,
        bytes: u64,
        work: impl for<'c> FnOnce(&'c mut Conn) -> BoxFuture<'c, T> + Send + 'static,
    ) -> T {
        let is_alone = self.pool.permits.available_permits() + 1 == self.pool.options.connections;
        let moves = self.is_movable() && bytes >= if is_alone { MIN_LONE_THREAD_BYTES } else { MIN_THREAD_BYTES };
        let Some(mut conn) = self.conn.take_if(|_| moves) else { return work(self.conn()).await };
        conn.socket.iter().for_each(MovableSocket::detach);
        let job = async move {
            let result = work(&mut conn).await;
            conn.socket.iter().for_each(MovableSocket::detach);
            (conn, result)
        };
        let (conn, result) = self.pool.threads.run(Box::pin(job)).await;
        self.conn = Some(conn);
        result
    }

    /// Whether regions can be registered on it.
    pub(crate) fn may_register(&self) -> bool {
        self.conn.as_ref().is_some_and(|c| c.hello.may_register)
    }

    /// Whether the arena can be mapped over it.
    pub(crate) fn may_map(&self) -> bool {
        self.conn.as_ref().is_some_and(|c| c.hello.may_map)
    }

    /// Whether the server lends slots of its arena over it.
    pub(crate) fn may_borrow(&self) -> bool {
        self.conn.as_ref().is_some_and(|c| c.hello.may_map && c.hello.has("loans"))
    }

    /// Gives the connection back if no call on it has been answered. If it was to test the server, the next call does so.
    pub(crate) fn give_back_unused(self) {
        self.pool.breaker.not_tested();
        self.give_back();
    }

    /// Gives the connection back after the last answer of a call. A connection to an old address is closed.
    pub(crate) fn give_back(mut self) {
        if let Some(abandonment) = self.conn().abandonment.take() {
            abandonment.settle();
        }
        // Keep this lock during the comparison: a change of the address empties the pool afterwards.
        let mut idle = self.pool.idle.lock();
        if self.pool.address.read().1 == self.change
            && let Some(conn) = self.conn.take()
        {
            idle.push_back(conn);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kvkeep_proto::v1::{Envelope, HelloReply, envelope::Message};
    use kvkeep_wire::{frame, reader::FrameReader, stream};
    use tokio::net::TcpListener;

    use super::*;

    /// Answers only hellos.
    async fn serve(listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let (read, mut write) = stream::tcp(stream);
            tokio::spawn(async move {
                let mut frames = FrameReader::new(read);
                while let Ok(Some(head)) = frames.head().await {
                    let call = frames.envelope(head.envelope as usize).await.unwrap().call;
                    let hello = HelloReply { major: kvkeep_proto::PROTOCOL_MAJOR, ..Default::default() };
                    let message = Some(Message::HelloReply(hello));
                    let mut answer = BytesMut::new();
                    frame::encode(&Envelope { call, end: true, message, ..Default::default() }, 0, &mut answer);
                    write.write_frame(&answer, &[], None, None, || false).await.unwrap();
                }
            });
        }
    }

    #[tokio::test]
    async fn a_connection_to_an_address_of_before_is_not_lent_again() {
        let options = TcpOptions { plain_blocks: false, threads: 1, connections: 2 };
        let pool = Pool::new(options);
        let server = async || {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            tokio::spawn(serve(listener));
            Some(Address::Tcp { host: "127.0.0.1".into(), port, tls: false, options })
        };
        let (old, new, config) = (server().await, server().await, ClientConfig::to("127.0.0.1:1"));
        pool.set_address(old);
        let (borrowed, hello) = pool.borrow(&config).await.unwrap();
        assert!(hello.is_some(), "it was dialled");
        pool.set_address(new);
        borrowed.give_back();
        let (borrowed, hello) = pool.borrow(&config).await.unwrap();
        assert!(hello.is_some(), "the old one was borrowed again");
        borrowed.give_back();
        assert!(pool.borrow(&config).await.unwrap().1.is_none(), "one to the address of now is");
    }
}
