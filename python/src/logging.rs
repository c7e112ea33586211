//! Passes the warnings of the SDK and the GPU code to the logger `kvkeep` of Python.
//!
//! The threads that warn must not take the GIL, so a warning waits here until the next call from Python returns. No thread ever waits
//! for a lock of this module: a slot that was locked during a fork is only skipped in the child.

use std::fmt::{Debug, Write as _};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use pyo3::prelude::*;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// Maximum number of warnings that wait. Further ones are counted.
const MAX_WAITING: usize = 64;
/// Maximum length of a warning, in bytes.
const MAX_TEXT_BYTES: usize = 2048;

static WAITING: [Mutex<Option<Warning>>; MAX_WAITING] = [const { Mutex::new(None) }; MAX_WAITING];
static HAS_NEWS: AtomicBool = AtomicBool::new(false);
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
static DROPPED: AtomicU64 = AtomicU64::new(0);

struct Warning {
    /// Restores the order of the warnings.
    number: u64,
    /// The method of the logger.
    method: &'static str,
    text: String,
}

/// Starts to collect warnings.
pub(crate) fn install() {
    // This fails only if the module is initialized again, and the first subscriber then continues.
    let _ = tracing::subscriber::set_global_default(WarningCollector);
}

/// Logs the warnings that wait. The caller must hold no lock, because handlers can run any code.
pub(crate) fn forward_warnings(py: Python<'_>) {
    if !HAS_NEWS.load(Ordering::Relaxed) || !HAS_NEWS.swap(false, Ordering::AcqRel) {
        return;
    }
    let (warnings, dropped) = take_all();
    let log = || -> PyResult<()> {
        let logger = py.import("logging")?.call_method1("getLogger", ("kvkeep",))?;
        for Warning { method, text, .. } in warnings {
            logger.call_method1(method, ("%s", text))?;
        }
        if dropped > 0 {
            logger.call_method1("warning", ("%d further warnings were dropped", dropped))?;
        }
        Ok(())
    };
    // A broken handler must not fail the call, whose result would be lost.
    if let Err(error) = log() {
        error.write_unraisable(py, None);
    }
}

/// Discards the warnings of the parent in a forked child, because the parent logs them.
pub(crate) fn forget_warnings() {
    take_all();
}

fn take_all() -> (Vec<Warning>, u64) {
    let mut warnings: Vec<_> = WAITING.iter().filter_map(|slot| slot.try_lock().ok()?.take()).collect();
    warnings.sort_by_key(|warning| warning.number);
    (warnings, DROPPED.swap(0, Ordering::Relaxed))
}

struct WarningCollector;

impl Subscriber for WarningCollector {
    /// Events of libraries are left out, because they can contain the headers of a call, and so its token.
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN && metadata.target().starts_with("kvkeep")
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = WarningText::default();
        event.record(&mut fields);
        let mut text = fields.message + &fields.values;
        text.truncate(text.floor_char_boundary(MAX_TEXT_BYTES));
        let method = if *event.metadata().level() == Level::ERROR { "error" } else { "warning" };
        match WAITING.iter().find_map(|slot| slot.try_lock().ok().filter(|slot| slot.is_none())) {
            Some(mut slot) => {
                *slot = Some(Warning { number: NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), method, text })
            }
            None => drop(DROPPED.fetch_add(1, Ordering::Relaxed)),
        }
        HAS_NEWS.store(true, Ordering::Release);
    }

    // Spans are never enabled.
    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}

#[derive(Default)]
struct WarningText {
    message: String,
    values: String,
}

impl Visit for WarningText {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string does not fail.
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.values, "; {name}: {value:?}"),
        };
    }
}
