//! A trace with more sessions or longer prompts than the given one.

use kvkeep_core::RequestInfo;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::blocks::PrefixId;
use crate::trace::line::MAX_INPUT_TOKENS;
use crate::trace::prepared::Prepared;
use crate::trace::{Request, SessionId};

/// A block that at least this share of the sessions uses is a system prompt. Further sessions use the same one.
const COMMON: f64 = 0.01;
/// No block of fewer sessions is a system prompt.
const MIN_COMMON_SESSIONS: f64 = 3.0;

/// Returns a trace with `sessions` times as many sessions, and prompts that are `context` times as long.
///
/// A further session is a copy of a given one with other blocks. It starts at another time, and ends within the trace. Longer prompts
/// have the same blocks with more tokens each.
pub fn grow(trace: &Prepared, sessions: f64, context: f64) -> Prepared {
    let mut times: Vec<(u64, u64)> = Vec::new();
    for request in &trace.requests {
        // Sessions are numbered in the order of their first requests.
        match times.get_mut(request.session.0 as usize) {
            Some((_, last)) => *last = request.at_ms,
            None => times.push((request.at_ms, request.at_ms)),
        }
    }
    let users = sessions_per_block(trace);
    let is_common =
        |block: &PrefixId| f64::from(users[block.0 as usize]) >= (COMMON * times.len() as f64).max(MIN_COMMON_SESSIONS);
    let (mut rng, mut requests) = (StdRng::seed_from_u64(1), Vec::new());
    for copy in 0..sessions.ceil() as u64 {
        // All sessions of a copy move by the same time, so that those with common blocks stay close to each other.
        let shift = trace.span_ms() * copy / sessions.ceil() as u64;
        let start = |(first, last): &(u64, u64)| (first + shift) % (trace.span_ms() - (last - first) + 1);
        let starts = Vec::from_iter(
            times.iter().map(|time| (rng.random::<f64>() < sessions - copy as f64).then(|| start(time))),
        );
        for request in &trace.requests {
            let session = request.session.0 as usize;
            let Some(start) = starts[session] else { continue };
            let own = |block: &PrefixId| {
                if is_common(block) { *block } else { PrefixId(block.0 + copy * trace.unique as u64) }
            };
            let info = RequestInfo {
                session: if request.info.session == 0 { 0 } else { request.info.session.wrapping_add(copy) },
                ..request.info
            };
            requests.push(Request {
                number: 0,
                at_ms: start + request.at_ms - times[session].0,
                session: SessionId(request.session.0 + copy * times.len() as u64),
                info,
                blocks: request.blocks.iter().map(own).collect(),
            });
        }
    }
    requests.sort_by_key(|request| request.at_ms);
    requests.iter_mut().zip(0..).for_each(|(request, number)| request.number = number);
    let mut grown = Prepared::new(trace.tokens_per_part, requests);
    lengthen(&mut grown, context);
    grown
}

/// Makes all prompts `context` times as long.
pub fn lengthen(trace: &mut Prepared, context: f64) {
    let before = trace.tokens_per_part;
    trace.tokens_per_part = (f64::from(before) * context).round().max(1.0) as u32;
    trace.input_tokens = 0;
    for Request { info, .. } in &mut trace.requests {
        let tokens = u64::from(info.input_tokens) * u64::from(trace.tokens_per_part) / u64::from(before);
        info.input_tokens = tokens.clamp(1, u64::from(MAX_INPUT_TOKENS)) as u32;
        trace.input_tokens += u64::from(info.input_tokens);
    }
}

/// Returns for each block the number of sessions that use it.
fn sessions_per_block(trace: &Prepared) -> Vec<u32> {
    let mut by_session = Vec::from_iter(&trace.requests);
    by_session.sort_by_key(|request| request.session);
    let (mut counts, mut last) = (vec![0; trace.unique], vec![None; trace.unique]);
    for request in by_session {
        for block in request.blocks.iter().map(|block| block.0 as usize) {
            counts[block] += u32::from(last[block].replace(request.session) != Some(request.session));
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn further_sessions_share_only_the_system_prompt_and_the_trace_keeps_its_length() {
        let request = |n: u64| Request {
            number: n,
            at_ms: n * 1000,
            session: SessionId(n / 2),
            info: RequestInfo { input_tokens: 32, ..RequestInfo::default() },
            blocks: vec![PrefixId(0), PrefixId(1 + n / 2)],
        };
        let trace = Prepared::new(16, (0..20).map(request).collect());
        assert_eq!(grow(&trace, 1.0, 1.0).requests, trace.requests);
        let grown = grow(&trace, 2.0, 3.0);
        assert_eq!((grown.requests.len(), grown.unique, grown.tokens_per_part), (40, 1 + 2 * 10, 48));
        assert_eq!((grown.input_tokens, grown.span_ms()), (6 * trace.input_tokens, trace.span_ms()));
    }
}
