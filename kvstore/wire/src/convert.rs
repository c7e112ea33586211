//! Conversions between the types of `kvkeep-core` and the messages of `kvkeep-proto`.
//!
//! Every value of `kvkeep-core` can be converted to a message. A message is refused if it has a number that this version
//! does not define, unless the `.proto` file says how to read an unset field.

mod token_miss;

pub use token_miss::TokenMiss;

use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::ids::{InstanceId, Instant, LeaseId, NamespaceId, RequestId, Version, WeightsVersion};
use kvkeep_core::types::{Durability, Hint, MissReason, PartStatus, Priority, RequestInfo, RequestKind, Tier};
use kvkeep_core::{Error, ErrorKind, Group, Handle, KvLayout, Result, Rule, SizeRule, Topology};
use kvkeep_proto::{ERROR_DETAIL_KEY, v1};
use prost::Message as _;
use tonic::Code;
use tonic::metadata::MetadataValue;

/// The error kind for a call on a connection without a hello. It is part of the protocol, not of the store.
pub const HELLO_REQUIRED: &str = "hello_required";

// ---------------------------------------------------------------- enums

fn unknown(what: &'static str, number: i32) -> Error {
    Error::new(ErrorKind::InvalidArgument, "a field has a number that this version does not define")
        .with("field", what)
        .with("number", number)
}

fn code(number: i32) -> u8 {
    u8::try_from(number).unwrap_or(u8::MAX)
}

macro_rules! word {
    ($to:ident, $from:ident, $name:ident, $text:literal $(, unset = $unset:expr)?) => {
        #[doc = concat!("The number of a ", $text, " in messages.")]
        pub const fn $to(word: $name) -> i32 {
            word.code() as i32
        }

        #[doc = concat!("The ", $text, " with this number.")]
        pub fn $from(number: i32) -> Result<$name> {
            $(if number == 0 { return Ok($unset); })?
            $name::from_code(code(number)).ok_or_else(|| unknown($text, number))
        }
    };
}

word!(tier_to_proto, tier_from_proto, Tier, "tier");
word!(durability_to_proto, durability_from_proto, Durability, "durability", unset = Durability::Cached);
word!(status_to_proto, status_from_proto, PartStatus, "part status");
word!(reason_to_proto, reason_from_proto, MissReason, "miss reason");
word!(kind_to_proto, kind_from_proto, RequestKind, "request kind");

/// An optional durability.
pub fn durability_opt_from_proto(number: i32) -> Result<Option<Durability>> {
    if number == 0 { Ok(None) } else { durability_from_proto(number).map(Some) }
}

/// An optional tier. Undefined numbers count as `None`.
pub fn tier_opt_from_proto(number: i32) -> Option<Tier> {
    Tier::from_code(code(number))
}

/// An optional reason. Undefined numbers count as `None`.
pub fn reason_opt_from_proto(number: i32) -> Option<MissReason> {
    MissReason::from_code(code(number))
}

/// The number of an optional reason; 0 for `None`.
pub fn reason_opt_to_proto(reason: Option<MissReason>) -> i32 {
    reason.map_or(0, reason_to_proto)
}

/// The number of an optional tier; 0 for `None`.
pub fn tier_opt_to_proto(tier: Option<Tier>) -> i32 {
    tier.map_or(0, tier_to_proto)
}

/// The statuses in the reply to a lookup: one byte each.
pub fn statuses_to_proto(statuses: &[PartStatus]) -> Bytes {
    statuses.iter().map(|s| s.code()).collect()
}

/// The statuses in the reply to a lookup. An undefined status counts as a miss.
pub fn statuses_from_proto(bytes: &[u8]) -> Vec<PartStatus> {
    bytes.iter().map(|b| PartStatus::from_code(*b).unwrap_or(PartStatus::Miss)).collect()
}

/// The tiers in the reply to a lookup: one byte each, 0 for a block that is not a hit.
pub fn tiers_from_proto(bytes: &[u8]) -> Vec<Option<Tier>> {
    bytes.iter().map(|b| Tier::from_code(*b)).collect()
}

/// The behaviour of a put if a tier is full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Retention {
    /// The coldest blocks are evicted, and parts may be dropped.
    #[default]
    BestEffort,
    /// The put waits instead of dropping parts, as long as NVMe has free space.
    Keep,
}

/// The number of a retention.
pub const fn retention_to_proto(retention: Retention) -> i32 {
    match retention {
        Retention::BestEffort => v1::reserve_request::Retention::BestEffort as i32,
        Retention::Keep => v1::reserve_request::Retention::Keep as i32,
    }
}

/// The retention with this number. If it is unset, best effort.
pub fn retention_from_proto(number: i32) -> Result<Retention> {
    match v1::reserve_request::Retention::try_from(number) {
        Ok(v1::reserve_request::Retention::Unspecified | v1::reserve_request::Retention::BestEffort) => {
            Ok(Retention::BestEffort)
        }
        Ok(v1::reserve_request::Retention::Keep) => Ok(Retention::Keep),
        Err(_) => Err(unknown("retention", number)),
    }
}

/// Whether a session accepts appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SessionState {
    /// The session accepts appends.
    Open,
    /// The session accepts no appends until it is opened again.
    Closed,
}

impl SessionState {
    /// The name in JSON and the CLI.
    pub const fn word(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Closed => "closed",
        }
    }
}

/// The number of a session state.
pub const fn session_state_to_proto(state: SessionState) -> i32 {
    match state {
        SessionState::Open => v1::SessionState::Open as i32,
        SessionState::Closed => v1::SessionState::Closed as i32,
    }
}

/// The session state with this number; `None` if it is unset.
pub fn session_state_opt_from_proto(number: i32) -> Result<Option<SessionState>> {
    match v1::SessionState::try_from(number) {
        Ok(v1::SessionState::Unspecified) => Ok(None),
        Ok(v1::SessionState::Open) => Ok(Some(SessionState::Open)),
        Ok(v1::SessionState::Closed) => Ok(Some(SessionState::Closed)),
        Err(_) => Err(unknown("session state", number)),
    }
}

/// The continuation of a session, as the engine expects it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionHint {
    /// It does not continue.
    Finished,
    /// It continues at an unknown time.
    Paused,
    /// It continues in about this time.
    DueIn(Duration),
    /// Blocks with a higher priority are kept longer.
    Priority(i32),
}

/// The message for a hint.
pub fn session_hint_to_proto(hint: SessionHint) -> v1::Hint {
    let what = match hint {
        SessionHint::Finished => v1::hint::What::Finished(true),
        SessionHint::Paused => v1::hint::What::Paused(true),
        SessionHint::DueIn(after) => v1::hint::What::DueMs(long_millis_to_proto(after)),
        SessionHint::Priority(priority) => v1::hint::What::Priority(priority),
    };
    v1::Hint { what: Some(what) }
}

// ---------------------------------------------------------------- ids

/// The message for a handle.
pub const fn handle_to_proto(handle: Handle) -> v1::Handle {
    v1::Handle { namespace_id: handle.namespace.0, weights_version: handle.weights_version.0 }
}

/// A handle is required, and none of its numbers may be 0.
pub fn handle_from_proto(handle: Option<v1::Handle>) -> Result<Handle> {
    match handle {
        Some(h) if h.namespace_id != 0 && h.weights_version != 0 => {
            Ok(Handle { namespace: NamespaceId(h.namespace_id), weights_version: WeightsVersion(h.weights_version) })
        }
        _ => {
            Err(Error::new(ErrorKind::InvalidArgument, "the call has no namespace: register one, then send its handle"))
        }
    }
}

/// An instance id, which must have exactly 16 bytes.
pub fn instance_from_proto(bytes: &[u8]) -> Result<InstanceId> {
    bytes.try_into().map(InstanceId).map_err(|_| {
        Error::new(ErrorKind::InvalidArgument, "an instance id has 16 bytes").with("instance_id_bytes", bytes.len())
    })
}

/// An optional version; 0 is `None`.
pub const fn version_from_proto(version: u64) -> Option<Version> {
    if version == 0 { None } else { Some(Version(version)) }
}

/// The number of an optional version; 0 for `None`.
pub fn version_to_proto(version: Option<Version>) -> u64 {
    version.map_or(0, |v| v.0)
}

/// An optional lease; 0 is `None`.
pub const fn lease_from_proto(lease: u64) -> Option<LeaseId> {
    if lease == 0 { None } else { Some(LeaseId(lease)) }
}

/// The number of an optional lease; 0 for `None`.
pub fn lease_to_proto(lease: Option<LeaseId>) -> u64 {
    lease.map_or(0, |l| l.0)
}

/// A duration in milliseconds, rounded up so that a short wait does not become 0; saturating.
pub fn millis_to_proto(d: Duration) -> u32 {
    u32::try_from(d.as_nanos().div_ceil(1_000_000)).unwrap_or(u32::MAX)
}

/// An optional duration in milliseconds; 0 is `None`.
pub fn millis_from_proto(ms: u32) -> Option<Duration> {
    (ms != 0).then(|| Duration::from_millis(u64::from(ms)))
}

/// A duration in milliseconds that can exceed 49 days, rounded up; saturating.
pub fn long_millis_to_proto(d: Duration) -> u64 {
    u64::try_from(d.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

/// An optional duration of this kind; 0 is `None`.
pub fn long_millis_from_proto(ms: u64) -> Option<Duration> {
    (ms != 0).then(|| Duration::from_millis(ms))
}

// ---------------------------------------------------------------- context of calls

/// A session id as a number for the eviction policy: the number that [`context_to_proto`] has encoded, or a hash of any
/// other text. 0: no session.
pub fn session_number(id: &str) -> u64 {
    let number = (id.len() == 16).then(|| u64::from_str_radix(id, 16).ok()).flatten();
    // FNV-1a is enough, because the policy only has to distinguish sessions.
    let sum = || id.bytes().fold(0xCBF2_9CE4_8422_2325, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01B3));
    if id.is_empty() { 0 } else { number.unwrap_or_else(sum) }
}

fn hint_to_proto(hint: Hint) -> v1::Hint {
    let what = match hint {
        Hint::Ends => v1::hint::What::Finished(true),
        Hint::DueIn(ms) => v1::hint::What::DueMs(u64::from(ms)),
    };
    v1::Hint { what: Some(what) }
}

/// What a hint says about the next request of the session. `None`: nothing.
pub fn hint_from_proto(hint: &v1::Hint) -> Option<Hint> {
    match hint.what? {
        v1::hint::What::Finished(true) => Some(Hint::Ends),
        v1::hint::What::Paused(true) => Some(Hint::PAUSED),
        v1::hint::What::DueMs(ms) => Some(Hint::DueIn(u32::try_from(ms).unwrap_or(u32::MAX))),
        v1::hint::What::Finished(false) | v1::hint::What::Paused(false) | v1::hint::What::Priority(_) => None,
    }
}

fn priority_to_proto(priority: Priority) -> v1::Hint {
    let number = match priority {
        Priority::Low => -1,
        Priority::Normal => 0,
        Priority::High => 1,
    };
    v1::Hint { what: Some(v1::hint::What::Priority(number)) }
}

fn priority_from_proto(hint: &v1::Hint) -> Option<Priority> {
    match hint.what? {
        v1::hint::What::Priority(number) => Some(Priority::of_number(number)),
        _ => None,
    }
}

/// The fields of a [`v1::CallContext`] that a server uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Context {
    /// Id of the inference request, shared by all of its calls.
    pub request_id: RequestId,
    /// Time from the arrival of the call; `None`: the default of the server.
    pub deadline: Option<Duration>,
    /// Facts about the request, for the eviction policy.
    pub info: RequestInfo,
    /// The time for the policy, if it comes from requests.
    pub policy_clock: Option<Instant>,
    /// A label for accounting. It is never part of a key.
    pub label: String,
    /// Time that the engine needs to compute a token of a prompt, in microseconds; 0: unknown.
    pub compute_us_per_token: u32,
    /// Lookups of the engine since its last call whose result came too late.
    pub late_lookups: u32,
    /// The trace to which the call belongs (W3C Trace Context); empty: none.
    pub traceparent: String,
}

/// The label of a call that serves no prompt, or repeats for another rank what is counted already.
pub const UNCOUNTED_LABEL: &str = "system/uncounted";

impl Context {
    /// Whether the tokens of the call count as looked up, found and loaded.
    pub fn is_counted(&self) -> bool {
        self.label != UNCOUNTED_LABEL
    }
}

/// The message for the context of a call.
pub fn context_to_proto(context: &Context) -> v1::CallContext {
    let info = &context.info;
    v1::CallContext {
        request_id: Bytes::copy_from_slice(context.request_id.as_bytes()),
        deadline_ms: context.deadline.map_or(0, millis_to_proto),
        info: Some(v1::RequestInfo {
            kind: kind_to_proto(info.kind),
            input_tokens: info.input_tokens,
            output_tokens: info.output_tokens,
        }),
        policy_clock_ms: context.policy_clock.map_or(0, |i| i.0),
        session_id: if info.session == 0 { String::new() } else { format!("{:016x}", info.session) },
        hints: info.hint.map(hint_to_proto).into_iter().chain(info.priority.map(priority_to_proto)).collect(),
        label: context.label.clone(),
        compute_us_per_token: context.compute_us_per_token,
        late_lookups: context.late_lookups,
        traceparent: context.traceparent.clone(),
    }
}

/// The context of a call. If it is missing, the default.
pub fn context_from_proto(context: Option<v1::CallContext>) -> Result<Context> {
    let Some(c) = context else { return Ok(Context::default()) };
    let info = c.info.unwrap_or_default();
    Ok(Context {
        request_id: RequestId::new(&c.request_id)?,
        deadline: millis_from_proto(c.deadline_ms),
        info: RequestInfo {
            // An undefined kind counts as unspecified.
            kind: kind_from_proto(info.kind).unwrap_or(RequestKind::Unspecified),
            input_tokens: info.input_tokens,
            output_tokens: info.output_tokens,
            session: session_number(&c.session_id),
            hint: c.hints.iter().find_map(hint_from_proto),
            priority: c.hints.iter().find_map(priority_from_proto),
            ..RequestInfo::default()
        },
        policy_clock: (c.policy_clock_ms != 0).then_some(Instant(c.policy_clock_ms)),
        label: c.label,
        compute_us_per_token: c.compute_us_per_token,
        late_lookups: c.late_lookups,
        traceparent: c.traceparent,
    })
}

// ---------------------------------------------------------------- layouts

/// The message for a layout.
pub fn layout_to_proto(layout: &KvLayout) -> v1::KvLayout {
    let t = layout.topology;
    v1::KvLayout {
        model: layout.model.clone(),
        dtype: layout.dtype.clone(),
        memory_layout: layout.memory_layout.clone(),
        hash_algorithm: layout.hash_algorithm.clone(),
        hash_seed: layout.hash_seed.clone(),
        tokens_per_block: layout.tokens_per_block,
        topology: Some(v1::Topology {
            canonical: t.canonical,
            tp: u32::from(t.tp),
            pp: u32::from(t.pp),
            cp: u32::from(t.cp),
        }),
        groups: layout.groups.iter().map(group_to_proto).collect(),
        prefill_us_per_token: layout.prefill_us_per_token,
        prefill_doubles_at_tokens: layout.prefill_doubles_at_tokens,
        near_row_values: layout.near_row_values.into(),
    }
}

fn group_to_proto(group: &Group) -> v1::Group {
    let rule = match group.rule {
        Rule::All => v1::group::Rule::All(v1::group::All {}),
        Rule::Window { tokens } => v1::group::Rule::Window(v1::group::Window { tokens }),
        Rule::State => v1::group::Rule::State(v1::group::State {}),
    };
    let size = match group.size {
        SizeRule::Exact(n) => v1::size_rule::Rule::Exact(n),
        SizeRule::MultipleOf { step, max } => v1::size_rule::Rule::MultipleOf(v1::size_rule::MultipleOf { step, max }),
        SizeRule::UpTo(n) => v1::size_rule::Rule::UpTo(n),
    };
    v1::Group {
        rule: Some(rule),
        tokens_per_part: group.tokens_per_part,
        ranks: u32::from(group.ranks),
        replicated: group.replicated,
        size: Some(v1::SizeRule { rule: Some(size) }),
    }
}

/// The layout in a message. It is checked completely, so the result is valid.
pub fn layout_from_proto(layout: Option<v1::KvLayout>) -> Result<KvLayout> {
    let missing = |field: &'static str| {
        Error::new(ErrorKind::InvalidArgument, "a field of the layout is missing").with("field", field)
    };
    let small = |field: &'static str, n: u32| {
        u16::try_from(n).map_err(|_| {
            Error::new(ErrorKind::InvalidArgument, "a number in the layout exceeds 65535")
                .with("field", field)
                .with("number", n)
        })
    };
    let f = layout.ok_or_else(|| missing("layout"))?;
    let t = f.topology.ok_or_else(|| missing("topology"))?;
    let mut groups = Vec::with_capacity(f.groups.len().min(kvkeep_core::layout::MAX_GROUPS));
    for g in f.groups {
        let rule = match g.rule.ok_or_else(|| missing("group.rule"))? {
            v1::group::Rule::All(_) => Rule::All,
            v1::group::Rule::Window(w) => Rule::Window { tokens: w.tokens },
            v1::group::Rule::State(_) => Rule::State,
        };
        let size = match g.size.and_then(|s| s.rule).ok_or_else(|| missing("group.size"))? {
            v1::size_rule::Rule::Exact(n) => SizeRule::Exact(n),
            v1::size_rule::Rule::MultipleOf(m) => SizeRule::MultipleOf { step: m.step, max: m.max },
            v1::size_rule::Rule::UpTo(n) => SizeRule::UpTo(n),
        };
        groups.push(Group {
            rule,
            tokens_per_part: g.tokens_per_part,
            ranks: small("group.ranks", g.ranks)?,
            replicated: g.replicated,
            size,
        });
    }
    let layout = KvLayout {
        model: f.model,
        dtype: f.dtype,
        memory_layout: f.memory_layout,
        hash_algorithm: f.hash_algorithm,
        hash_seed: f.hash_seed,
        tokens_per_block: f.tokens_per_block,
        topology: Topology {
            canonical: t.canonical,
            tp: small("topology.tp", t.tp)?,
            pp: small("topology.pp", t.pp)?,
            cp: small("topology.cp", t.cp)?,
        },
        groups,
        prefill_us_per_token: f.prefill_us_per_token,
        prefill_doubles_at_tokens: f.prefill_doubles_at_tokens,
        near_row_values: small("near_row_values", f.near_row_values)?,
    };
    layout.validate()?;
    Ok(layout)
}

// ---------------------------------------------------------------- errors

/// All kinds of errors, each with the nearest gRPC code.
const KINDS: [(ErrorKind, Code); 18] = [
    (ErrorKind::InvalidArgument, Code::InvalidArgument),
    (ErrorKind::UnknownNamespace, Code::NotFound),
    (ErrorKind::UnknownSession, Code::NotFound),
    (ErrorKind::LayoutMismatch, Code::FailedPrecondition),
    (ErrorKind::StaleWeights, Code::FailedPrecondition),
    (ErrorKind::WrongSize, Code::InvalidArgument),
    (ErrorKind::Checksum, Code::DataLoss),
    (ErrorKind::TooLarge, Code::OutOfRange),
    (ErrorKind::Throttled, Code::ResourceExhausted),
    (ErrorKind::Expired, Code::FailedPrecondition),
    (ErrorKind::Conflict, Code::Aborted),
    (ErrorKind::Io, Code::Internal),
    (ErrorKind::Corrupt, Code::DataLoss),
    (ErrorKind::Full, Code::ResourceExhausted),
    (ErrorKind::Config, Code::InvalidArgument),
    (ErrorKind::Unavailable, Code::Unavailable),
    (ErrorKind::Denied, Code::PermissionDenied),
    (ErrorKind::Late, Code::DeadlineExceeded),
];

/// The kind with this name; `None` if this version does not define it.
pub fn error_kind_from_word(word: &str) -> Option<ErrorKind> {
    KINDS.into_iter().map(|(kind, _)| kind).find(|kind| kind.word() == word)
}

/// The message for an error. It is part of replies, or encoded in the trailer of a failed call.
pub fn error_to_proto(error: &Error) -> v1::ErrorDetail {
    v1::ErrorDetail {
        kind: error.kind().word().to_owned(),
        message: error.message().to_owned(),
        retryable: error.is_retryable(),
        retry_after_ms: error.retry_hint().map_or(0, millis_to_proto),
        fields: error.context().iter().map(|(k, v)| ((*k).to_owned(), v.clone())).collect(),
    }
}

/// The reply to a call on a connection without a hello.
pub fn hello_required() -> v1::ErrorDetail {
    v1::ErrorDetail {
        kind: HELLO_REQUIRED.to_owned(),
        message: "the first call on a connection must be hello".to_owned(),
        retryable: true,
        retry_after_ms: 0,
        fields: Default::default(),
    }
}

/// The status of a failed gRPC call: the nearest gRPC code and a readable message for any client, and the details in the
/// trailer for the SDK.
pub fn status_from_detail(detail: &v1::ErrorDetail) -> tonic::Status {
    let code = match KINDS.iter().find(|(kind, _)| kind.word() == detail.kind) {
        Some((_, code)) => *code,
        None if detail.kind == HELLO_REQUIRED => Code::FailedPrecondition,
        None => Code::Unknown,
    };
    let mut fields: Vec<_> = detail.fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
    fields.sort();
    let fields = if fields.is_empty() { String::new() } else { format!(" ({})", fields.join(", ")) };
    let mut status = tonic::Status::new(code, format!("{}: {}{fields}", detail.kind, detail.message));
    status.metadata_mut().insert_bin(ERROR_DETAIL_KEY, MetadataValue::from_bytes(&detail.encode_to_vec()));
    status
}

/// The status of a gRPC call that failed with an error of the store.
pub fn status_from_error(error: &Error) -> tonic::Status {
    status_from_detail(&error_to_proto(error))
}

/// The details in the trailer of a failed call, if there are any.
pub fn detail_from_status(status: &tonic::Status) -> Option<v1::ErrorDetail> {
    let bytes = status.metadata().get_bin(ERROR_DETAIL_KEY)?.to_bytes().ok()?;
    v1::ErrorDetail::decode(bytes).ok()
}

#[cfg(test)]
mod tests;
