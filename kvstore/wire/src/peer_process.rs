//! Distinguishes a server that is dead from one that is only slow. A living server sends a heartbeat every 40 ms during a
//! call, unless its host has no free processor. On the same host, the kernel shows the difference: a stopped server does not
//! run.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::Pid;
use tokio::net::UnixStream;

/// If the process of a silent server runs, the timeout is multiplied by this factor.
pub const BUSY_FACTOR: u32 = 10;

/// The process at the other end of a Unix socket.
#[derive(Clone, Copy, Debug)]
pub struct PeerProcess(Pid);

impl PeerProcess {
    /// `None` if the process is in another pid namespace. Also `None` for this process itself, which always runs.
    pub fn of(stream: &UnixStream) -> Option<Self> {
        let pid = stream.peer_cred().ok()?.pid().and_then(Pid::from_raw)?;
        (pid != rustix::process::getpid()).then_some(Self(pid))
    }

    /// Whether the process is running or ready to run, so neither stopped nor ended.
    pub fn runs(self) -> bool {
        // The format is `1234 (name) S ...`. The name can contain any character.
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.0.as_raw_nonzero())).unwrap_or_default();
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        state.is_some_and(|state| !matches!(state, 'T' | 't' | 'Z' | 'X'))
    }
}

/// Whether a process has ended. The argument is its pidfd.
pub fn has_ended(process: &OwnedFd) -> bool {
    let mut poll = [PollFd::new(process, PollFlags::IN)];
    rustix::event::poll(&mut poll, Some(&Timespec::default())).is_ok_and(|n| n > 0)
}

/// Whether a process runs, as a condition of [`with_timeout`]. A process that runs is not dead, but may wait for a processor.
pub(crate) fn runs(peer: Option<PeerProcess>) -> impl Fn() -> bool {
    move || peer.is_some_and(PeerProcess::runs)
}

/// Waits at most `timeout` for one step of I/O. While `may_wait` returns true, it waits up to [`BUSY_FACTOR`] times as long.
pub(crate) async fn with_timeout<T>(
    timeout: Option<Duration>,
    may_wait: impl Fn() -> bool,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let Some(timeout) = timeout else { return step.await };
    let mut step = std::pin::pin!(step);
    for _ in 0..BUSY_FACTOR {
        match tokio::time::timeout(timeout, &mut step).await {
            Ok(result) => return result,
            Err(_) if may_wait() => {}
            Err(_) => break,
        }
    }
    // After this process was paused, the runtime notices its timers before its sockets.
    tokio::task::yield_now().await;
    tokio::select! {
        biased;
        result = step => result,
        () = std::future::ready(()) => Err(io::ErrorKind::TimedOut.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::process::{Child, Command};
    use std::task::Poll;

    use rustix::process::{Signal, kill_process};

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1);

    /// A process that runs and does nothing.
    struct Idle(Child);

    impl Idle {
        fn new() -> Self {
            Self(Command::new("sleep").arg("600").spawn().unwrap())
        }

        fn peer(&self) -> PeerProcess {
            PeerProcess(Pid::from_child(&self.0))
        }
    }

    impl Drop for Idle {
        fn drop(&mut self) {
            let _ = self.0.kill(); // a test that failed has ended it
            let _ = self.0.wait();
        }
    }

    /// Waits for an answer that comes after some timeouts. The error is the number of timeouts after which the wait ended.
    async fn answer_after(timeouts: u32, peer: Option<PeerProcess>) -> Result<(), u32> {
        let passed = Cell::new(0);
        let may_wait = || {
            passed.set(passed.get() + 1);
            runs(peer)()
        };
        let answer =
            std::future::poll_fn(|_| if passed.get() < timeouts { Poll::Pending } else { Poll::Ready(Ok(())) });
        with_timeout(Some(TIMEOUT), may_wait, answer).await.map_err(|error| {
            assert_eq!(error.kind(), io::ErrorKind::TimedOut);
            passed.get()
        })
    }

    #[tokio::test]
    async fn a_silent_server_is_waited_for_while_its_process_runs() {
        let server = Idle::new();
        assert_eq!(answer_after(4, Some(server.peer())).await, Ok(()));
        assert_eq!(answer_after(4, None).await, Err(1), "the state of the process is unknown");
        assert_eq!(answer_after(100, Some(server.peer())).await, Err(10), "it runs, but does not answer");
    }

    #[tokio::test]
    async fn a_server_that_was_stopped_or_has_ended_is_not_waited_for() {
        let mut server = Idle::new();
        let peer = server.peer();
        kill_process(peer.0, Signal::STOP).unwrap();
        while peer.runs() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(answer_after(4, Some(peer)).await, Err(1));
        server.0.kill().unwrap();
        server.0.wait().unwrap();
        assert!(!peer.runs());
    }
}
