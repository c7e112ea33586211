//! Distributes requests to the engines, in the order of the workload. A session has one request at a time.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::trace::{Request, SessionId};

/// Number of requests that are considered, so that a busy session does not stop all engines.
pub const WINDOW_REQUESTS: usize = 256;

type Requests = Box<dyn Iterator<Item = Request> + Send>;

/// The queue of all engines.
pub struct Dispatcher {
    state: Mutex<State>,
    freed: Notify,
}

struct State {
    requests: Requests,
    window: VecDeque<Request>,
    busy: HashSet<SessionId>,
}

/// A request that is being served. When this is dropped, the next request of its session can start.
pub struct Work {
    /// The request.
    pub request: Request,
    dispatcher: Arc<Dispatcher>,
}

impl Dispatcher {
    /// Makes the queue.
    pub fn new(requests: Requests) -> Arc<Self> {
        let requests = Box::new(requests.fuse());
        let state = State { requests, window: VecDeque::new(), busy: HashSet::new() };
        Arc::new(Self { state: Mutex::new(state), freed: Notify::new() })
    }

    /// Returns the next request whose session is free. `None`: the workload has ended.
    pub async fn next(self: &Arc<Self>) -> Option<Work> {
        loop {
            // Must be registered before the search, so that no notification is missed.
            let mut freed = std::pin::pin!(self.freed.notified());
            freed.as_mut().enable();
            {
                let mut state = self.state.lock();
                state.look_ahead();
                if state.window.is_empty() {
                    return None;
                }
                let free = state.window.iter().position(|request| !state.busy.contains(&request.session));
                if let Some(request) = free.and_then(|i| state.window.remove(i)) {
                    state.busy.insert(request.session);
                    return Some(Work { request, dispatcher: Arc::clone(self) });
                }
            }
            freed.await;
        }
    }

    /// Ends the workload early. Running requests are finished.
    pub fn stop(&self) {
        self.state.lock().end();
        self.freed.notify_waiters();
    }
}

impl State {
    fn end(&mut self) {
        self.requests = Box::new(std::iter::empty());
        self.window.clear();
    }

    /// Fills the window.
    fn look_ahead(&mut self) {
        while self.window.len() < WINDOW_REQUESTS
            && let Some(request) = self.requests.next()
        {
            self.window.push_back(request);
        }
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.dispatcher.state.lock().busy.remove(&self.request.session);
        self.dispatcher.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_core::RequestInfo;

    fn request(number: u64, session: u64) -> Request {
        Request { number, at_ms: number, session: SessionId(session), info: RequestInfo::default(), blocks: Vec::new() }
    }

    #[tokio::test]
    async fn a_busy_session_waits_and_others_pass() {
        let all = vec![request(0, 1), request(1, 1), request(2, 2)];
        let d = Dispatcher::new(Box::new(all.into_iter()));
        let first = d.next().await.unwrap();
        let second = d.next().await.unwrap();
        assert_eq!((first.request.number, second.request.number), (0, 2));
        let waiting = tokio::spawn({
            let d = Arc::clone(&d);
            async move { d.next().await.unwrap().request.number }
        });
        tokio::task::yield_now().await;
        drop(first);
        assert_eq!(waiting.await.unwrap(), 1);
        drop(second);
        assert!(d.next().await.is_none());
    }

    #[tokio::test]
    async fn a_stop_ends_the_workload() {
        let d = Dispatcher::new(Box::new((0..).map(|n| request(n, n))));
        assert!(d.next().await.is_some());
        d.stop();
        assert!(d.next().await.is_none());
    }
}
