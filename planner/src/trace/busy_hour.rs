//! The requests of many users in their busiest hour, or any share of them.
//!
//! The same conversations begin in every hour, each time with other tokens. The counted hour therefore contains each of their turns
//! exactly once, however long they last, and the time before it only fills the caches.
//!
//! A sample takes its conversations from a balanced population, and rounds their prompts up or down to large blocks, such that on average
//! they reuse and store as many tokens as with the described blocks.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use kvkeep_core::{RequestInfo, RequestKind};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::description::Description;
use super::files::shown;
use super::line::{DESCRIPTION, MAX_BLOCK_TOKENS, MAX_REQUESTS};
use super::merge::MAX_GROWN_REFERENCES;
use super::population::{self, Population};
use super::prepared::Prepared;
use super::{Request, SessionId, Source};
use crate::blocks::PrefixId;

const HOUR_MS: f64 = 3_600_000.0;
/// The busy hour of few users is prolonged until this many conversations begin in it.
const MIN_CONVERSATIONS: f64 = 200.0;
/// The warm-up uses a shared prompt this many times on average, which leaves 5 % of them unused.
const WARM_UP_USES: f64 = 3.0;
/// Blocks are enlarged only while the average prompt has at least this many.
const MIN_PROMPT_BLOCKS: f64 = 16.0;
/// Shared prompts with more tokens than this in total may not fit into every host.
const LIBRARY_TOKENS: f64 = 100_000.0;

/// The traffic of a day.
#[derive(Clone, Copy, Debug)]
pub struct DailyTraffic {
    /// Users who are active on a day.
    pub users: f64,
    /// Conversations that each of them begins.
    pub conversations_per_user: f64,
    /// The load of the busiest hour, as a multiple of the average.
    pub peak: f64,
}

/// Generates the requests of the busiest hour of a day.
#[derive(Clone)]
pub struct BusyHour {
    /// The day to which it belongs.
    pub day: DailyTraffic,
    /// The description of its conversations, for the report.
    pub source: Source,
    /// Requests of the average conversation.
    pub mean_turns: f64,
    /// Tokens of the average conversation at its end, without a shared prompt.
    pub mean_own_tokens: f64,
    /// Its conversations.
    pub description: Description,
    mean_prompt_tokens: f64,
    /// `None`: conversations are drawn independently, and keep their exact lengths.
    population: Option<Population>,
}

impl BusyHour {
    /// Reads the description of the conversations, whose own rate is ignored.
    ///
    /// # Errors
    /// As [`Description::read`].
    pub fn new(day: DailyTraffic, workload: &Path, is_sampled: bool) -> anyhow::Result<Self> {
        let name = shown(workload);
        let description = Description::read(workload).with_context(|| format!("workload {name}"))?;
        let population = Population::of(&description);
        let mean_turns = population.mean(|turns| turns.len() as f64);
        let prompt_tokens = population.mean(|turns| turns.iter().map(|(_, tokens)| f64::from(*tokens)).sum());
        let shared: f64 = description.shared.iter().map(|shared| shared.share * shared.tokens.median()).sum();
        let mean_prompt_tokens = (shared + prompt_tokens / mean_turns).min(description.max_tokens().into());
        // Blocks that are much larger than a turn would distort its time to first token.
        let largest = (mean_prompt_tokens / MIN_PROMPT_BLOCKS).min(description.added_tokens.median());
        let factor = if is_sampled { (largest as u32).min(MAX_BLOCK_TOKENS) / description.block_tokens() } else { 1 };
        let tokens_per_part = description.block_tokens() * factor.max(1);
        let rounded = if factor > 1 { "rounded to " } else { "" };
        let recognized = format!("{}, {rounded}blocks of {tokens_per_part} tokens", DESCRIPTION.title);
        Ok(Self {
            day,
            source: Source { format: DESCRIPTION.name, name, tokens_per_part, recognized, assumptions: Vec::new() },
            mean_turns,
            mean_own_tokens: population.mean(|turns| turns[turns.len() - 1].1.into()),
            mean_prompt_tokens,
            description,
            population: is_sampled.then_some(population),
        })
    }

    /// Returns the number of conversations that begin in the busy hour.
    pub fn conversations_per_hour(&self) -> f64 {
        self.day.users * self.day.conversations_per_user / 24.0 * self.day.peak
    }

    /// Returns the median time between two requests of a conversation, in seconds.
    pub fn median_pause(&self) -> f64 {
        self.description.pause_seconds.median()
    }

    /// Whether the shared prompts are so large that hosts may load them from each other.
    pub fn has_library(&self) -> bool {
        let tokens = self.description.shared.iter().map(|shared| f64::from(shared.count) * shared.tokens.median());
        tokens.sum::<f64>() > LIBRARY_TOKENS
    }

    fn counted_hours(&self) -> f64 {
        (MIN_CONVERSATIONS / self.conversations_per_hour()).max(1.0)
    }

    /// Returns the length of the warm-up, in which nearly all pauses end and nearly all shared prompts appear, if a day is enough.
    pub fn warm_up_hours(&self) -> f64 {
        let pause = self.description.pause_seconds.p99() / 3600.0;
        let used = self.description.shared.iter().filter(|shared| shared.share > 0.0);
        let conversations =
            used.map(|shared| WARM_UP_USES * f64::from(shared.count) / shared.share).fold(0.0, f64::max);
        let needed = pause.max(conversations / self.conversations_per_hour());
        needed.min(self.description.hours).min(24.0).max(self.counted_hours() * 0.75)
    }

    /// Returns the approximate number of requests of all users, including the warm-up.
    pub fn requests(&self) -> f64 {
        self.conversations_per_hour() * (self.warm_up_hours() + self.counted_hours()) * self.mean_turns
    }

    /// Generates the requests of a share of the users, which can be above 1.
    ///
    /// # Errors
    /// They would be too many.
    pub fn trace(&self, share: f64) -> anyhow::Result<Prepared> {
        let expected = self.requests() * share;
        let blocks = self.mean_prompt_tokens / f64::from(self.source.tokens_per_part);
        let limit = (MAX_GROWN_REFERENCES as f64 / blocks).min(MAX_REQUESTS as f64);
        ensure!(
            expected <= limit,
            "the simulated hosts would receive {expected:.0} requests, and the limit is {limit:.0}: lower --users, or {}",
            if self.population.is_some() { "raise engines and nodes" } else { "leave out --full" }
        );
        let period_ms = (self.counted_hours() * HOUR_MS) as u64;
        let warm_up_ms = (self.warm_up_hours() * HOUR_MS) as u64;
        let count = (self.conversations_per_hour() * self.counted_hours() * share).round() as usize;
        let conversations = match &self.population {
            Some(population) => population.choose(count),
            None => population::independent(&self.description).take(count).collect(),
        };
        let mut rng = StdRng::seed_from_u64(1);
        let mut sessions =
            GeneratedSessions { block_tokens: self.source.tokens_per_part, ..GeneratedSessions::default() };
        for turns in conversations {
            let start_ms = warm_up_ms + rng.random_range(0..period_ms);
            for earlier_ms in (0..=start_ms + turns[turns.len() - 1].0).step_by(period_ms as usize) {
                let first = turns.partition_point(|(after_ms, _)| start_ms + after_ms < earlier_ms);
                let timed = turns[first..].iter().map(|(after_ms, tokens)| (start_ms + after_ms - earlier_ms, *tokens));
                let within = timed.take_while(|(at_ms, _)| *at_ms < warm_up_ms + period_ms);
                sessions.add(&self.description, turns[0].1, within, &mut rng);
            }
        }
        let mut requests = sessions.requests;
        requests.sort_by_cached_key(|request| request.at_ms);
        requests.iter_mut().zip(0..).for_each(|(request, number)| request.number = number);
        let mut trace = Prepared::new(self.source.tokens_per_part, requests);
        trace.warm_up = trace.requests.partition_point(|request| request.at_ms < warm_up_ms);
        Ok(trace)
    }
}

/// Gives conversations their shared prompts and their blocks, whose ids are counted up.
#[derive(Default)]
struct GeneratedSessions {
    /// Tokens of a simulated block, a multiple of the described ones.
    block_tokens: u32,
    requests: Vec<Request>,
    /// The first id of each shared prompt.
    shared: HashMap<u64, u64>,
    next_id: u64,
}

impl GeneratedSessions {
    /// Adds some turns of a conversation that has begun with `first_tokens`. Each has its time and its own tokens.
    fn add(&mut self, of: &Description, first_tokens: u32, turns: impl Iterator<Item = (u64, u32)>, rng: &mut StdRng) {
        let session = SessionId(self.requests.len() as u64);
        let shared = of.shared_start(rng);
        let factor = self.block_tokens / of.block_tokens();
        let offset = rng.random_range(0..factor);
        let full_blocks = |tokens: u32| (tokens.min(of.max_tokens()) / of.block_tokens() + offset) / factor;
        let mut new_ids = |count: u32| {
            self.next_id += u64::from(count);
            self.next_id - u64::from(count)..self.next_id
        };
        let mut full = Vec::new();
        if shared.tokens > 0 {
            let most = shared.tokens.min(of.max_tokens()).div_ceil(self.block_tokens);
            let first = *self.shared.entry(shared.id).or_insert_with(|| new_ids(most).start);
            full.extend((first..first + u64::from(full_blocks(shared.tokens))).map(PrefixId));
        }
        let most_own = of.max_tokens().saturating_sub(shared.tokens).max(first_tokens);
        for (at_ms, own_tokens) in turns.take_while(|(_, tokens)| *tokens <= most_own) {
            let tokens = shared.tokens.saturating_add(own_tokens).min(of.max_tokens());
            full.extend(new_ids(full_blocks(tokens) - full.len() as u32).map(PrefixId));
            // A partly filled block is never reused. One that is several times as large is that much rarer.
            let rest = if rng.random_ratio(1, factor) { tokens % of.block_tokens() * factor } else { 0 };
            let tail = (rest > 0).then(|| PrefixId(new_ids(1).start));
            let input_tokens = (full_blocks(tokens) * self.block_tokens + rest).max(1);
            let blocks = [&full, tail.as_slice()].concat();
            let info = RequestInfo { kind: RequestKind::Chat, input_tokens, ..RequestInfo::default() };
            self.requests.push(Request { number: 0, at_ms, session, info, blocks });
        }
    }
}
