//! Decides which engines share blocks (docs/concepts/identity.md).
//!
//! An engine digests its settings and its [`WeightsFile`]s, and a [`Claim`] finds the namespace that belongs to these digests. A [`Probe`]
//! then compares [`Sketch`]es of what the engine computes with those of the namespace's first engine.

mod claim;
mod file_digests;
mod probe;
mod sketch;

pub use claim::{Claim, ClaimedNamespace, FormerId, MAX_STEM_BYTES};
pub use file_digests::{FileStamp, WeightsFile};
pub use probe::{Probe, ProbeDistance};
pub use sketch::{Sketch, SketchEncoding};
