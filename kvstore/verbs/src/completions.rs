//! The thread that sleeps until a card reports something. It is no task, because reads must end even if their runtime has.

use std::collections::HashMap;
use std::io::{self, PipeReader, PipeWriter};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{ptr, thread};

use parking_lot::Mutex;

use crate::context::VerbsContext;
use crate::sys;

const TICK: Duration = Duration::from_secs(1);

/// The owner of a completion queue.
pub trait CompletionHandler: Send + Sync {
    /// The queue may have new entries.
    fn drain(&self);

    /// Called once in each [`TICK`].
    fn tick(&self);
}

/// By the address of their queue.
type CompletionHandlers = Mutex<HashMap<usize, Weak<dyn CompletionHandler>>>;

/// The thread ends when this is dropped.
pub struct CompletionThread {
    handlers: Arc<CompletionHandlers>,
    _stop: PipeWriter,
}

impl CompletionThread {
    pub fn start(context: Arc<VerbsContext>) -> io::Result<Self> {
        let (stopped, stop) = io::pipe()?;
        let handlers = Arc::<CompletionHandlers>::default();
        let shared = Arc::clone(&handlers);
        thread::Builder::new().name("kvkeep-rdma".to_owned()).spawn(move || run(&context, &shared, &stopped))?;
        Ok(Self { handlers, _stop: stop })
    }

    pub fn watch(&self, queue: *mut sys::ibv_cq, handler: Weak<dyn CompletionHandler>) {
        self.handlers.lock().insert(queue.addr(), handler);
    }
}

fn run(context: &VerbsContext, handlers: &CompletionHandlers, stopped: &PipeReader) {
    // SAFETY: both objects are valid as long as the context.
    let files = unsafe { [(*context.channel).fd, (*context.raw).async_fd, stopped.as_raw_fd()] };
    for file in files {
        // SAFETY: the file is open. It must not block, since destroying a queue withdraws the events that `poll` has seen.
        unsafe { libc::fcntl(file, libc::F_SETFL, libc::O_NONBLOCK) };
    }
    let mut files = files.map(|fd| libc::pollfd { fd, events: libc::POLLIN, revents: 0 });
    let mut last_tick = Instant::now();
    loop {
        // SAFETY: the array has this length.
        unsafe { libc::poll(files.as_mut_ptr(), files.len() as libc::nfds_t, TICK.as_millis() as i32) };
        let [completions, events, stop] = &mut files;
        if stop.revents != 0 {
            return;
        }
        if_ready(completions, || dispatch(context, handlers));
        if_ready(events, || take_event(context));
        if events.fd < 0 {
            context.note_reset();
        }
        if last_tick.elapsed() >= TICK {
            last_tick = Instant::now();
            context.check_presence();
            tick(handlers);
        }
    }
}

fn if_ready(file: &mut libc::pollfd, read: impl FnOnce() -> io::Result<()>) {
    let is_gone = |error: io::Error| error.raw_os_error() == Some(libc::EIO);
    // The files of a device that was removed stay ready forever.
    if file.revents != 0 && (read().is_err_and(is_gone) || file.revents & libc::POLLIN == 0) {
        file.fd = -1;
    }
}

fn dispatch(context: &VerbsContext, handlers: &CompletionHandlers) -> io::Result<()> {
    let mut queue = ptr::null_mut();
    let mut unused = ptr::null_mut();
    // SAFETY: the channel is open, and the destruction of a queue waits until its events are acknowledged.
    unsafe {
        if sys::ibv_get_cq_event(context.channel, &raw mut queue, &raw mut unused) != 0 {
            return Err(io::Error::last_os_error());
        }
        sys::ibv_ack_cq_events(queue, 1);
    }
    let handler = handlers.lock().get(&queue.addr()).and_then(Weak::upgrade);
    if let Some(handler) = handler {
        handler.drain();
    }
    Ok(())
}

/// Only a failure of the whole card matters. Reads notice other faults themselves, such as a lost link.
fn take_event(context: &VerbsContext) -> io::Result<()> {
    let mut event = sys::ibv_async_event::default();
    // SAFETY: the device is open, and the destruction of the event's object waits for the acknowledgement.
    unsafe {
        if sys::ibv_get_async_event(context.raw, &raw mut event) != 0 {
            return Err(io::Error::last_os_error());
        }
        sys::ibv_ack_async_event(&raw mut event);
    }
    if event.event_type == sys::IBV_EVENT_DEVICE_FATAL {
        context.note_reset();
    }
    Ok(())
}

fn tick(handlers: &CompletionHandlers) {
    handlers.lock().retain(|_, handler| handler.strong_count() > 0);
    let alive: Vec<_> = handlers.lock().values().filter_map(Weak::upgrade).collect();
    for handler in alive {
        handler.tick();
    }
}
