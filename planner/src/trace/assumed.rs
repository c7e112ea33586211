//! Supplies what a trace lacks: the times of its requests, or their prefixes. Each function returns what it assumed, in sentences.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use humantime::format_duration;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::line::{Owner, id_of};
use super::options::TraceOptions;
use super::synthetic::exponential;
use super::tree::{PrefixTree, TreeRequest};
use crate::report::share;

/// The rate of the built-in workload `chat`.
const CONVERSATIONS_PER_HOUR: f64 = 2000.0;
/// Number of earlier requests among which the previous turn of a conversation is chosen.
const CANDIDATES: usize = 32;

/// Gives times to requests that are in the order of their files. Afterwards they are in the order of time.
pub fn times(requests: &mut [TreeRequest], options: &TraceOptions) -> String {
    let rate = options.conversations_per_hour.unwrap_or(CONVERSATIONS_PER_HOUR);
    let mut rng = StdRng::seed_from_u64(1);
    let mut latest = HashMap::new();
    let mut started = 0.0;
    for request in requests.iter_mut() {
        let before = latest.get(&request.owner).filter(|_| request.owner != Owner::Unsaid);
        request.time = match before {
            Some(time) => time + exponential(&mut rng, options.turn_pause.as_millis() as f64).ceil(),
            None => {
                started += 1.0;
                ((started - 1.0) * 3_600_000.0 / rate).floor()
            }
        };
        latest.insert(request.owner, request.time);
    }
    requests.sort_by(|a, b| a.time.total_cmp(&b.time));
    format!(
        "The times are assumed: {rate} conversations start in an hour (--conversations-per-hour), and their turns are {} apart on \
         average (--turn-pause).",
        format_duration(options.turn_pause)
    )
}

/// Gives blocks and sessions to the requests that have only a length. The requests must be in the order of time.
///
/// A request with a session repeats that session's previous prompt, unless it is shorter. One without a session does the same with a
/// prompt from about one pause earlier, whenever the repeated tokens so far are below `--reuse`.
pub fn prefixes(
    tree: &mut PrefixTree,
    requests: &mut [TreeRequest],
    options: &TraceOptions,
) -> anyhow::Result<Vec<String>> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut latest = HashMap::new();
    let of_dropped = drop_single_sessions(requests);
    // The requests without a session, each with whether a later one continues it.
    let mut unnamed: Vec<(usize, bool)> = Vec::new();
    // Of these requests: all tokens, the repeated ones, and the number and the milliseconds of their pauses.
    let mut tokens = 0;
    let mut repeated = 0;
    let mut pauses = (0, 0);
    for index in 0..requests.len() {
        let mut own = requests[index];
        if !own.lacks_blocks {
            continue;
        }
        let fits = |before: &TreeRequest| {
            before.tokens_per_part == own.tokens_per_part && before.info.input_tokens <= own.info.input_tokens
        };
        let before = if own.owner == Owner::Unsaid {
            tokens += u64::from(own.info.input_tokens);
            let pause = exponential(&mut rng, options.turn_pause.as_millis() as f64);
            let middle = unnamed.partition_point(|(index, _)| requests[*index].time <= own.time - pause);
            let near = middle.saturating_sub(CANDIDATES / 2)..unnamed.len().min(middle + CANDIDATES / 2);
            let chosen = unnamed[near]
                .iter_mut()
                .filter(|(index, is_continued)| {
                    let before = &requests[*index];
                    !is_continued && fits(before) && (own.time - before.time - pause).abs() <= pause / 2.0
                })
                .max_by_key(|(index, _)| requests[*index].info.input_tokens)
                .filter(|_| (repeated as f64) < options.reuse * tokens as f64);
            let before = chosen.map(|(index, is_continued)| {
                *is_continued = true;
                requests[*index]
            });
            if let Some(before) = before {
                repeated += u64::from(before.info.input_tokens / own.tokens_per_part * own.tokens_per_part);
                pauses = (pauses.0 + 1, pauses.1 + (own.time - before.time) as u64);
            }
            unnamed.push((index, false));
            own.owner = before.map_or_else(|| Owner::Session(id_of(&index.to_le_bytes()).0), |before| before.owner);
            before
        } else {
            latest.insert(own.owner, index).map(|before| requests[before]).filter(fits)
        };
        if let Some(before) = before {
            let full = before.info.input_tokens / own.tokens_per_part;
            own.last = tree.upwards(before.last).find(|block| tree.depth(*block) == full).unwrap_or(own.last);
        }
        for depth in tree.depth(own.last)..own.info.input_tokens.div_ceil(own.tokens_per_part) {
            let name = [index as u64, own.time as u64, u64::from(own.info.input_tokens), u64::from(depth)];
            own.last = tree.push(own.last, id_of(name.map(u64::to_le_bytes).as_flattened()))?;
        }
        requests[index] = own;
    }
    let start = "The trace has only lengths, so hit rates are assumed, not measured:";
    let of_named = format!(
        "{start} a prompt repeats the previous one of its session unless it is shorter, and sessions share nothing."
    );
    let of_unnamed = format!(
        "{} {:.0} % of the prompt tokens repeat an earlier prompt (--reuse {:.0}%), on average {} later (--turn-pause {}).",
        if latest.is_empty() { start } else { "In the requests without a session," },
        share(repeated, tokens) * 100.0,
        options.reuse * 100.0,
        format_duration(Duration::from_secs(pauses.1 / pauses.0.max(1) / 1000)),
        format_duration(options.turn_pause)
    );
    let sentences = [(!latest.is_empty()).then_some(of_named), (tokens > 0).then_some(of_unnamed), of_dropped];
    Ok(sentences.into_iter().flatten().collect())
}

/// Ignores the sessions of requests with only a length if none has a second request. Gateways such as LiteLLM invent one for each
/// request that names none, which would mean that no token repeats.
fn drop_single_sessions(requests: &mut [TreeRequest]) -> Option<String> {
    let is_named = |request: &TreeRequest| request.lacks_blocks && request.owner != Owner::Unsaid;
    let mut seen = HashSet::new();
    let are_single = requests.iter().filter(|request| is_named(request)).all(|request| seen.insert(request.owner));
    if !are_single || seen.is_empty() {
        return None;
    }
    requests.iter_mut().filter(|request| is_named(request)).for_each(|request| request.owner = Owner::Unsaid);
    Some("No session has a second request, so the sessions of the trace are ignored.".to_owned())
}
