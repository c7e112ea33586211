//! Runs a client and the server in turns on one thread, with a simulated clock. Each turn takes a millisecond.
//!
//! They use a Unix socket, which delivers bytes within the call that writes them, so the load of the machine changes no time.

use std::path::PathBuf;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::poll_immediate;
use tokio::net::UnixListener;
use tokio::runtime::{Builder, Runtime};
use tokio::task::yield_now;

use super::clock::Clock;
use super::support::Fake;

const TURN: Duration = Duration::from_millis(1);
/// Simulated time after which a future counts as hanging.
const MAX_RUN: Duration = Duration::from_secs(60);

pub struct Simulation {
    pub fake: Fake,
    /// The server gets no turns, as after SIGSTOP.
    pub is_stopped: bool,
    socket: PathBuf,
    client: Runtime,
    server: Option<Runtime>,
    clock: Clock,
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

impl Simulation {
    /// The server does not run yet.
    pub fn without_server() -> Self {
        let clock = Clock::stop();
        let socket = std::env::temp_dir().join(format!("kvkeep-simulation-{}.sock", rand::random::<u32>()));
        Self { fake: Fake::default(), is_stopped: false, socket, client: runtime(), server: None, clock }
    }

    pub fn endpoint(&self) -> String {
        format!("unix:{}", self.socket.display())
    }

    /// The server keeps its blocks from one start to the next.
    pub fn start_server(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
        self.fake.forget_everyone();
        let _entered = self.server.insert(runtime()).enter();
        tokio::spawn(self.fake.clone().serve_unix(UnixListener::bind(&self.socket).unwrap()));
    }

    pub fn kill_server(&mut self) {
        self.server = None;
    }

    /// Runs a future of the client. Returns its result and the time that it took.
    pub fn run<T>(&self, future: impl Future<Output = T>) -> (T, Duration) {
        let mut future = pin!(future);
        let began = Instant::now();
        while began.elapsed() < MAX_RUN {
            // Each yield lets the runtime handle its sockets, timers and tasks.
            let turn = async {
                yield_now().await;
                let result = poll_immediate(&mut future).await;
                yield_now().await;
                result
            };
            if let Some(result) = self.client.block_on(turn) {
                return (result, began.elapsed());
            }
            if let Some(server) = self.server.as_ref().filter(|_| !self.is_stopped) {
                server.block_on(yield_now());
            }
            self.clock.advance(TURN);
        }
        panic!("the future has not ended after {MAX_RUN:?}");
    }

    pub fn wait(&self, time: Duration) {
        self.run(async { tokio::time::sleep(time).await });
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
    }
}
