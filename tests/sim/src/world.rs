//! One thread with simulated time. All tasks, delays and random choices follow from one seed.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::{Either, select};
use kvkeep_core::MemberId;
use parking_lot::Mutex;

/// Identifies the tasks of a running node. It is the node's number, except on Kubernetes, where several processes can claim that.
pub type ProcessId = MemberId;

type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The time, the random numbers, and the tasks that are to be started or ended.
pub struct World {
    state: Mutex<WorldState>,
    woken: Arc<Mutex<Vec<u64>>>,
    /// Print each event.
    is_verbose: bool,
}

#[derive(Default)]
struct WorldState {
    now: Duration,
    random: u64,
    timers: BTreeMap<(Duration, u64), Waker>,
    last_timer: u64,
    spawned: Vec<(Option<ProcessId>, BoxedTask)>,
    crashed: Vec<ProcessId>,
    paused: BTreeSet<ProcessId>,
    trace: u64,
}

impl World {
    /// The state before the first step.
    pub fn new(seed: u64, is_verbose: bool) -> Arc<Self> {
        let state = WorldState { random: seed, ..WorldState::default() };
        Arc::new(Self { state: Mutex::new(state), woken: Arc::default(), is_verbose })
    }

    /// Time since the start of the simulation.
    pub fn now(&self) -> Duration {
        self.state.lock().now
    }

    /// A random number below `end`.
    pub fn random(&self, end: u64) -> u64 {
        // SplitMix64.
        let mut state = self.state.lock();
        state.random = state.random.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = state.random;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % end.max(1)
    }

    /// `true` in this many percent of the calls.
    pub fn chance(&self, percent: u64) -> bool {
        self.random(100) < percent
    }

    /// A random time of at least `from` and less than `to`, in milliseconds.
    pub fn random_ms(&self, from: u64, to: u64) -> Duration {
        Duration::from_micros(from * 1000 + self.random((to - from) * 1000))
    }

    /// A random element.
    pub fn pick<T: Clone>(&self, from: &[T]) -> Option<T> {
        from.get(self.random(from.len() as u64) as usize).cloned()
    }

    /// Puts elements into a random order.
    pub fn shuffle<T>(&self, all: &mut [T]) {
        for at in 1..all.len() {
            all.swap(at, self.random(at as u64 + 1) as usize);
        }
    }

    /// Waits.
    pub async fn sleep(&self, time: Duration) {
        let mut until = None;
        let wait = std::future::poll_fn(|context| {
            let mut state = self.state.lock();
            let now = state.now;
            if let Some(until) = until {
                return if now >= until { Poll::Ready(()) } else { Poll::Pending };
            }
            state.last_timer += 1;
            let key = (now + time, state.last_timer);
            state.timers.insert(key, context.waker().clone());
            until = Some(now + time);
            Poll::Pending
        });
        wait.await;
    }

    /// Waits for a result, but not longer than this.
    pub async fn timeout<T>(&self, time: Duration, result: impl Future<Output = T>) -> Option<T> {
        match select(pin!(result), pin!(self.sleep(time))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Starts a task. It ends when its node crashes, and stands still while its node is paused.
    pub fn spawn(&self, node: Option<ProcessId>, task: impl Future<Output = ()> + Send + 'static) {
        self.state.lock().spawned.push((node, Box::pin(task)));
    }

    /// Ends all tasks of a node, wherever they wait.
    pub fn crash(&self, node: ProcessId) {
        let mut state = self.state.lock();
        state.crashed.push(node);
        state.paused.remove(&node);
    }

    /// Stops the tasks of a node, or continues them.
    pub fn pause(&self, node: ProcessId, is_paused: bool) {
        let mut state = self.state.lock();
        let _ = if is_paused { state.paused.insert(node) } else { state.paused.remove(&node) };
    }

    /// Adds an event to the trace.
    pub fn log(&self, event: impl FnOnce() -> String) {
        let event = event();
        if self.is_verbose {
            println!("{:>10.3}  {event}", self.now().as_secs_f64());
        }
        event.bytes().for_each(|byte| self.trace(byte.into()));
    }

    fn trace(&self, value: u64) {
        let mut state = self.state.lock();
        state.trace = (state.trace ^ value).wrapping_mul(0x0100_0000_01B3).rotate_left(5);
    }

    /// A hash of all events and steps so far.
    pub fn trace_hash(&self) -> u64 {
        self.state.lock().trace
    }
}

struct TaskWaker {
    task: u64,
    woken: Arc<Mutex<Vec<u64>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.lock().push(self.task);
    }
}

struct RunningTask {
    node: Option<ProcessId>,
    future: BoxedTask,
    waker: Waker,
}

/// Runs the tasks of a world.
pub struct Executor {
    world: Arc<World>,
    tasks: BTreeMap<u64, RunningTask>,
    last_task: u64,
    ready: Vec<u64>,
}

impl Executor {
    /// An executor without tasks.
    pub fn new(world: Arc<World>) -> Self {
        Self { world, tasks: BTreeMap::new(), last_task: 0, ready: Vec::new() }
    }

    /// Runs one task up to its next await. If none can run, the time moves to the next timer. `false`: nothing will ever happen
    /// again.
    pub fn step(&mut self) -> bool {
        loop {
            self.update_tasks();
            let Some(task) = self.choose() else {
                let mut state = self.world.state.lock();
                let Some(((at, _), waker)) = state.timers.pop_first() else { return false };
                state.now = state.now.max(at);
                drop(state);
                waker.wake();
                continue;
            };
            let Some(running) = self.tasks.get_mut(&task) else { continue };
            self.world.trace(task);
            let waker = running.waker.clone();
            if running.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                self.tasks.remove(&task);
            }
            return true;
        }
    }

    /// Ends all tasks. They refer to the world, and the world to them.
    pub fn end(mut self) {
        self.update_tasks();
    }

    fn update_tasks(&mut self) {
        let (spawned, crashed) = {
            let mut state = self.world.state.lock();
            (std::mem::take(&mut state.spawned), std::mem::take(&mut state.crashed))
        };
        // Tasks that were spawned before the crash end with it.
        for (node, future) in spawned {
            self.last_task += 1;
            let waker = TaskWaker { task: self.last_task, woken: Arc::clone(&self.world.woken) };
            self.tasks.insert(self.last_task, RunningTask { node, future, waker: Arc::new(waker).into() });
            self.ready.push(self.last_task);
        }
        for node in crashed {
            let ended: Vec<u64> =
                self.tasks.iter().filter(|(_, task)| task.node == Some(node)).map(|(id, _)| *id).collect();
            ended.iter().for_each(|id| drop(self.tasks.remove(id)));
        }
        for task in std::mem::take(&mut *self.world.woken.lock()) {
            if !self.ready.contains(&task) {
                self.ready.push(task);
            }
        }
        self.ready.retain(|task| self.tasks.contains_key(task));
    }

    fn choose(&mut self) -> Option<u64> {
        let can_run = {
            let state = self.world.state.lock();
            let runs = |task: &u64| self.tasks[task].node.is_none_or(|node| !state.paused.contains(&node));
            (0..self.ready.len()).filter(|at| runs(&self.ready[*at])).collect::<Vec<_>>()
        };
        let at = match can_run[..] {
            [] => return None,
            [only] => only,
            _ => can_run[self.world.random(can_run.len() as u64) as usize],
        };
        Some(self.ready.swap_remove(at))
    }
}
