//! Generates conversations. Sessions share some system prompts, return after a pause with their whole history, and end. The
//! same seed and shape give the same requests.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use kvkeep_core::{RequestInfo, RequestKind};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{Request, SessionId, Source, Workload};
use crate::blocks::PrefixId;

/// Maximum number of sessions, because their states are in memory.
pub const MAX_SESSIONS: u32 = 1 << 20;
/// Number of different system prompts.
const SYSTEM_PROMPTS: u32 = 4;
/// Tokens of the first system prompt, and additional tokens of each further one.
const SYSTEM_TOKENS: (u32, u32) = (1024, 512);
/// Mean number of new input tokens per turn.
const INPUT_TOKENS_MEAN: f64 = 1500.0;
/// Mean number of output tokens per turn.
const OUTPUT_TOKENS_MEAN: f64 = 400.0;
/// Mean pause between two turns, in milliseconds.
const PAUSE_MS_MEAN: f64 = 30_000.0;
/// Mean time between the starts of two sessions, in milliseconds.
const START_MS_MEAN: f64 = 2_000.0;
/// Maximum number of turns per session.
const MAX_TURNS: u32 = 64;
/// Marks the ids of partly filled last blocks, which are different for each request.
const TAIL: u64 = 1 << 63;

/// The size of a workload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Shape {
    /// Number of sessions, 1 to [`MAX_SESSIONS`].
    pub sessions: u32,
    /// Mean number of turns per session (geometric distribution, at most 64).
    pub turns_mean: f64,
    /// Tokens per id.
    pub tokens_per_part: u32,
    /// Seed of all random values.
    pub seed: u64,
}

struct Session {
    /// Tokens of the whole history.
    tokens: u32,
    system: u32,
    turns_left: u32,
}

/// Makes the workload. Requests are generated when they are needed.
pub fn workload(shape: Shape) -> Workload {
    let mut rng = StdRng::seed_from_u64(shape.seed);
    let sessions_wanted = shape.sessions.clamp(1, MAX_SESSIONS);
    let stop = 1.0 / shape.turns_mean.max(1.0);
    let mut sessions = Vec::with_capacity(sessions_wanted as usize);
    let mut due = BinaryHeap::with_capacity(sessions_wanted as usize);
    let (mut total, mut start_ms) = (0, 0.0);
    for number in 0..sessions_wanted {
        let mut turns = 1;
        while turns < MAX_TURNS && rng.random::<f64>() > stop {
            turns += 1;
        }
        total += u64::from(turns);
        let system = rng.random_range(0..SYSTEM_PROMPTS);
        sessions.push(Session { tokens: system_tokens(system), system, turns_left: turns });
        due.push(Reverse((start_ms as u64, number)));
        start_ms += exponential(&mut rng, START_MS_MEAN);
    }
    let mut number = 0;
    let requests = std::iter::from_fn(move || {
        let Reverse((at_ms, id)) = due.pop()?;
        let session = &mut sessions[id as usize];
        session.tokens += 1 + exponential(&mut rng, INPUT_TOKENS_MEAN) as u32;
        let output_tokens = 1 + exponential(&mut rng, OUTPUT_TOKENS_MEAN) as u32;
        let request = Request {
            number,
            at_ms,
            session: SessionId(u64::from(id)),
            info: RequestInfo {
                kind: RequestKind::Chat,
                input_tokens: session.tokens,
                output_tokens,
                ..RequestInfo::default()
            },
            blocks: blocks(session, id, number, shape.tokens_per_part),
        };
        number += 1;
        session.tokens += output_tokens;
        session.turns_left -= 1;
        if session.turns_left > 0 {
            due.push(Reverse((at_ms + exponential(&mut rng, PAUSE_MS_MEAN) as u64, id)));
        }
        Some(request)
    });
    let source = Source {
        format: "synthetic",
        name: format!("seed {} sessions {sessions_wanted} turns {}", shape.seed, shape.turns_mean),
        tokens_per_part: shape.tokens_per_part,
        recognized: format!("Generated conversations, blocks of {} tokens", shape.tokens_per_part),
        assumptions: Vec::new(),
    };
    Workload { source, requests: Box::new(requests), total }
}

fn system_tokens(system: u32) -> u32 {
    SYSTEM_TOKENS.0 + SYSTEM_TOKENS.1 * system
}

/// Returns the ids of a session's blocks: those of the system prompt, its own ones, and one for a partly filled last block.
fn blocks(session: &Session, id: u32, number: u64, tokens_per_part: u32) -> Vec<PrefixId> {
    let full = session.tokens / tokens_per_part;
    let shared = system_tokens(session.system) / tokens_per_part;
    let mut blocks: Vec<_> = (0..full)
        .map(|i| {
            let owner = if i < shared { u64::from(session.system) } else { u64::from(SYSTEM_PROMPTS + id) };
            PrefixId(owner << 32 | u64::from(i))
        })
        .collect();
    if !session.tokens.is_multiple_of(tokens_per_part) {
        blocks.push(PrefixId(TAIL | number));
    }
    blocks
}

/// Draws a number from the exponential distribution with this mean.
pub(super) fn exponential(rng: &mut StdRng, mean: f64) -> f64 {
    -mean * (1.0 - rng.random::<f64>()).ln()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    fn requests(seed: u64) -> Vec<Request> {
        let shape = Shape { sessions: 50, turns_mean: 4.0, tokens_per_part: 512, seed };
        let workload = workload(shape);
        let total = workload.total;
        let requests: Vec<_> = workload.requests.collect();
        assert_eq!(requests.len() as u64, total);
        requests
    }

    #[test]
    fn the_same_seed_gives_the_same_requests() {
        assert_eq!(requests(1), requests(1));
        assert_ne!(requests(1), requests(2));
    }

    /// Each turn begins with all full blocks of the turn before, and each id has one parent.
    #[test]
    fn a_turn_extends_the_turn_before_and_every_id_has_one_parent() {
        let mut last: HashMap<SessionId, Request> = HashMap::new();
        let mut parents: HashMap<PrefixId, Option<PrefixId>> = HashMap::new();
        let all = requests(3);
        assert!(all.is_sorted_by_key(|r| r.at_ms));
        for request in all {
            assert_eq!(request.blocks.len() as u32, request.info.input_tokens.div_ceil(512));
            for (i, block) in request.blocks.iter().enumerate() {
                let parent = i.checked_sub(1).map(|i| request.blocks[i]);
                assert_eq!(*parents.entry(*block).or_insert(parent), parent);
            }
            if let Some(before) = last.insert(request.session, request.clone()) {
                let full = (before.info.input_tokens / 512) as usize;
                assert_eq!(before.blocks[..full], request.blocks[..full]);
            }
        }
    }
}
