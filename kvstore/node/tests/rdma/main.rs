//! Real nodes that read from each other through faulty cards.

#![expect(clippy::unwrap_used, reason = "in a test an unwrap is an assertion")]

mod hosts;
mod queue_pairs;
mod resets;
mod sequences;
mod token_ids;
mod transfers;
