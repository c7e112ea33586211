//! Tests with interleavings from `shuttle`. The real code of [`kvkeep_core::cancel_flag`], [`kvkeep_core::slot_seqlock`] and
//! [`kvkeep_core::read_pins`] runs with the integers, locks and threads of its scheduler. The surroundings (memory, the
//! allocator of slots, the directory of leases) are models, as small as possible.
//!
//! For every check there is a broken variant that must fail, because a check that cannot fail proves nothing. Shuttle tests
//! only sequentially consistent interleavings. The comments in the code prove that the memory orderings are enough.
//!
//! A failure prints its schedule. To repeat it, for example in a debugger, call `shuttle::replay(scenario, "<that
//! schedule>")` instead of `explore`.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod cancel_flag;
mod explore;
mod read_pins;
#[path = "../../../../tests/server/src/seeds.rs"]
mod seeds;
mod slot_seqlock;
