//! The native module of the Python package `kvkeep`. It exposes the API for engines ([`kvkeep_client::engine`]) to
//! Python. `kvkeep/_native.pyi` has its documentation.
//!
//! Read the modules in this order:
//!
//! 1. `error`: the exception, `logging`: warnings, `locks`
//! 2. `held`: buffers of Python objects during a call
//! 3. `args`, `text`, `layout`: conversion of arguments
//! 4. `region`, `buffer`, `gpu`: memory of blocks
//! 5. `client`, `namespace` (calls that wait), `submit` (calls that do not wait), `sessions`, `items` (arguments of
//!    gets and puts)
//! 6. `results`, `mapped`, `events`, `session_info`, `describe`
//! 7. `routers`: KV events for the connectors of vLLM, `identity`: namespaces, probes and digests for all connectors
//!
//! Rules:
//!
//! - Every method releases the GIL before it waits.
//! - Only threads with the GIL take locks of this crate. So no other thread has one when Python forks. Those of
//!   `routers` are the exception: a forked child has none of the threads that use them.
//! - The thread of the SDK never uses Python objects.
//!
//! Because of the last rule, a bytearray or ndarray cannot be resized from the start of a call until the next call after its
//! end. One module serves Python 3.11 and later, the first version whose stable ABI includes the buffer protocol.
//!
//! Memory that cannot be shared is a region too, so that one set of calls serves all memory. An engine's own mapping
//! (`also_at`) is checked in `/proc/self/maps`, which needs a file system with the same inodes there, such as tmpfs or memfd.
//! `Geometry` and `MemorySlice` check only when they are created, so vLLM and SGLang pay for it once, and LMCache in each call,
//! for chunks of 10 MiB or more.

#![expect(clippy::too_many_arguments, reason = "keywords of Python")]

mod args;
mod buffer;
mod client;
mod describe;
mod error;
mod events;
mod gpu;
mod gpu_order;
mod held;
mod identity;
mod items;
mod layout;
mod locks;
mod logging;
mod mapped;
mod namespace;
mod region;
mod results;
mod routers;
mod session_info;
mod sessions;
mod submit;
mod text;
mod values;

use pyo3::prelude::*;

#[pymodule(gil_used = true)]
mod _native {
    use kvkeep_core::{MissReason, PartStatus, Tier};
    use pyo3::prelude::*;
    use pyo3::types::PyTuple;

    use crate::results;
    #[pymodule_export]
    use crate::{
        args::{Call, Query, RequestInfo},
        buffer::{Geometry, MemorySlice},
        client::Client,
        error::Error,
        events::{Event, EventBatch, Events},
        gpu::{_pinning_needs, Gpu},
        gpu_order::GpuOrder,
        identity::{
            _choose_namespace, _compare_probe, _late_lengths, _merge_sketches, _sha256, _sketch, _sketch_distance,
        },
        layout::{Group, KvLayout},
        mapped::{_after_fork, MappedBytes, MappedPart, MappedPrefix},
        namespace::{_close_all, Namespace},
        region::Region,
        results::{CachedPrefix, Completion, GetResult, Lease, PutResult},
        routers::RouterFeed,
        session_info::{Restored, Saved, SessionInfo, Tokens},
        sessions::Sessions,
        text::{_duration, _printable},
        values::ValueLayout,
    };

    /// Returns the names of codes. The name of code n is at index n. Index 0 is `None`.
    fn words<'py, T>(py: Python<'py>, all: &[T], word: impl Fn(&T) -> &str) -> PyResult<Bound<'py, PyTuple>> {
        PyTuple::new(py, std::iter::once(None).chain(all.iter().map(|w| Some(word(w)))).collect::<Vec<_>>())
    }

    #[pymodule_init]
    fn init(m: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::logging::install();
        m.add("__version__", env!("CARGO_PKG_VERSION"))?;
        m.add("HIT", PartStatus::Hit.code())?;
        m.add("PENDING", PartStatus::Pending.code())?;
        m.add("LOADING", PartStatus::Loading.code())?;
        m.add("MISS", PartStatus::Miss.code())?;
        m.add("THROTTLED", PartStatus::Throttled.code())?;
        m.add("STORED", results::STORED)?;
        m.add("ALREADY_PRESENT", results::ALREADY_PRESENT)?;
        m.add("IN_PROGRESS", results::IN_PROGRESS)?;
        m.add("REFUSED", results::REFUSED)?;
        // The codes of both types start at 1 and have no gaps.
        m.add("REASONS", words(m.py(), MissReason::ALL, |r| r.word())?)?;
        m.add("TIERS", words(m.py(), Tier::ALL, |t| t.word())?)
    }
}
