//! Measures gets: the tokens that clients load instead of computing them, and the time that this saves.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{GroupId, Handle, Key, KvLayout, MissReason, RankId, Rule, Tier};
use kvkeep_proto::v1;
use kvkeep_store::clock::Clock;
use kvkeep_store::get::PartRead;
use kvkeep_wire::convert;

use super::ApiCall;
use super::call_meter::{CallMeter, FoundKeys};
use crate::telemetry::Telemetry;
use crate::telemetry::by_tier::ByTier;
use crate::telemetry::request_log::LoggedCall;
use crate::telemetry::top_labels::Loaded;

/// The time for which a get waits for its socket counts for the rates only up to that of a transfer at this speed. A busy or distant
/// client must not make all engines compute.
const MIN_SOCKET_BYTES_PER_S: f64 = 1e9;

/// Measures one get, from its start until this value is dropped. Then it adds the result to the counters, the durations and
/// the log of the node.
pub struct LoadMeter {
    telemetry: Arc<Telemetry>,
    call: ApiCall,
    handle: Handle,
    namespace: Arc<NamespaceRecord>,
    reads: Arc<[PartRead]>,
    hits: u32,
    /// Key and reason of the first miss.
    miss: Option<(Key, MissReason)>,
    /// The tokens from each tier.
    tokens: ByTier,
    bytes: u64,
    /// The bytes of the requested ranges, whereas `bytes` counts whole parts.
    range_bytes: u64,
    /// The bytes of whole parts, by tier.
    tier_bytes: ByTier,
    /// The last reply of the last part was counted.
    is_complete: bool,
    began: Instant,
    client_wait: Duration,
    later_copy: Duration,
    /// The slowest tier that was needed.
    slowest: Tier,
}

/// Adds the time until it is dropped to a sum.
pub struct ClientWait<'a> {
    sum: &'a mut Duration,
    began: Instant,
}

impl Drop for ClientWait<'_> {
    fn drop(&mut self) {
        *self.sum += self.began.elapsed();
    }
}

impl LoadMeter {
    /// Begins to measure a get of these parts.
    pub fn start(
        telemetry: &Arc<Telemetry>,
        call: &ApiCall,
        handle: Handle,
        namespace: &Arc<NamespaceRecord>,
        reads: &Arc<[PartRead]>,
    ) -> Self {
        Self {
            telemetry: Arc::clone(telemetry),
            call: call.clone(),
            handle,
            namespace: Arc::clone(namespace),
            reads: Arc::clone(reads),
            hits: 0,
            miss: None,
            tokens: ByTier::default(),
            bytes: 0,
            range_bytes: 0,
            tier_bytes: ByTier::default(),
            is_complete: false,
            began: Instant::now(),
            client_wait: Duration::ZERO,
            later_copy: Duration::ZERO,
            slowest: Tier::Dram,
        }
    }

    /// Counts the time until the returned value is dropped as waiting for the client.
    pub fn wait_for_client(&mut self) -> ClientWait<'_> {
        ClientWait { sum: &mut self.client_wait, began: Instant::now() }
    }

    /// Adds the time that the client will need to copy the parts itself. `None`: it is unknown, so the get has no speed.
    pub fn expect_copy(&mut self, time: Option<Duration>) {
        self.is_complete &= time.is_some();
        self.later_copy = sending_time(time.unwrap_or_default(), self.bytes);
    }

    /// Counts a reply. Only the first one of a part has its size.
    pub fn reply(&mut self, reply: &v1::GetReply) {
        let Some(read) = self.reads.get(reply.item as usize) else { return };
        self.is_complete = reply.last && reply.item as usize + 1 == self.reads.len();
        if let Some(reason) = convert::reason_opt_from_proto(reply.reason) {
            self.slowest = self.slowest.max(match reason {
                MissReason::Late | MissReason::Cancelled | MissReason::Io => Tier::Nvme,
                MissReason::Unreachable => Tier::Remote,
                _ => Tier::Dram,
            });
            self.miss = self.miss.take().or_else(|| Some((read.key.clone()?, reason)));
        }
        let rest = reply.part_bytes.saturating_sub(read.offset);
        self.range_bytes += if read.length == 0 { rest } else { rest.min(read.length) };
        if reply.part_bytes == 0 || reply.offset != 0 {
            return;
        }
        self.hits += 1;
        self.bytes += reply.part_bytes;
        let tier = convert::tier_opt_from_proto(reply.tier).unwrap_or(Tier::Dram);
        self.slowest = self.slowest.max(tier);
        if read.length == 0 {
            self.tier_bytes[tier] += reply.part_bytes;
        }
        let layout = &self.namespace.layout;
        let group = counted_group(layout);
        // Each rank has a part of the same tokens, so only the first one counts.
        if (read.id.group, read.id.rank) == (group, RankId(0)) {
            self.tokens[tier] += u64::from(layout.groups[usize::from(group.0)].tokens_per_part);
        }
    }

    /// Records the speed of a get that has delivered all its parts, at least three quarters of the bytes from its slowest tier.
    fn record_rate(&self, without_client: Duration) {
        let bytes = self.tier_bytes[self.slowest];
        if self.is_complete && self.hits as usize == self.reads.len() && bytes >= self.bytes / 4 * 3 {
            let sending = sending_time(self.client_wait, self.bytes);
            self.telemetry.record_rate(self.slowest, bytes, without_client + sending);
        }
    }
}

impl Drop for LoadMeter {
    fn drop(&mut self) {
        let (telemetry, context) = (&self.telemetry, &self.call.context);
        let mut meter = CallMeter::start(telemetry, &self.call, "get");
        (meter.began, meter.keys, meter.bytes) = (self.began, self.reads.len(), self.bytes);
        let took = meter.elapsed();
        meter.waits.client = self.client_wait;
        let read = took.saturating_sub(self.client_wait);
        self.record_rate(read + self.later_copy);
        match self.slowest {
            // While parts are in DRAM, a get waits for the client only.
            Tier::Gpu | Tier::Dram => {}
            Tier::Nvme => meter.waits.disk = read,
            Tier::Remote | Tier::Archive => meter.waits.nodes = read,
        }
        meter.found = Some(FoundKeys {
            hits: self.hits as usize,
            tier: (self.hits > 0).then_some(self.slowest),
            miss: self.miss.as_ref().map(|(_, reason)| *reason),
        });
        if self.call.is_node {
            // The node of the client counts the load.
            return;
        }
        telemetry.counters.loaded_bytes.add(self.range_bytes);
        telemetry.request_log.log(LoggedCall {
            tenant: self.call.caller.tenant,
            request: context.request_id.clone(),
            method: "get",
            handle: self.handle,
            keys: self.reads.len() as u32,
            hits: self.hits,
            miss: self.miss.take(),
            unix_ms: Clock::unix_ms(),
        });
        if self.bytes > 0 && context.is_counted() {
            telemetry.count_load(&self.namespace, context.compute_us_per_token, self.tokens, took + self.later_copy);
            let loaded = Loaded { tokens: self.tokens.sum(), bytes: self.bytes };
            telemetry.top_labels.add(self.call.caller.tenant, &context.label, loaded);
        }
    }
}

/// Returns how much of the wait for a client counts as the time to send these bytes.
fn sending_time(client_wait: Duration, bytes: u64) -> Duration {
    client_wait.min(Duration::from_secs_f64(bytes as f64 / MIN_SOCKET_BYTES_PER_S))
}

/// The group whose parts count for the number of tokens: the first one that needs all blocks. Other groups have the same
/// tokens, or only some of them.
fn counted_group(layout: &KvLayout) -> GroupId {
    GroupId(layout.groups.iter().position(|group| group.rule == Rule::All).unwrap_or(0) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_client_counts_as_one_that_reads_a_gigabyte_per_second() {
        let ms = Duration::from_millis;
        assert_eq!([ms(100), ms(60_000)].map(|wait| sending_time(wait, 500_000_000)), [ms(100), ms(500)]);
    }
}
