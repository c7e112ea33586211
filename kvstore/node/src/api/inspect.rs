//! Requests that look at a node: statistics, blocks, explanations, and what operators need.

pub(super) mod usage;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_codec::{Codec, Isa};
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::directory::{BlockView, Usage};
use kvkeep_core::size::ByteSize;
use kvkeep_core::{Error, ErrorKind, Key, MissReason, PartStatus, RequestId, Result, Role, TenantId, Tier};
use kvkeep_proto::v1;
use kvkeep_store::config::NvmeSection;
use kvkeep_store::{BlockStore, SLICE_KEYS, TierUsage};
use kvkeep_tiers::nvme::NvmeUsage;
use kvkeep_wire::convert;

use super::clock_watch::ClockWatch;
use super::fsck_runs::FsckRuns;
use super::idle_sessions::IdleSessions;
use super::list_turns::ListTurns;
use super::readiness::Readiness;
use super::{ApiCall, page_size, unknown_page};
use crate::archive::ArchiveTier;
use crate::catalogue::Registry;
use crate::clients::Clients;
use crate::clients::connection::Via;
use crate::cluster::ClusterMember;
use crate::config::address::BlockListen;
use crate::config::{Config, Listen, machine};
use crate::sessions::Sessions;
use crate::sessions::health::SessionHealth;
use crate::sessions::manifest::sentence;
use crate::telemetry::Telemetry;
use crate::telemetry::metrics::GET_MISSES;
use crate::telemetry::request_log::{COMPUTED_AT_BUSY_DISK, MAX_CALLS};
use crate::telemetry::top_labels::Loaded;
use crate::telemetry::traffic::ModelCounters;

/// Blocks of one page if the client names no size.
const DEFAULT_PAGE: u32 = 256;
/// Maximum number of blocks of one page.
const MAX_PAGE: u32 = 4096;
/// Maximum number of blocks that one page looks at. If few keys have the prefix, pages are short.
const MAX_LOOK: usize = 65_536;
/// Maximum number of history entries in an explanation.
const EXPLAIN_HISTORY: usize = 32;
/// Maximum number of namespaces of one page. Each takes up to 4 KiB.
const MAX_NAMESPACES: u32 = 2048;
/// Maximum number of leases in one reply.
const MAX_LEASES: u32 = 10_000;
/// Number of labels in a status.
const TOP_LABELS: usize = 10;
const MIB: u64 = 1 << 20;
/// Longest wait for the end of a scrub.
const MAX_SCRUB_WAIT: Duration = Duration::from_secs(600);

/// Reports and checks the state of this node.
pub(crate) struct InspectApi {
    pub config: Arc<Config>,
    pub blocks: Arc<BlockStore>,
    pub clients: Arc<Clients>,
    pub telemetry: Arc<Telemetry>,
    pub catalogue: Arc<Registry>,
    pub cluster: Option<Arc<ClusterMember>>,
    pub sessions: Arc<Sessions>,
    pub archive: Option<Arc<ArchiveTier>>,
    pub idle: Arc<IdleSessions>,
    pub list_turns: ListTurns,
    pub clock_watch: Arc<ClockWatch>,
    pub readiness: Arc<Readiness>,
    /// A number that changes with every start.
    pub epoch: u64,
    pub fsck_runs: FsckRuns,
}

impl InspectApi {
    /// Returns counts and sizes.
    pub async fn stats(&self, _: &ApiCall, _: v1::StatsRequest) -> Result<v1::StatsReply> {
        let blocks = &self.blocks;
        let usage = blocks.usage();
        let (dram_rate, nvme_rate) = blocks.rates.read();
        let tier_stats = |t: TierUsage| v1::TierStats {
            tier: convert::tier_to_proto(t.tier),
            capacity_bytes: t.capacity_bytes,
            used_bytes: t.used_bytes,
            free_bytes: t.free_bytes,
            stranded_bytes: t.stranded_bytes,
            parts: t.parts,
            state: match t {
                TierUsage { read_only: true, .. } => "read_only",
                TierUsage { full: true, .. } => "full",
                _ => "ok",
            }
            .into(),
            read_bytes_per_s: if t.tier == Tier::Dram { dram_rate } else { nvme_rate },
            gpu: String::new(),
        };
        let mut counters = HashMap::new();
        let misses = blocks.counters.misses();
        counters.extend(misses.map(|(reason, n)| (format!("{}{{reason=\"{reason}\"}}", GET_MISSES.0), n)));
        let mut add = |name: &str, value| {
            counters.insert(name.to_owned(), value);
        };
        self.gauges(&usage).into_iter().for_each(|(name, _, value)| add(name, value));
        blocks.counters.each(&mut add);
        self.telemetry.counters.each(&mut add);
        let of_gpus = self.telemetry.gpu_tiers.counters().into_iter();
        counters.extend(of_gpus.map(|(name, gpu, value)| (format!("{name}{{gpu=\"{gpu}\"}}"), value)));
        Ok(v1::StatsReply {
            blocks: usage.stored.blocks,
            parts: usage.stored.parts,
            tiers: self.telemetry.gpu_tiers.tiers().into_iter().chain(usage.tiers().map(tier_stats)).collect(),
            leases: usage.leases as u32,
            leased_blocks: usage.leased_blocks,
            reservations: usage.reservations as u32,
            reserved_bytes: usage.reserved_bytes,
            counters,
            uptime_ms: convert::long_millis_to_proto(blocks.clock.uptime()),
        })
    }

    /// Stores the report of an agent about the memory of a GPU on this host.
    pub async fn report_gpu(&self, call: &ApiCall, report: v1::ReportGpuRequest) -> Result<v1::ReportGpuReply> {
        if !matches!(call.via, Via::Unix { .. }) {
            let message = "the agent of a GPU must use the Unix socket of the server on its host";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("from", call.via));
        }
        self.telemetry.gpu_tiers.report(call.caller.tenant, report).map(|()| v1::ReportGpuReply {})
    }

    /// Returns the number of the last event, and whether the weights of a handle are the current ones.
    pub fn latest_event(&self, call: &ApiCall, request: v1::LatestEventRequest) -> Result<v1::LatestEventReply> {
        let handle = convert::handle_from_proto(request.handle)?;
        let (_, weights_current) = self.blocks.namespace_of(call.caller, handle)?;
        // Events are published in order. The event of a change that has ended can still wait for an earlier one.
        let sequence = self.blocks.journal.last_change();
        Ok(v1::LatestEventReply { sequence, weights_current })
    }

    /// Returns the part of the status that needs no checks.
    pub(super) async fn figures(&self, call: &ApiCall) -> Result<v1::StatusReply> {
        let state = match self.blocks.stopping().is_cancelled() {
            _ if self.readiness.is_removed() => "removed",
            true => "draining",
            false => "serving",
        };
        Ok(v1::StatusReply {
            version: env!("CARGO_PKG_VERSION").into(),
            state: state.into(),
            uptime_ms: convert::long_millis_to_proto(self.blocks.clock.uptime()),
            server_epoch: self.epoch,
            stats: Some(self.stats(call, v1::StatsRequest::default()).await?),
            traffic: self.telemetry.models().into_iter().map(traffic_to_proto).collect(),
            has_tls: Some(self.config.listen.tls_cert.is_some()),
            plain_blocks: self.config.listen.plain_blocks,
            no_tcp: !has_tcp(&self.config.listen),
            transports: self.cluster.as_ref().map(|cluster| cluster.remote.links.transports()),
            ..Default::default()
        })
    }

    /// Returns what another node needs for the status of the cluster.
    async fn brief_status(&self, call: &ApiCall) -> Result<v1::StatusReply> {
        let session_problems = self.sessions.checks.check_own(self.archive_problems()).await;
        let figures = self.figures(call).await?;
        Ok(v1::StatusReply {
            usage: Some(usage::usage_of(&figures)),
            state: figures.state,
            transports: figures.transports,
            session_problems,
            node_warnings: Vec::from_iter(self.cluster.as_ref().and_then(|cluster| cluster.split_blocks.warning())),
            ..Default::default()
        })
    }

    /// Returns the state of the node, with warnings.
    pub async fn status(&self, call: &ApiCall, request: v1::StatusRequest) -> Result<v1::StatusReply> {
        if request.brief {
            return self.brief_status(call).await;
        }
        self.readiness.settle().await;
        let report = &self.blocks.report;
        let mut warnings = report.warnings.clone();
        warnings.extend(machine::memory_shortage(self.config.dram.bytes));
        warnings.extend(self.clients.certificate.get().and_then(|certificate| certificate.warning()));
        let health = self.session_health(true).await;
        warnings.extend(
            health.problems().iter().chain(&health.warnings).map(|p| format!("{}; {}", p.problem, p.next_step)),
        );
        let usage = self.blocks.usage();
        if usage.tiers().any(|tier| tier.read_only) {
            warnings.push("nvme: a flush failed, so the device takes no more writes; check it, then restart".into());
        }
        warnings.extend(usage.nvme.as_ref().and_then(|nvme| disk_warning(nvme, &self.config.nvme)));
        if let Some(error) = self.catalogue.failure() {
            warnings.push(format!("raft: namespaces cannot be changed; check the disk, then restart: {error}"));
        }
        warnings
            .extend(self.readiness.outdated_folder().map(|found| format!("{}; {}", found.problem, found.next_step)));
        warnings.extend(self.clients.reload_failures.warnings());
        warnings.extend(self.telemetry.planning_warnings());
        warnings.extend(
            self.archive.iter().flat_map(|tier| tier.lifecycle.problems()).map(|problem| format!("archive: {problem}")),
        );
        warnings.extend(self.idle.forgotten_archive().map(str::to_owned));
        warnings.extend(self.sessions.implicit.warning());
        warnings.extend(self.clock_watch.warnings().iter().map(|p| format!("{}; {}", p.problem, p.next_step)));
        let split_blocks = self.cluster.as_ref().and_then(|cluster| cluster.split_blocks.warning());
        warnings.extend(split_blocks.map(|found| format!("{}; {}", found.problem, found.next_step)));
        let figures = self.figures(call).await?;
        let member = self.cluster.as_ref().filter(|_| figures.state != "removed");
        let refusals = member.map(|cluster| cluster.connections.refusals()).unwrap_or_default();
        let refused = refusals.iter().map(|r| format!("cluster: no connection to node {}: {}", r.node, r.reason));
        warnings.extend(refused);
        warnings.extend(figures.transports.iter().flat_map(rdma_warnings));
        Ok(v1::StatusReply {
            node: self.config.node_name.clone(),
            data_dir: self.config.data_dir.display().to_string(),
            warnings,
            start_to_first_hit_ms: self.blocks.first_hit_ms(),
            arena_page_bytes: report.arena_page_bytes,
            io_engine: report.io_engine.clone(),
            adopted_slots: report.adopted_slots,
            index_entries_at_open: report.index_entries,
            index_open_ms: report.index_open_ms,
            top_labels: self
                .telemetry
                .top_labels
                .top(TOP_LABELS)
                .into_iter()
                .filter(|(tenant, ..)| !self.catalogue.is_removed_tenant(*tenant))
                .map(|top| self.label_to_proto(top))
                .collect(),
            plan: self.telemetry.plan_comparison(),
            compression: self.compression(),
            session_problems: health.own,
            not_ready: self.readiness.obstacle(),
            durations: self.telemetry.durations.to_proto(),
            gpus: self.telemetry.gpu_pinning.to_proto(|tenant| self.catalogue.tenant_name(tenant)),
            ..figures
        })
    }

    /// Returns the problems of the sessions. `may_reuse`: the count of a large store may be some seconds old.
    pub(super) async fn session_health(&self, may_reuse: bool) -> SessionHealth {
        match self.cluster.as_ref().filter(|_| self.readiness.is_removed()) {
            Some(cluster) => SessionHealth::of_removed(cluster.connections.member()),
            None => self.sessions.checks.health(may_reuse, self.archive_problems()).await,
        }
    }

    fn archive_problems(&self) -> Vec<v1::Problem> {
        self.archive.as_ref().map(|tier| tier.session_problems()).unwrap_or_default()
    }

    fn compression(&self) -> Option<v1::CompressionStatus> {
        let blocks = &self.blocks;
        let codecs = Codec::ALL.into_iter().zip(blocks.usage().nvme?.codecs).map(|(codec, usage)| v1::CodecParts {
            codec: codec.name().into(),
            parts: usage.parts,
            part_bytes: usage.part_bytes,
            compressed_bytes: usage.payload_bytes,
            disk_bytes: usage.extent_bytes,
        });
        Some(v1::CompressionStatus {
            setting: blocks.config.nvme.codec.name().into(),
            chosen: blocks.compression.lossless_codec().name().into(),
            instructions: Isa::best().name().into(),
            decode_bytes_per_s: blocks.compression.decode_bytes_per_s(),
            codecs: codecs.collect(),
        })
    }

    fn label_to_proto(&self, (tenant, label, loaded): (TenantId, String, Loaded)) -> v1::LabelLoads {
        let Loaded { tokens, bytes } = loaded;
        v1::LabelLoads { tenant: self.catalogue.tenant_name(tenant), label, tokens, bytes }
    }

    /// Reads the token of a page of blocks. It includes the epoch, because each start of each node orders the blocks differently.
    fn cursor_of_page(&self, token: &[u8]) -> Result<u64> {
        match token.as_chunks::<8>() {
            ([], []) => Ok(0),
            ([epoch, cursor], []) if u64::from_le_bytes(*epoch) == self.epoch => Ok(u64::from_le_bytes(*cursor)),
            ([_, _], []) => {
                let message =
                    "the page token is from another node, or from before a restart: list again from the first page";
                Err(Error::new(ErrorKind::Expired, message))
            }
            _ => Err(unknown_page()),
        }
    }

    /// Returns one page of the blocks of a namespace whose key starts with a prefix.
    pub async fn list(&self, call: &ApiCall, request: v1::ListRequest) -> Result<v1::ListReply> {
        let handle = convert::handle_from_proto(request.handle)?;
        self.blocks.namespace_of(call.caller, handle)?;
        let page = page_size(request.page_size, DEFAULT_PAGE, MAX_PAGE);
        let _turn = self.list_turns.take(call.caller.tenant, page, MAX_PAGE).await;
        let mut cursor = self.cursor_of_page(&request.page_token)?;
        let mut blocks = Vec::new();
        let mut looked = 0;
        loop {
            let count = (page - blocks.len()).min(SLICE_KEYS);
            let (mut views, next) = self.blocks.inventory.scan(cursor, count);
            looked += count;
            views.retain(|view| view.handle == handle);
            let digests: Vec<_> = views.iter().map(|v| (v.digest, handle)).collect();
            for (view, key) in views.iter().zip(self.blocks.inventory.keys_of(&digests).await) {
                if let Some(key) = key.filter(|k| k.as_bytes().starts_with(&request.key_prefix)) {
                    blocks.push(self.block_info(view, &key));
                }
            }
            let Some(next) = next else { return Ok(v1::ListReply { blocks, next_page_token: Bytes::new() }) };
            cursor = next;
            if blocks.len() >= page || looked >= MAX_LOOK || tokio::time::Instant::now() >= call.deadline {
                let next_page_token = [self.epoch, cursor].map(u64::to_le_bytes).concat().into();
                return Ok(v1::ListReply { blocks, next_page_token });
            }
            // If no block of the namespace is found, nothing else in this loop waits.
            tokio::task::yield_now().await;
        }
    }

    fn block_info(&self, view: &BlockView, key: &Key) -> v1::BlockInfo {
        let now = self.blocks.clock.policy();
        let tier = |here: bool, tier| here.then(|| convert::tier_to_proto(tier));
        let parts = view.parts.iter().map(|p| v1::PartInfo {
            group: u32::from(p.id.group.0),
            rank: u32::from(p.id.rank.0),
            bytes: u64::from(p.len),
            version: p.version.0,
            tiers: tier(p.slot.is_some(), Tier::Dram).into_iter().chain(tier(p.place.is_some(), Tier::Nvme)).collect(),
        });
        v1::BlockInfo {
            key: Bytes::copy_from_slice(key.as_bytes()),
            index: view.index,
            parts: parts.collect(),
            durability: convert::durability_to_proto(view.durability),
            leases: view.leases,
            accesses: view.accesses,
            idle_ms: convert::long_millis_to_proto(now.since(view.last_access)),
            digest: Bytes::copy_from_slice(view.digest.as_bytes()),
            index_value: self.blocks.inventory.index_value(&view.digest, now),
        }
    }

    /// Explains why a block is cached or not, or what a recent request missed.
    pub async fn explain(&self, call: &ApiCall, request: v1::ExplainRequest) -> Result<v1::ExplainReply> {
        if !request.request_id.is_empty() {
            return Ok(self.explain_request(call, &RequestId::new(&request.request_id)?));
        }
        let handle = convert::handle_from_proto(request.handle)?;
        let key = Key::new(&request.key)?;
        let blocks = &self.blocks;
        let (namespace, current) = blocks.namespace_of(call.caller, handle)?;
        let digest = blocks.digests(call.caller, handle, [key.as_bytes()])[0];
        let view = blocks.inventory.view(&digest).filter(|v| !v.parts.is_empty());
        let (reason, summary) = match &view {
            _ if !current => {
                let (old, new) = (handle.weights_version, namespace.weights_version);
                let summary = format!("the weights have changed: the handle has version {old}, the namespace {new}");
                (Some(MissReason::Weights), summary)
            }
            Some(view) => {
                let (stored, wanted) = (view.parts.len(), namespace.layout.parts_at(view.index).count());
                if stored < wanted {
                    (Some(MissReason::Incomplete), format!("{stored} of {wanted} parts are stored"))
                } else {
                    let dram = view.parts.iter().filter(|p| p.slot.is_some()).count();
                    let nvme = view.parts.iter().filter(|p| p.place.is_some()).count();
                    (None, format!("cached: {stored} parts, {dram} in dram, {nvme} on nvme"))
                }
            }
            None => match blocks.journal.why_absent(&digest).unwrap_or(MissReason::NeverStored) {
                MissReason::NeverStored => {
                    let summary = "not found in the history of this node, which is limited and begins with its start";
                    (Some(MissReason::NeverStored), summary.into())
                }
                reason => (Some(reason), format!("not cached: {reason}")),
            },
        };
        let history = blocks.journal.history(&digest, EXPLAIN_HISTORY).into_iter().map(|e| v1::HistoryEntry {
            unix_ms: e.unix_ms,
            what: e.what.word().into(),
            tier: convert::tier_opt_to_proto(e.tier),
            why: e.why.map_or_else(String::new, |w| w.word().into()),
            index_value: e.index_value,
        });
        Ok(v1::ExplainReply {
            status: convert::status_to_proto(if reason.is_none() { PartStatus::Hit } else { PartStatus::Miss }),
            reason: convert::reason_opt_to_proto(reason),
            history: history.collect(),
            block: view.map(|v| self.block_info(&v, &key)),
            summary,
            calls: Vec::new(),
        })
    }

    fn explain_request(&self, call: &ApiCall, request: &RequestId) -> v1::ExplainReply {
        let logged = self.telemetry.request_log.of(call.caller.tenant, request);
        let (reports, calls): (Vec<_>, Vec<_>) = logged.into_iter().partition(|c| c.method == COMPUTED_AT_BUSY_DISK);
        let calls = calls.into_iter().map(|c| {
            let (key, reason) = c.miss.unzip();
            v1::RequestCall {
                method: c.method.into(),
                handle: Some(convert::handle_to_proto(c.handle)),
                keys: c.keys,
                hits: c.hits,
                key: key.map_or_else(Bytes::new, |key| Bytes::copy_from_slice(key.as_bytes())),
                reason: convert::reason_opt_to_proto(reason),
                why: reason.map_or("", sentence).into(),
                unix_ms: c.unix_ms,
                request_id: Bytes::copy_from_slice(c.request.as_bytes()),
            }
        });
        let calls: Vec<_> = calls.collect();
        let summary = request_summary(&calls, reports.iter().map(|report| report.keys).max());
        v1::ExplainReply { calls, summary, ..v1::ExplainReply::default() }
    }

    /// Returns the namespaces of the caller with their sizes, and with the role `admin` those of all tenants. The directory is locked
    /// only to read sums, for some namespaces at a time.
    pub async fn list_namespaces(
        &self,
        call: &ApiCall,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesReply> {
        let info = |(n, usage): (&Arc<NamespaceRecord>, Usage)| v1::NamespaceInfo {
            namespace_id: n.id.0,
            tenant: self.catalogue.tenant_name(n.tenant),
            name: n.name.clone(),
            layout: Some(convert::layout_to_proto(&n.layout)),
            weights_version: n.weights_version.0,
            weights_id: n.weights_id.clone(),
            fingerprint: Bytes::copy_from_slice(&n.fingerprint.0),
            blocks: usage.blocks,
            dram_bytes: usage.upper_bytes,
            nvme_bytes: usage.lower_bytes,
        };
        let mut namespaces = Vec::new();
        let mut all = self.blocks.views.all();
        all.retain(|namespace| call.role == Role::Admin || namespace.tenant == call.caller.tenant);
        if !request.page_token.is_empty() {
            let first = u32::from_le_bytes(request.page_token[..].try_into().map_err(|_| unknown_page())?);
            all.retain(|namespace| namespace.id.0 >= first);
        }
        let page = page_size(request.page_size, u32::MAX, MAX_NAMESPACES);
        let next_page_token = all.get(page).map_or_else(Bytes::new, |next| next.id.0.to_le_bytes().to_vec().into());
        all.truncate(page);
        for slice in all.chunks(SLICE_KEYS) {
            let usages = slice.iter().map(|n| self.blocks.inventory.usage(n.handle()));
            namespaces.extend(slice.iter().zip(usages).map(info));
            tokio::task::yield_now().await;
        }
        Ok(v1::ListNamespacesReply { namespaces, next_page_token })
    }

    /// Returns some leases, and the number of all leases.
    pub async fn list_leases(&self, _: &ApiCall, request: v1::ListLeasesRequest) -> Result<v1::ListLeasesReply> {
        let limit = page_size(request.limit, MAX_LEASES, MAX_LEASES);
        let now = self.blocks.clock.monotonic();
        let (leases, total) = self.blocks.inventory.leases(limit);
        let leases = leases.into_iter().map(|l| v1::LeaseInfo {
            lease_id: l.id.0,
            instance_id: Bytes::copy_from_slice(&l.instance.0),
            request_id: Bytes::copy_from_slice(l.request.as_bytes()),
            handle: Some(convert::handle_to_proto(l.handle)),
            blocks: l.blocks,
            ttl_ms: convert::millis_to_proto(l.ends.since(now)),
            age_ms: convert::long_millis_to_proto(now.since(l.begun)),
        });
        Ok(v1::ListLeasesReply { leases: leases.collect(), total: total as u32 })
    }

    /// Starts to verify the checksums of all parts of a tier, unless this runs already, and waits some time for the end.
    pub async fn scrub(&self, _: &ApiCall, request: v1::ScrubRequest) -> Result<v1::ScrubReply> {
        let tier = convert::tier_from_proto(request.tier)?;
        let wait = Duration::from_millis(u64::from(request.wait_ms)).min(MAX_SCRUB_WAIT);
        let result = self.blocks.scrubber.scrub(tier, wait).await?;
        Ok(v1::ScrubReply {
            checked_parts: result.checked_parts,
            checked_bytes: result.checked_bytes,
            bad_parts: result.bad_parts,
            done: result.is_done,
        })
    }
}

/// Whether clients or other nodes can connect over TCP.
fn has_tcp(listen: &Listen) -> bool {
    listen.grpc.address().is_some() || matches!(listen.block, BlockListen::At(_)) || listen.nodes.is_some()
}

fn traffic_to_proto((tenant, model, counters): (String, String, Arc<ModelCounters>)) -> v1::ModelTraffic {
    // They are read once, so that the sums agree.
    let found: Vec<_> = counters.found().filter(|(_, tokens)| *tokens > 0).collect();
    let missed: Vec<_> = counters.missed().filter(|(_, tokens)| *tokens > 0).collect();
    v1::ModelTraffic {
        tenant,
        model,
        lookups: counters.lookups(),
        lookup_tokens: found.iter().map(|(_, n)| n).sum::<u64>() + missed.iter().map(|(_, n)| n).sum::<u64>(),
        found: found.iter().map(|(t, n)| v1::TierTokens { tier: convert::tier_to_proto(*t), tokens: *n }).collect(),
        missed: missed.iter().map(|(r, n)| v1::MissedTokens { reason: r.to_proto(), tokens: *n }).collect(),
        saved_us: counters.saved_us(),
    }
}

/// Describes in one sentence what a request found and loaded. `computed`: the stored blocks that it has computed at a busy disk.
fn request_summary(calls: &[v1::RequestCall], computed: Option<u32>) -> String {
    // An engine can repeat its lookup, or look up the end of the prompt separately.
    let lookup = calls.iter().filter(|c| c.method == "lookup").max_by_key(|c| c.keys);
    let gets: Vec<_> = calls.iter().filter(|c| c.method == "get").collect();
    let missed = gets.iter().any(|c| c.reason != 0);
    let found = lookup.map_or_else(String::new, |c| format!("{} of {} blocks were found", c.hits, c.keys));
    if let Some(blocks) = computed
        && lookup.is_some()
    {
        let failure = if missed { ", and a load did not get all of the others" } else { "" };
        return format!("{found}, but the engine computed {blocks} of them because the disk was busy{failure}");
    }
    match lookup {
        None if calls.is_empty() => {
            format!(
                "this node has no record of this request: it keeps the last {MAX_CALLS} lookups and gets since its start"
            )
        }
        Some(lookup) if lookup.hits == 0 => format!("{found}, so the engine computed the prompt"),
        None if missed => "some of the requested blocks were not loaded".to_owned(),
        None => "all requested blocks were loaded".to_owned(),
        Some(_) if gets.is_empty() => {
            format!("{found}, but not loaded: the engine had them in its own memory, or computed them")
        }
        Some(_) if missed => format!("{found}, but a load did not get all of them"),
        Some(_) => format!("{found}, and those that the engine asked for were loaded"),
    }
}

/// Returns a warning for each failed card, or else one for all nodes with which RDMA fails.
fn rdma_warnings(transports: &v1::NodeTransports) -> Vec<String> {
    let warning = |subject: &str, p: &v1::Problem| format!("rdma: {subject}: {}; {}", p.problem, p.next_step);
    let of_card = |device: &v1::RdmaDevice| Some(warning(&device.name, device.problem.as_ref()?));
    let mut warnings = Vec::from_iter(transports.devices.iter().filter_map(of_card));
    let mut peers = transports.peers.iter().filter_map(|peer| Some((peer.node, peer.problem.as_ref()?)));
    if warnings.is_empty()
        && let Some((node, problem)) = peers.next()
    {
        let subject = match peers.count() {
            0 => format!("node {node}"),
            more => format!("node {node} (`kvkeep doctor` explains {more} more)"),
        };
        warnings.push(warning(&subject, problem));
    }
    warnings
}

/// The warning for a file system that has no space for the whole tier. `None`: it has enough.
fn disk_warning(nvme: &NvmeUsage, config: &NvmeSection) -> Option<String> {
    let can_use = nvme.segment_bytes + nvme.growable_bytes;
    // The last bytes of the tier can be too few for a segment.
    (can_use + MIB < nvme.capacity_bytes).then(|| {
        format!(
            "nvme: the disk is too full: the tier can use {} of {} (nvme.bytes), and grows by {} at a time; delete other \
             files, or lower nvme.keep_free_bytes ({})",
            ByteSize(can_use).rounded(),
            ByteSize(nvme.capacity_bytes).rounded(),
            config.segment_bytes,
            config.keep_free_bytes,
        )
    })
}
