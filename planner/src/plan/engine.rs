//! An engine that schedules its steps as vLLM does.
//!
//! A step computes one token of each running answer, and as many prompt tokens as its budget allows. It is scheduled when the step
//! before it begins, so whatever arrives or finishes loading later waits for both. A request begins to load once the KV cache has room
//! for it. Before that, [`super::disk_rule`] decides about its tokens on NVMe.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use super::disk_rule::{EngineState, PREFETCH_SHARE};
use super::hits::{RequestHits, TokenSource};
use super::settings::{Setting, Setup};
use crate::trace::prepared::Prepared;

/// vLLM's `--max-num-seqs` on an H100.
const MAX_RUNNING: usize = 1024;
/// Most steps that count as equally long, although the contexts grow.
const MAX_EQUAL_STEPS: u32 = 1024;
/// Longer answers are cut, so that a wrong number in a trace cannot stall a plan.
const MAX_OUTPUT_TOKENS: u32 = 1 << 20;

/// Returns the time in which an engine computes a prompt whose first tokens are cached, in seconds. The time of a token grows with the
/// tokens before it, and the last token is always computed.
pub fn prefill_seconds(setup: &Setup, input_tokens: u32, cached_tokens: u32) -> f64 {
    let from_start = |tokens: u32| f64::from(tokens) * (1.0 + f64::from(tokens) / (2.0 * setup[Setting::DoublesAt]));
    (from_start(input_tokens) - from_start(cached_tokens.min(input_tokens - 1))) / setup[Setting::EnginePrefill]
}

/// Returns the number of the first request after the warm-up.
pub fn first_counted(trace: &Prepared, setup: &Setup) -> usize {
    trace.warm_up + ((trace.requests.len() - trace.warm_up) as f64 * setup[Setting::Warmup]) as usize
}

/// What the engines did after the warm-up, in seconds.
#[derive(Default)]
pub struct EngineTimes {
    /// The time to first token of each request, in any order.
    pub ttft: Vec<f64>,
    /// When the last answer of an engine ended, on average. An engine that has run out of requests before the others would have got more.
    pub end: f64,
    /// Time of all engines in which a request waited for room in the KV cache.
    pub full: f64,
}

/// The nodes, as the engines see them. A request is known by its number.
pub trait Store {
    /// Decides about the tokens of a request that are only on NVMe, and may begin to read them. Returns the sources of its tokens after
    /// that, and when it may be admitted.
    fn prepare(&mut self, number: usize, now: f64, engine: EngineState) -> (RequestHits, f64);

    /// Returns when a request is loaded. `steps_end`: when the steps end that its engine has submitted.
    fn load(&mut self, number: usize, now: f64, steps_end: f64) -> f64;
}

/// Serves the requests after the warm-up.
pub fn serve(trace: &Prepared, hits: &[RequestHits], setup: &Setup, store: &mut impl Store) -> EngineTimes {
    let mut engines = vec![Engine::default(); setup[Setting::Engines] as usize];
    let mut times = EngineTimes::default();
    for (number, hits) in hits.iter().enumerate().skip(first_counted(trace, setup)) {
        let request = &trace.requests[number];
        let prompt = request.info.input_tokens;
        engines[hits.engine].coming.push_back(Job {
            number,
            arrival: request.at_ms as f64 / 1000.0,
            due: 0.0,
            loads: hits.loads(),
            on_nvme: hits.tokens[TokenSource::Nvme as usize],
            is_prepared: hits.tokens[TokenSource::Nvme as usize] == 0,
            prompt,
            computed: hits.tokens.iter().sum::<u32>().min(prompt - 1),
            total: prompt + request.info.output_tokens.clamp(1, MAX_OUTPUT_TOKENS) - 1,
        });
    }
    // Engines share the queues of their nodes, so they take turns in the order of time, which is that of a float's bits.
    let mut turns = BinaryHeap::from_iter((0..engines.len()).map(|number| Reverse((0, number))));
    while let Some(Reverse((now, number))) = turns.pop() {
        let engine = &mut engines[number];
        let now = f64::from_bits(now);
        engine.receive(now, trace, setup[Setting::EngineClients] as usize);
        let is_full = engine.admit(now, trace, setup, store);
        let next = engine.step(now, setup, &mut times);
        if next.is_finite() {
            times.full += if is_full { next - now } else { 0.0 };
            turns.push(Reverse((next.to_bits(), number)));
        }
    }
    let ends: Vec<f64> = engines.iter().map(|engine| engine.busy_until).filter(|end| *end > 0.0).collect();
    times.end = ends.iter().sum::<f64>() / ends.len().max(1) as f64;
    times
}

#[derive(Clone, Copy)]
struct Job {
    number: usize,
    arrival: f64,
    /// When its prefetch or its load ends or, once all its tokens are scheduled, its last step.
    due: f64,
    loads: bool,
    /// Its tokens that are only on NVMe when it arrives.
    on_nvme: u32,
    /// Nothing is left to decide about its tokens on NVMe.
    is_prepared: bool,
    prompt: u32,
    /// Tokens that are cached or scheduled.
    computed: u32,
    /// Tokens of the prompt and the answer, without the last one.
    total: u32,
}

impl Job {
    /// Returns the tokens that it can compute in a step that is scheduled now.
    fn wanted(&self, now: f64) -> u32 {
        if self.due > now { 0 } else { self.prompt.saturating_sub(self.computed).max(1) }
    }
}

#[derive(Clone, Default)]
struct Engine {
    coming: VecDeque<Job>,
    waiting: VecDeque<Job>,
    /// They wait for their prefetch or, if they are not prepared, for their turn, and return to the front of `waiting` in this order.
    prefetching: VecDeque<Job>,
    running: Vec<Job>,
    /// Different tokens of the running requests.
    held_tokens: i64,
    /// When the last scheduled step ends.
    busy_until: f64,
}

impl Engine {
    /// Returns the tokens of a request that no running one has.
    fn own_tokens(&self, job: &Job, trace: &Prepared) -> i64 {
        let request = &trace.requests[job.number];
        // Whoever has a block also has those before it.
        let mut common = 0;
        for other in self.running.iter().map(|other| &trace.requests[other.number].blocks) {
            while common < other.len() && request.blocks.get(common) == Some(&other[common]) {
                common += 1;
            }
        }
        let full_blocks = (job.prompt / trace.tokens_per_part) as usize;
        i64::from(job.total) - trace.tokens(request, common.min(full_blocks)) as i64
    }

    /// Returns the requests that have arrived and not finished.
    fn jobs(&self) -> impl Iterator<Item = &Job> {
        self.running.iter().chain(&self.prefetching).chain(&self.waiting)
    }

    /// `room`: the tokens that fit into the KV cache.
    fn state(&self, setup: &Setup, room: f64) -> EngineState {
        let begun = self.running.iter().filter(|job| job.computed < job.prompt);
        let is_alone = self.jobs().nth(1).is_none();
        let mut wanted_tokens = 0.0;
        let is_scarce = self.jobs().any(|job| {
            wanted_tokens += f64::from(job.prompt);
            wanted_tokens > room
        });
        EngineState {
            prefills: begun.map(|job| prefill_seconds(setup, job.prompt, job.computed)).sum(),
            is_alone,
            // A single request always gets room.
            is_scarce: room > 0.0 && is_scarce && !is_alone,
        }
    }

    /// Returns when the next prefetch ends, if no further one may begin before that.
    fn next_turn_to_prefetch(&self, room: f64) -> Option<f64> {
        let running = || self.prefetching.iter().filter(|job| job.is_prepared);
        let tokens: f64 = running().map(|job| f64::from(job.on_nvme)).sum();
        (room > 0.0 && tokens > PREFETCH_SHARE * room)
            .then(|| running().map(|job| job.due).fold(f64::INFINITY, f64::min))
    }

    /// Removes the finished requests, and queues those that have arrived.
    fn receive(&mut self, now: f64, trace: &Prepared, clients: usize) {
        while let Some(at) = self.running.iter().position(|job| job.computed == job.total && job.due <= now) {
            let job = self.running.remove(at);
            self.held_tokens -= self.own_tokens(&job, trace);
        }
        while let Some(job) = self.coming.pop_front_if(|job| clients == 0 && job.arrival <= now) {
            self.waiting.push_back(job);
        }
        while let Some(at) = self.prefetching.iter().rposition(|job| job.due <= now) {
            self.waiting.extend(self.prefetching.remove(at));
            self.waiting.rotate_right(1);
        }
        while self.jobs().count() < clients {
            let session = |job: &Job| trace.requests[job.number].session;
            let is_free = |job: &Job| self.jobs().all(|open| session(open) != session(job));
            let next = self.coming.iter().take(MAX_RUNNING).position(is_free);
            let Some(job) = next.and_then(|at| self.coming.remove(at)) else { break };
            self.waiting.push_back(Job { arrival: now, ..job });
        }
    }

    /// Starts waiting requests while the next step has room for them. Returns whether the KV cache has none.
    fn admit(&mut self, now: f64, trace: &Prepared, setup: &Setup, store: &mut impl Store) -> bool {
        let room = (setup[Setting::EngineCache] - setup[Setting::GpuTier]) / setup[Setting::TokenBytes];
        let mut next_turn = None;
        while self.running.iter().map(|job| f64::from(job.wanted(now))).sum::<f64>() < setup[Setting::EngineBatch]
            && let Some(&job) = self.waiting.front()
        {
            if !job.is_prepared {
                next_turn = next_turn.or_else(|| self.next_turn_to_prefetch(room));
                // Every step visits these requests, so an overloaded engine must not collect them without end.
                if let Some(due) = next_turn
                    && self.prefetching.len() < MAX_RUNNING
                {
                    self.waiting.pop_front();
                    self.prefetching.push_back(Job { due, ..job });
                    continue;
                }
                let (hits, due) = store.prepare(job.number, now, self.state(setup, room));
                let computed = hits.tokens.iter().sum::<u32>().min(job.prompt - 1);
                self.waiting[0] = Job { due, computed, loads: hits.loads(), is_prepared: true, ..job };
                if due > now {
                    self.prefetching.extend(self.waiting.pop_front());
                }
                continue;
            }
            let held = self.held_tokens + self.own_tokens(&job, trace);
            // A cache of 0 only says that the engine has no hits of its own.
            if room > 0.0 && held as f64 > room && !self.running.is_empty() || self.running.len() == MAX_RUNNING {
                return true;
            }
            self.held_tokens = held;
            self.waiting.pop_front();
            let has_step = self.running.iter().any(|job| job.wanted(now) > 0);
            let steps_end = self.busy_until.max(now) + if has_step { setup[Setting::EngineStep] } else { 0.0 };
            let loaded = store.load(job.number, now, steps_end);
            // A lookup alone is answered while the step is scheduled, but a hit can be on blocks that are still being loaded.
            let last = (job.computed / trace.tokens_per_part).checked_sub(1);
            let id = |job: &Job| trace.requests[job.number].blocks.get(last? as usize);
            let loading = self
                .running
                .iter()
                .filter(|other| other.computed < other.prompt && id(other).is_some() && id(other) == id(&job));
            let due = loading.map(|other| other.due).fold(if job.loads { loaded } else { now }, f64::max);
            self.running.push(Job { due, ..job });
        }
        false
    }

    /// Schedules a step, or several equal ones that only decode. Returns when the engine schedules again, which can be never.
    fn step(&mut self, now: f64, setup: &Setup, times: &mut EngineTimes) -> f64 {
        use Setting::*;
        let arrival = self.coming.front().filter(|_| setup[EngineClients] == 0.0).map(|job| job.arrival);
        let dues = self.running.iter().chain(&self.prefetching).map(|job| job.due);
        let changes = dues.filter(|due| *due > now).chain(arrival);
        let next_change = changes.fold(f64::INFINITY, f64::min);
        let mut budget = setup[EngineBatch] as u32;
        let mut seconds = setup[EngineStep];
        let mut steps = MAX_EQUAL_STEPS;
        let per_token = 1.0 / setup[EnginePrefill];
        let per_context = setup[TokenBytes] / setup[EngineGpus] / setup[GpuBandwidth];
        let mut batch = Vec::new();
        for job in &mut self.running {
            let tokens @ 1.. = job.wanted(now).min(budget) else { continue };
            // Attention is limited by the operations for a prompt, and by reading the context for an answer.
            if job.computed < job.prompt {
                seconds += prefill_seconds(setup, job.computed + tokens, job.computed);
                steps = 1;
            } else {
                seconds += per_token + per_context * f64::from(job.computed);
                steps = steps.min(job.total - job.computed);
            }
            budget -= tokens;
            batch.push((job, tokens));
        }
        if batch.is_empty() {
            return next_change.max(self.busy_until);
        }
        let start = self.busy_until.max(now);
        let steps = (((next_change - start) / seconds) as u32).clamp(1, steps);
        self.busy_until = start + f64::from(steps) * seconds;
        for (job, tokens) in batch {
            job.computed += tokens * steps;
            times.ttft.extend((job.computed == job.prompt).then_some(self.busy_until - job.arrival));
            if job.computed == job.total {
                job.due = self.busy_until;
            }
        }
        start + f64::from(steps - 1) * seconds
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefetch_waits_for_its_turn_while_the_running_ones_exceed_half_of_the_cache() {
        let job = |due, is_prepared| Job {
            number: 0,
            arrival: 0.0,
            due,
            loads: true,
            on_nvme: 300,
            is_prepared,
            prompt: 400,
            computed: 300,
            total: 410,
        };
        let engine =
            Engine { prefetching: [job(3.0, true), job(2.0, true), job(1.0, false)].into(), ..Engine::default() };
        assert_eq!([1199.0, 1200.0, 0.0].map(|room| engine.next_turn_to_prefetch(room)), [Some(2.0), None, None]);
    }
}
