// A program that uses every item of kvkeep-client, and every type of kvkeep-core and kvkeep-wire that these items name.
// It builds the structs, matches the enums and implements the traits. Generated types (`proto`) grow with the protocol,
// so it builds messages from another value, ends their matches with `_`, and leaves the services to the check of proto/.
// Written by `make record-release`. Do not edit it.
use kvkeep_client::admin::Admin as _; // kvkeep_client::admin::Admin
fn _1<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::StatusReply>> + Send { <kvkeep_client::Admin>::status(a0, a1) } // kvkeep_client::Admin::status
fn _2<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::NamespaceInfo>>> + Send { <kvkeep_client::Admin>::namespaces(a0, a1) } // kvkeep_client::Admin::namespaces
fn _3<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::TenantInfo>>> + Send { <kvkeep_client::Admin>::tenants(a0, a1) } // kvkeep_client::Admin::tenants
fn _4<'s>(a0: &'s kvkeep_client::Admin, a1: &str, a2: Option<u64>, a3: Option<u64>, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::set_quota(a0, a1, a2, a3, a4) } // kvkeep_client::Admin::set_quota
fn _5<'s>(a0: &'s kvkeep_client::Admin, a1: u32, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ListLeasesReply>> + Send { <kvkeep_client::Admin>::leases(a0, a1, a2) } // kvkeep_client::Admin::leases
fn _6<'s>(a0: &'s kvkeep_client::Admin, a1: kvkeep_core::Tier, a2: std::time::Duration, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ScrubReply>> + Send { <kvkeep_client::Admin>::scrub(a0, a1, a2, a3) } // kvkeep_client::Admin::scrub
fn _7<'s>(a0: &'s kvkeep_client::Admin, a1: bool, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::FsckReply>> + Send { <kvkeep_client::Admin>::fsck(a0, a1, a2) } // kvkeep_client::Admin::fsck
fn _8<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::NodeInfo>>> + Send { <kvkeep_client::Admin>::nodes(a0, a1) } // kvkeep_client::Admin::nodes
fn _9<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::NodeInfo>>> + Send { <kvkeep_client::Admin>::nodes_with_usage(a0, a1) } // kvkeep_client::Admin::nodes_with_usage
fn _10<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ShowNodeReply>> + Send { <kvkeep_client::Admin>::node(a0, a1, a2) } // kvkeep_client::Admin::node
fn _11<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ClusterStatusReply>> + Send { <kvkeep_client::Admin>::cluster(a0, a1) } // kvkeep_client::Admin::cluster
fn _12<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::CheckRdmaReply>> + Send { <kvkeep_client::Admin>::check_rdma(a0, a1, a2) } // kvkeep_client::Admin::check_rdma
fn _13<'s>(a0: &'s kvkeep_client::Admin, a1: kvkeep_client::proto::ReportGpuRequest, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::report_gpu(a0, a1, a2) } // kvkeep_client::Admin::report_gpu
fn _14<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ArchiveStatusReply>> + Send { <kvkeep_client::Admin>::archive(a0, a1) } // kvkeep_client::Admin::archive
fn _15<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::ArchivedSessionInfo>>> + Send { <kvkeep_client::Admin>::archived_sessions(a0, a1) } // kvkeep_client::Admin::archived_sessions
fn _16<'s>(a0: &'s kvkeep_client::Admin, a1: Option<&str>, a2: &str, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ListArchiveReply>> + Send { <kvkeep_client::Admin>::archive_page(a0, a1, a2, a3) } // kvkeep_client::Admin::archive_page
fn _17<'s>(a0: &'s kvkeep_client::Admin, a1: &str, a2: Option<&str>, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::RestoreArchivedReply>> + Send { <kvkeep_client::Admin>::restore_archived(a0, a1, a2, a3) } // kvkeep_client::Admin::restore_archived
fn _18<'s>(a0: &'s kvkeep_client::Admin, a1: &[String], a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::PruneArchiveReply>> + Send { <kvkeep_client::Admin>::prune_archive(a0, a1, a2) } // kvkeep_client::Admin::prune_archive
fn _19<'s>(a0: &'s kvkeep_client::Admin, a1: &[String], a2: bool, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::PruneArchiveReply>> + Send { <kvkeep_client::Admin>::prune_copies(a0, a1, a2, a3) } // kvkeep_client::Admin::prune_copies
fn _20<'s>(a0: &'s kvkeep_client::Admin, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::PruneArchiveReply>> + Send { <kvkeep_client::Admin>::prune_orphans(a0, a1, a2) } // kvkeep_client::Admin::prune_orphans
fn _21<'s>(a0: &'s kvkeep_client::Admin, a1: bool, a2: &str, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::CheckArchiveReply>> + Send { <kvkeep_client::Admin>::check_archive(a0, a1, a2, a3) } // kvkeep_client::Admin::check_archive
fn _22<'s>(a0: &'s kvkeep_client::Admin, a1: Option<&str>, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::AcceptLossReply>> + Send { <kvkeep_client::Admin>::accept_loss(a0, a1, a2) } // kvkeep_client::Admin::accept_loss
fn _23<'s>(a0: &'s kvkeep_client::Admin, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::take_over_archive(a0, a1) } // kvkeep_client::Admin::take_over_archive
fn _24<'s>(a0: &'s kvkeep_client::Admin, a1: bool, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::proto::MasterKeyUse>>> + Send { <kvkeep_client::Admin>::master_keys(a0, a1, a2) } // kvkeep_client::Admin::master_keys
fn _25<'s>(a0: &'s kvkeep_client::Admin, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u64>> + Send { <kvkeep_client::Admin>::delete_keys(a0, a1, a2) } // kvkeep_client::Admin::delete_keys
fn _26<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::remove_node(a0, a1, a2) } // kvkeep_client::Admin::remove_node
fn _27<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::force_remove_node(a0, a1, a2) } // kvkeep_client::Admin::force_remove_node
fn _28<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Admin>::restore_node(a0, a1, a2) } // kvkeep_client::Admin::restore_node
fn _29<'s>(a0: &'s kvkeep_client::Admin, a1: u64, a2: bool, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u64>> + Send { <kvkeep_client::Admin>::drain_node(a0, a1, a2, a3) } // kvkeep_client::Admin::drain_node
fn _30(a0: kvkeep_client::Admin) -> impl Send + Sync + Unpin + Clone { a0 } // traits of kvkeep_client::Admin
use kvkeep_client::block_protocol::breaker::BreakerState as _; // kvkeep_client::block_protocol::breaker::BreakerState
fn _32(a0: kvkeep_client::BreakerState) { use kvkeep_client::BreakerState as E; match a0 { E::Closed | E::Open | E::HalfOpen => () } } // kvkeep_client::BreakerState
fn _33(a0: kvkeep_client::BreakerState) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + serde::ser::Serialize { a0 } // traits of kvkeep_client::BreakerState
use kvkeep_client::block_protocol::faults::Fault as _; // kvkeep_client::block_protocol::faults::Fault
fn _35(a0: kvkeep_client::Fault) { use kvkeep_client::Fault as E; match a0 { E::None | E::Refused | E::Silent | E::Miss => () } } // kvkeep_client::Fault
fn _36(a0: kvkeep_client::Fault) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::Fault
use kvkeep_client::budget::RetryBudget as _; // kvkeep_client::budget::RetryBudget
fn _38(a0: f64, a1: u32, a2: u32, a3: std::time::Duration, a4: std::time::Duration) -> kvkeep_client::RetryBudget { kvkeep_client::RetryBudget { ratio: a0, burst: a1, max_attempts: a2, backoff_first: a3, max_backoff: a4 } } // kvkeep_client::RetryBudget
fn _39(a0: kvkeep_client::RetryBudget) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Default { a0 } // traits of kvkeep_client::RetryBudget
use kvkeep_client::call::Call as _; // kvkeep_client::call::Call
fn _41(a0: kvkeep_core::RequestId, a1: Option<std::time::Duration>, a2: kvkeep_core::RequestInfo, a3: Option<kvkeep_core::Instant>, a4: String, a5: u32, a6: u32, a7: String, a8: Option<kvkeep_client::region::staging::DeviceOrder>) -> kvkeep_client::Call { kvkeep_client::Call { request_id: a0, deadline: a1, info: a2, policy_clock: a3, label: a4, compute_us_per_token: a5, late_lookups: a6, traceparent: a7, order: a8 } } // kvkeep_client::Call
fn _42(a0: kvkeep_core::RequestId) -> kvkeep_client::Call { <kvkeep_client::Call>::of(a0) } // kvkeep_client::Call::of
fn _43(a0: kvkeep_client::Call, a1: std::time::Duration) -> kvkeep_client::Call { <kvkeep_client::Call>::within(a0, a1) } // kvkeep_client::Call::within
fn _44(a0: kvkeep_client::Call) -> kvkeep_client::Call { <kvkeep_client::Call>::uncounted(a0) } // kvkeep_client::Call::uncounted
fn _45(a0: kvkeep_client::Call) -> kvkeep_client::Call { <kvkeep_client::Call>::reported(a0) } // kvkeep_client::Call::reported
fn _46(a0: kvkeep_client::Call) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::Call
use kvkeep_client::client::Client as _; // kvkeep_client::client::Client
fn _48<'s>(a0: &'s kvkeep_client::Client) -> kvkeep_client::Admin { <kvkeep_client::Client>::admin(a0) } // kvkeep_client::Client::admin
fn _49(a0: kvkeep_client::ClientConfig) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::Client>> + Send { <kvkeep_client::Client>::connect(a0) } // kvkeep_client::Client::connect
fn _50(a0: kvkeep_client::ClientConfig) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::Client>> + Send { <kvkeep_client::Client>::connect_control(a0) } // kvkeep_client::Client::connect_control
fn _51(a0: kvkeep_client::ClientConfig) -> kvkeep_client::Result<kvkeep_client::Client> { <kvkeep_client::Client>::lazy(a0) } // kvkeep_client::Client::lazy
fn _52<'s>(a0: &'s kvkeep_client::Client) -> Option<kvkeep_client::Route> { <kvkeep_client::Client>::route(a0) } // kvkeep_client::Client::route
fn _53<'s>(a0: &'s kvkeep_client::Client) -> kvkeep_client::BreakerState { <kvkeep_client::Client>::breaker(a0) } // kvkeep_client::Client::breaker
fn _54<'s>(a0: &'s kvkeep_client::Client, a1: kvkeep_client::Fault) -> () { <kvkeep_client::Client>::inject(a0, a1) } // kvkeep_client::Client::inject
fn _55<'s>(a0: &'s kvkeep_client::Client) -> std::sync::Arc<kvkeep_client::Hello> { <kvkeep_client::Client>::hello(a0) } // kvkeep_client::Client::hello
fn _56<'s>(a0: &'s kvkeep_client::Client) -> u64 { <kvkeep_client::Client>::server_epoch(a0) } // kvkeep_client::Client::server_epoch
fn _57<'s>(a0: &'s kvkeep_client::Client) -> &'s kvkeep_client::ClientConfig { <kvkeep_client::Client>::config(a0) } // kvkeep_client::Client::config
fn _58<'s>(a0: &'s kvkeep_client::Client) -> kvkeep_client::Counters { <kvkeep_client::Client>::counters(a0) } // kvkeep_client::Client::counters
fn _59<'s>(a0: &'s kvkeep_client::Client, a1: &[kvkeep_core::LeaseId], a2: &[kvkeep_core::RequestId], a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u32>> + Send { <kvkeep_client::Client>::release(a0, a1, a2, a3) } // kvkeep_client::Client::release
fn _60<'s>(a0: &'s kvkeep_client::Client, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::StatsReply>> + Send { <kvkeep_client::Client>::stats(a0, a1) } // kvkeep_client::Client::stats
fn _61<'s>(a0: &'s kvkeep_client::Client, a1: &kvkeep_core::RequestId, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ExplainReply>> + Send { <kvkeep_client::Client>::explain_request(a0, a1, a2) } // kvkeep_client::Client::explain_request
fn _62<'s>(a0: &'s kvkeep_client::Client, a1: &kvkeep_client::Watch, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::EventStream>> + Send { <kvkeep_client::Client>::watch_events(a0, a1, a2) } // kvkeep_client::Client::watch_events
fn _63<'s>(a0: &'s kvkeep_client::Client, a1: &str, a2: &kvkeep_core::KvLayout, a3: &str) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::Namespace>> + Send { <kvkeep_client::Client>::register_namespace(a0, a1, a2, a3) } // kvkeep_client::Client::register_namespace
fn _64<'s>(a0: &'s kvkeep_client::Client, a1: &str, a2: &kvkeep_core::KvLayout, a3: &str) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::Namespace>> + Send { <kvkeep_client::Client>::restore_namespace(a0, a1, a2, a3) } // kvkeep_client::Client::restore_namespace
fn _65<'s>(a0: &'s kvkeep_client::Client, a1: kvkeep_core::NamespaceId, a2: bool, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Client>::remove_namespace(a0, a1, a2, a3) } // kvkeep_client::Client::remove_namespace
fn _66<'s>(a0: &'s kvkeep_client::Client, a1: kvkeep_core::Handle) -> kvkeep_client::Namespace { <kvkeep_client::Client>::attach(a0, a1) } // kvkeep_client::Client::attach
fn _67<'s>(a0: &'s kvkeep_client::Client, a1: kvkeep_core::LeaseId, a2: &kvkeep_client::Call) -> impl Future<Output = ()> + Send { <kvkeep_client::Client>::post_release(a0, a1, a2) } // kvkeep_client::Client::post_release
fn _68<'s>(a0: &'s kvkeep_client::Client) -> impl Future<Output = kvkeep_client::Result<std::time::Duration>> + Send { <kvkeep_client::Client>::ping(a0) } // kvkeep_client::Client::ping
fn _69<'s>(a0: &'s kvkeep_client::Client, a1: std::time::Duration) -> impl Future<Output = bool> + Send { <kvkeep_client::Client>::settle(a0, a1) } // kvkeep_client::Client::settle
fn _70<'s>(a0: &'s kvkeep_client::Client, a1: &kvkeep_client::Region) -> impl Future<Output = kvkeep_client::Result<bool>> + Send { <kvkeep_client::Client>::register(a0, a1) } // kvkeep_client::Client::register
fn _71<'s>(a0: &'s kvkeep_client::Client, a1: &kvkeep_client::Region, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Client>::unregister(a0, a1, a2) } // kvkeep_client::Client::unregister
fn _72(a0: kvkeep_client::Client) -> impl Send + Sync + Unpin + Clone { a0 } // traits of kvkeep_client::Client
use kvkeep_client::config::ClientConfig as _; // kvkeep_client::config::ClientConfig
fn _74(a0: String, a1: Option<String>, a2: Option<String>, a3: Option<std::path::PathBuf>, a4: Option<String>, a5: String, a6: kvkeep_core::InstanceId, a7: usize, a8: std::time::Duration, a9: std::time::Duration, a10: kvkeep_client::RetryBudget, a11: kvkeep_client::TransportPreference, a12: kvkeep_client::OnUnreachable, a13: std::time::Duration, a14: usize) -> kvkeep_client::ClientConfig { kvkeep_client::ClientConfig { endpoint: a0, token: a1, tenant: a2, ca_file: a3, ca_pem: a4, name: a5, instance: a6, connections: a7, deadline: a8, connect_timeout: a9, retry: a10, transport: a11, on_unreachable: a12, liveness_timeout: a13, block_connections: a14 } } // kvkeep_client::ClientConfig
fn _75() -> kvkeep_client::ClientConfig { <kvkeep_client::ClientConfig>::from_env() } // kvkeep_client::ClientConfig::from_env
fn _76(a0: impl Into<String>) -> kvkeep_client::ClientConfig { <kvkeep_client::ClientConfig>::to(a0) } // kvkeep_client::ClientConfig::to
fn _77<'s>(a0: &'s kvkeep_client::ClientConfig) -> String { <kvkeep_client::ClientConfig>::public_endpoint(a0) } // kvkeep_client::ClientConfig::public_endpoint
fn _78<'s>(a0: &'s kvkeep_client::ClientConfig) -> kvkeep_client::Result<()> { <kvkeep_client::ClientConfig>::check(a0) } // kvkeep_client::ClientConfig::check
fn _79(a0: kvkeep_client::ClientConfig) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Default + std::fmt::Debug { a0 } // traits of kvkeep_client::ClientConfig
use kvkeep_client::config::DEFAULT_ENDPOINT as _; // kvkeep_client::config::DEFAULT_ENDPOINT
const _: &&str = &kvkeep_client::config::DEFAULT_ENDPOINT; // kvkeep_client::config::DEFAULT_ENDPOINT
use kvkeep_client::config::LIVENESS_TIMEOUT as _; // kvkeep_client::config::LIVENESS_TIMEOUT
const _: &std::time::Duration = &kvkeep_client::config::LIVENESS_TIMEOUT; // kvkeep_client::config::LIVENESS_TIMEOUT
use kvkeep_client::config::MAX_CONNECTIONS as _; // kvkeep_client::config::MAX_CONNECTIONS
const _: &usize = &kvkeep_client::config::MAX_CONNECTIONS; // kvkeep_client::config::MAX_CONNECTIONS
use kvkeep_client::config::OnUnreachable as _; // kvkeep_client::config::OnUnreachable
fn _87(a0: kvkeep_client::OnUnreachable) { use kvkeep_client::OnUnreachable as E; match a0 { E::Misses | E::Errors => () } } // kvkeep_client::OnUnreachable
fn _88(a0: kvkeep_client::OnUnreachable) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::OnUnreachable
use kvkeep_client::config::Route as _; // kvkeep_client::config::Route
fn _90(a0: kvkeep_client::Transport, a1: bool, a2: bool, a3: String, a4: String) -> kvkeep_client::Route { kvkeep_client::Route { transport: a0, regions: a1, mapped: a2, to: a3, why: a4 } } // kvkeep_client::Route
fn _91(a0: kvkeep_client::Route) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq + serde::ser::Serialize { a0 } // traits of kvkeep_client::Route
use kvkeep_client::config::Transport as _; // kvkeep_client::config::Transport
fn _93(a0: kvkeep_client::Transport) { use kvkeep_client::Transport as E; match a0 { E::Socket | E::Port => () } } // kvkeep_client::Transport
const fn _94(a0: kvkeep_client::Transport) -> &'static str { <kvkeep_client::Transport>::word(a0) } // kvkeep_client::Transport::word
fn _95(a0: kvkeep_client::Transport) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize { a0 } // traits of kvkeep_client::Transport
use kvkeep_client::config::TransportPreference as _; // kvkeep_client::config::TransportPreference
fn _97(a0: kvkeep_client::Transport) -> kvkeep_client::TransportPreference { kvkeep_client::TransportPreference::Only { 0: a0 } } // kvkeep_client::TransportPreference::Only
fn _98(a0: kvkeep_client::TransportPreference) { use kvkeep_client::TransportPreference as E; match a0 { E::Fastest | E::Only { .. } => () } } // kvkeep_client::TransportPreference
fn _99(a0: kvkeep_client::TransportPreference) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::TransportPreference
use kvkeep_client::connection::Hello as _; // kvkeep_client::connection::Hello
fn _101(a0: String, a1: u64, a2: String, a3: String, a4: kvkeep_client::Limits, a5: u16, a6: String, a7: bool, a8: bool, a9: Vec<String>, a10: bool) -> kvkeep_client::Hello { kvkeep_client::Hello { server: a0, server_epoch: a1, tenant: a2, node: a3, limits: a4, block_port: a5, unix_socket: a6, may_map: a7, may_register: a8, features: a9, whole_put: a10 } } // kvkeep_client::Hello
fn _102(a0: kvkeep_client::Hello) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::Hello
use kvkeep_client::connection::Limits as _; // kvkeep_client::connection::Limits
fn _104(a0: usize, a1: usize, a2: u64, a3: usize, a4: std::time::Duration, a5: u32) -> kvkeep_client::Limits { kvkeep_client::Limits { max_batch_keys: a0, max_lookup_queries: a1, max_part_bytes: a2, max_chunk_bytes: a3, max_deadline: a4, max_runs: a5 } } // kvkeep_client::Limits
fn _105(a0: kvkeep_client::Limits) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::Limits
use kvkeep_client::embedded::LocalEndpoint as _; // kvkeep_client::embedded::LocalEndpoint
fn _107<'s>(a0: &'s kvkeep_client::LocalEndpoint) -> &'s std::path::Path { <kvkeep_client::LocalEndpoint>::folder(a0) } // kvkeep_client::LocalEndpoint::folder
fn _108<'s>(a0: &'s kvkeep_client::LocalEndpoint) -> std::path::PathBuf { <kvkeep_client::LocalEndpoint>::socket(a0) } // kvkeep_client::LocalEndpoint::socket
fn _109(a0: kvkeep_client::LocalEndpoint) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug + std::str::FromStr<Err = kvkeep_client::Error> { a0 } // traits of kvkeep_client::LocalEndpoint
use kvkeep_client::embedded::KVKEEPD_VARIABLE as _; // kvkeep_client::embedded::KVKEEPD_VARIABLE
const _: &&str = &kvkeep_client::embedded::KVKEEPD_VARIABLE; // kvkeep_client::embedded::KVKEEPD_VARIABLE
use kvkeep_client::embedded::ensure as _; // kvkeep_client::embedded::ensure
fn _113(a0: &kvkeep_client::LocalEndpoint) -> impl Future<Output = kvkeep_client::Result<std::path::PathBuf>> + Send { kvkeep_client::embedded::ensure(a0) } // kvkeep_client::embedded::ensure
use kvkeep_client::embedded::MAX_START as _; // kvkeep_client::embedded::MAX_START
const _: &std::time::Duration = &kvkeep_client::embedded::MAX_START; // kvkeep_client::embedded::MAX_START
use kvkeep_client::engine::Engine as _; // kvkeep_client::engine::Engine
fn _117<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::LookupQuery, a2: &kvkeep_client::Call) -> kvkeep_client::Result<kvkeep_client::CachedPrefix> { <kvkeep_client::Engine>::lookup(a0, a1, a2) } // kvkeep_client::Engine::lookup
fn _118<'s>(a0: &'s kvkeep_client::Engine, a1: Vec<kvkeep_client::LookupQuery>, a2: &kvkeep_client::Call) -> kvkeep_client::Result<Vec<kvkeep_client::Result<kvkeep_client::CachedPrefix>>> { <kvkeep_client::Engine>::lookup_many(a0, a1, a2) } // kvkeep_client::Engine::lookup_many
fn _119<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::LookupQuery, a2: &kvkeep_client::Call) -> kvkeep_client::Result<kvkeep_client::MappedPrefix> { <kvkeep_client::Engine>::lookup_mapped(a0, a1, a2) } // kvkeep_client::Engine::lookup_mapped
fn _120<'s>(a0: &'s kvkeep_client::Engine, a1: Vec<bytes::Bytes>, a2: Option<std::time::Duration>, a3: &kvkeep_client::Call) -> kvkeep_client::Result<(Option<kvkeep_client::Lease>, Vec<kvkeep_core::PartStatus>)> { <kvkeep_client::Engine>::lease(a0, a1, a2, a3) } // kvkeep_client::Engine::lease
fn _121<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_core::LeaseId, a2: Option<std::time::Duration>, a3: &kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::Lease>> { <kvkeep_client::Engine>::renew(a0, a1, a2, a3) } // kvkeep_client::Engine::renew
fn _122<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::Lease) -> kvkeep_client::Result<()> { <kvkeep_client::Engine>::keep_renewed(a0, a1) } // kvkeep_client::Engine::keep_renewed
fn _123<'s>(a0: &'s kvkeep_client::Engine, a1: Vec<bytes::Bytes>, a2: &kvkeep_client::Call) -> kvkeep_client::Result<u32> { <kvkeep_client::Engine>::touch(a0, a1, a2) } // kvkeep_client::Engine::touch
fn _124<'s>(a0: &'s kvkeep_client::Engine, a1: Vec<kvkeep_core::LeaseId>, a2: Vec<kvkeep_core::RequestId>) -> kvkeep_client::Result<()> { <kvkeep_client::Engine>::release(a0, a1, a2) } // kvkeep_client::Engine::release
fn _125<'s>(a0: &'s kvkeep_client::Engine, a1: Option<&kvkeep_client::CachedPrefix>, a2: kvkeep_client::PromptOutcome) -> kvkeep_client::Result<()> { <kvkeep_client::Engine>::report_prompt(a0, a1, a2) } // kvkeep_client::Engine::report_prompt
fn _126<'s>(a0: &'s kvkeep_client::Engine, a1: Vec<kvkeep_client::GetItem>, a2: Vec<kvkeep_client::MemorySlice>, a3: Option<kvkeep_core::LeaseId>, a4: &kvkeep_client::Call) -> kvkeep_client::Result<Vec<kvkeep_client::GetResult>> { <kvkeep_client::Engine>::get(a0, a1, a2, a3, a4) } // kvkeep_client::Engine::get
fn _127<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::Put<kvkeep_client::MemorySlice>, a2: &kvkeep_client::Call) -> kvkeep_client::Result<Vec<kvkeep_client::PartOutcome>> { <kvkeep_client::Engine>::put(a0, a1, a2) } // kvkeep_client::Engine::put
fn _128<'s>(a0: &'s kvkeep_client::Engine, a1: std::time::Duration) -> kvkeep_client::Result<bool> { <kvkeep_client::Engine>::settle(a0, a1) } // kvkeep_client::Engine::settle
fn _129<'s>(a0: &'s kvkeep_client::Engine, a1: std::time::Duration) -> kvkeep_client::Result<bool> { <kvkeep_client::Engine>::ready(a0, a1) } // kvkeep_client::Engine::ready
fn _130<'s>(a0: &'s kvkeep_client::Engine, a1: &str, a2: &kvkeep_client::Call) -> kvkeep_client::Result<bool> { <kvkeep_client::Engine>::update_weights(a0, a1, a2) } // kvkeep_client::Engine::update_weights
fn _131<'s, T, F>(a0: &'s kvkeep_client::Engine, a1: &kvkeep_client::Call, a2: impl std::ops::FnOnce(kvkeep_client::Namespace, kvkeep_client::Call) -> F + Send + 'static) -> kvkeep_client::Result<T> where T: Send + 'static, F: Future<Output = kvkeep_client::Result<T>> + Send + 'static { <kvkeep_client::Engine>::with_namespace::<T, F>(a0, a1, a2) } // kvkeep_client::Engine::with_namespace
fn _132<'s>(a0: &'s kvkeep_client::Engine, a1: &kvkeep_client::Region, a2: std::time::Duration) -> kvkeep_client::Result<bool> { <kvkeep_client::Engine>::register(a0, a1, a2) } // kvkeep_client::Engine::register
fn _133<'s>(a0: &'s kvkeep_client::Engine) -> kvkeep_client::Result<kvkeep_client::engine::EngineCounters> { <kvkeep_client::Engine>::counters(a0) } // kvkeep_client::Engine::counters
fn _134<'s>(a0: &'s kvkeep_client::Engine) -> kvkeep_client::Result<kvkeep_client::engine::Description> { <kvkeep_client::Engine>::describe(a0) } // kvkeep_client::Engine::describe
fn _135<'s>(a0: &'s kvkeep_client::Engine, a1: bool, a2: bool, a3: u64, a4: &kvkeep_client::Call) -> kvkeep_client::Result<kvkeep_client::engine::Events> { <kvkeep_client::Engine>::watch_events(a0, a1, a2, a3, a4) } // kvkeep_client::Engine::watch_events
fn _136<'s>(a0: &'s kvkeep_client::Engine, a1: usize, a2: Vec<kvkeep_client::GetItem>, a3: Vec<kvkeep_client::MemorySlice>, a4: Option<kvkeep_core::LeaseId>, a5: kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::engine::Ticket>> { <kvkeep_client::Engine>::submit_get(a0, a1, a2, a3, a4, a5) } // kvkeep_client::Engine::submit_get
fn _137<'s>(a0: &'s kvkeep_client::Engine, a1: usize, a2: kvkeep_client::Put<kvkeep_client::MemorySlice>, a3: kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::engine::Ticket>> { <kvkeep_client::Engine>::submit_put(a0, a1, a2, a3) } // kvkeep_client::Engine::submit_put
fn _138<'s>(a0: &'s kvkeep_client::Engine, a1: usize, a2: Vec<kvkeep_client::LookupQuery>, a3: kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::engine::Ticket>> { <kvkeep_client::Engine>::submit_lookup(a0, a1, a2, a3) } // kvkeep_client::Engine::submit_lookup
fn _139<'s>(a0: &'s kvkeep_client::Engine, a1: usize, a2: usize) -> kvkeep_client::Result<Vec<kvkeep_client::engine::Completion>> { <kvkeep_client::Engine>::poll(a0, a1, a2) } // kvkeep_client::Engine::poll
fn _140<'s>(a0: &'s kvkeep_client::Engine, a1: usize, a2: usize, a3: std::time::Duration) -> kvkeep_client::Result<Vec<kvkeep_client::engine::Completion>> { <kvkeep_client::Engine>::wait(a0, a1, a2, a3) } // kvkeep_client::Engine::wait
fn _141<'s>(a0: &'s kvkeep_client::Engine, a1: usize) -> kvkeep_client::Result<std::os::fd::BorrowedFd<'s>> { <kvkeep_client::Engine>::event_fd(a0, a1) } // kvkeep_client::Engine::event_fd
fn _142<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::engine::Ticket) -> kvkeep_client::Result<bool> { <kvkeep_client::Engine>::cancel(a0, a1) } // kvkeep_client::Engine::cancel
fn _143<'s>(a0: &'s kvkeep_client::Engine, a1: &kvkeep_core::RequestId) -> kvkeep_client::Result<usize> { <kvkeep_client::Engine>::cancel_request(a0, a1) } // kvkeep_client::Engine::cancel_request
fn _144<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::engine::DeadlineKind) -> kvkeep_client::engine::EngineTransfers<'s> { <kvkeep_client::Engine>::transfers(a0, a1) } // kvkeep_client::Engine::transfers
fn _145(a0: kvkeep_client::EngineConfig) -> kvkeep_client::Result<kvkeep_client::Engine> { <kvkeep_client::Engine>::open(a0) } // kvkeep_client::Engine::open
fn _146(a0: kvkeep_client::EngineConfig) -> kvkeep_client::Result<kvkeep_client::Engine> { <kvkeep_client::Engine>::open_with_fixed_connections(a0) } // kvkeep_client::Engine::open_with_fixed_connections
fn _147<'s>(a0: &'s kvkeep_client::Engine) -> &'s kvkeep_client::EngineConfig { <kvkeep_client::Engine>::config(a0) } // kvkeep_client::Engine::config
fn _148<'s>(a0: &'s kvkeep_client::Engine) -> kvkeep_client::Result<kvkeep_core::InstanceId> { <kvkeep_client::Engine>::instance(a0) } // kvkeep_client::Engine::instance
fn _149<'s>(a0: &'s kvkeep_client::Engine, a1: kvkeep_client::Fault) -> kvkeep_client::Result<()> { <kvkeep_client::Engine>::inject(a0, a1) } // kvkeep_client::Engine::inject
fn _150(a0: kvkeep_client::Engine) -> impl Send + Sync + Unpin + std::panic::RefUnwindSafe + std::fmt::Debug { a0 } // traits of kvkeep_client::Engine
use kvkeep_client::engine::MAX_DEADLINE as _; // kvkeep_client::engine::MAX_DEADLINE
const _: &std::time::Duration = &kvkeep_client::engine::MAX_DEADLINE; // kvkeep_client::engine::MAX_DEADLINE
use kvkeep_client::engine::MAX_WAIT as _; // kvkeep_client::engine::MAX_WAIT
const _: &std::time::Duration = &kvkeep_client::engine::MAX_WAIT; // kvkeep_client::engine::MAX_WAIT
use kvkeep_client::engine::EngineConfig as _; // kvkeep_client::engine::EngineConfig
fn _156(a0: kvkeep_client::ClientConfig, a1: String, a2: kvkeep_core::KvLayout, a3: String, a4: usize, a5: usize) -> kvkeep_client::EngineConfig { kvkeep_client::EngineConfig { client: a0, namespace: a1, layout: a2, weights_id: a3, queues: a4, max_in_flight: a5 } } // kvkeep_client::EngineConfig
fn _157(a0: impl Into<String>, a1: kvkeep_core::KvLayout, a2: impl Into<String>) -> kvkeep_client::EngineConfig { <kvkeep_client::EngineConfig>::new(a0, a1, a2) } // kvkeep_client::EngineConfig::new
fn _158(a0: kvkeep_client::ClientConfig, a1: &str) -> kvkeep_client::Result<kvkeep_client::EngineConfig> { <kvkeep_client::EngineConfig>::of_existing(a0, a1) } // kvkeep_client::EngineConfig::of_existing
fn _159(a0: kvkeep_client::EngineConfig) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::EngineConfig
use kvkeep_client::engine::MAX_IN_FLIGHT as _; // kvkeep_client::engine::MAX_IN_FLIGHT
const _: &usize = &kvkeep_client::engine::MAX_IN_FLIGHT; // kvkeep_client::engine::MAX_IN_FLIGHT
use kvkeep_client::engine::MAX_QUEUES as _; // kvkeep_client::engine::MAX_QUEUES
const _: &usize = &kvkeep_client::engine::MAX_QUEUES; // kvkeep_client::engine::MAX_QUEUES
fn _164(a0: u32, a1: kvkeep_core::InstanceId, a2: String, a3: String, a4: Option<kvkeep_core::Handle>, a5: &'static str, a6: Option<String>, a7: Option<kvkeep_client::Route>, a8: Option<kvkeep_client::BreakerState>, a9: Option<(String, u64)>, a10: kvkeep_client::engine::EngineCounters, a11: kvkeep_client::Counters, a12: Vec<kvkeep_client::engine::QueueLengths>, a13: Vec<kvkeep_client::engine::RegionState>) -> kvkeep_client::engine::Description { kvkeep_client::engine::Description { process: a0, instance: a1, endpoint: a2, namespace: a3, handle: a4, status: a5, why: a6, route: a7, breaker: a8, server: a9, counters: a10, client: a11, queues: a12, regions: a13 } } // kvkeep_client::engine::Description
fn _165(a0: kvkeep_client::engine::Description) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_client::engine::Description
fn _166(a0: usize, a1: Option<u32>) -> kvkeep_client::engine::RegionState { kvkeep_client::engine::RegionState { bytes: a0, registered: a1 } } // kvkeep_client::engine::RegionState
fn _167(a0: kvkeep_client::engine::RegionState) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::engine::RegionState
fn _168<'s>(a0: &'s kvkeep_client::engine::Events, a1: std::time::Duration) -> kvkeep_client::Result<kvkeep_client::engine::NextEvents> { <kvkeep_client::engine::Events>::next_batch(a0, a1) } // kvkeep_client::engine::Events::next_batch
fn _169<'s>(a0: &'s kvkeep_client::engine::Events) -> () { <kvkeep_client::engine::Events>::close(a0) } // kvkeep_client::engine::Events::close
fn _170<'s>(a0: &'s kvkeep_client::engine::Events) -> bool { <kvkeep_client::engine::Events>::is_ended(a0) } // kvkeep_client::engine::Events::is_ended
fn _171(a0: kvkeep_client::engine::Events) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + std::fmt::Debug { a0 } // traits of kvkeep_client::engine::Events
fn _172(a0: kvkeep_client::proto::EventBatch) -> kvkeep_client::engine::NextEvents { kvkeep_client::engine::NextEvents::Batch { 0: a0 } } // kvkeep_client::engine::NextEvents::Batch
fn _173(a0: kvkeep_client::engine::NextEvents) { use kvkeep_client::engine::NextEvents as E; match a0 { E::Batch { .. } | E::Nothing | E::End => () } } // kvkeep_client::engine::NextEvents
fn _174(a0: kvkeep_client::engine::NextEvents) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + std::fmt::Debug { a0 } // traits of kvkeep_client::engine::NextEvents
use kvkeep_client::engine::pin_before_serving as _; // kvkeep_client::engine::pin_before_serving
fn _176(a0: &kvkeep_client::ClientConfig, a1: &std::sync::Arc<kvkeep_client::region::staging::StagedDevice>, a2: std::time::Duration) -> bool { kvkeep_client::engine::pin_before_serving(a0, a1, a2) } // kvkeep_client::engine::pin_before_serving
fn _177(a0: u64, a1: u64, a2: u64, a3: u64, a4: u64, a5: u64, a6: u64, a7: u64, a8: u64) -> kvkeep_client::engine::EngineCounters { kvkeep_client::engine::EngineCounters { submitted: a0, completed: a1, busy_refused: a2, cancelled: a3, lost: a4, in_doubt: a5, restarts: a6, forks: a7, releases_dropped: a8 } } // kvkeep_client::engine::EngineCounters
fn _178(a0: kvkeep_client::engine::EngineCounters) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq + serde::ser::Serialize { a0 } // traits of kvkeep_client::engine::EngineCounters
use kvkeep_client::engine::namespaces as _; // kvkeep_client::engine::namespaces
fn _180(a0: &kvkeep_client::ClientConfig, a1: std::time::Duration) -> kvkeep_client::Result<Vec<kvkeep_client::proto::NamespaceInfo>> { kvkeep_client::engine::namespaces(a0, a1) } // kvkeep_client::engine::namespaces
fn _181(a0: kvkeep_client::engine::Ticket, a1: kvkeep_core::RequestId, a2: bool, a3: kvkeep_client::engine::Outcome) -> kvkeep_client::engine::Completion { kvkeep_client::engine::Completion { ticket: a0, request_id: a1, cancelled: a2, outcome: a3 } } // kvkeep_client::engine::Completion
fn _182(a0: kvkeep_client::engine::Completion) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::engine::Completion
fn _183(a0: kvkeep_client::engine::DeadlineKind) { use kvkeep_client::engine::DeadlineKind as E; match a0 { E::Fixed | E::Sliding => (), _ => () } } // kvkeep_client::engine::DeadlineKind
fn _184(a0: kvkeep_client::engine::DeadlineKind) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::engine::DeadlineKind
fn _185(a0: Vec<kvkeep_client::GetResult>) -> kvkeep_client::engine::Outcome { kvkeep_client::engine::Outcome::Get { 0: a0 } } // kvkeep_client::engine::Outcome::Get
fn _186(a0: Vec<kvkeep_client::PartOutcome>) -> kvkeep_client::engine::Outcome { kvkeep_client::engine::Outcome::Put { 0: a0 } } // kvkeep_client::engine::Outcome::Put
fn _187(a0: Vec<kvkeep_client::Result<kvkeep_client::CachedPrefix>>) -> kvkeep_client::engine::Outcome { kvkeep_client::engine::Outcome::Lookup { 0: a0 } } // kvkeep_client::engine::Outcome::Lookup
fn _188(a0: kvkeep_client::Error) -> kvkeep_client::engine::Outcome { kvkeep_client::engine::Outcome::Invalid { 0: a0 } } // kvkeep_client::engine::Outcome::Invalid
fn _189(a0: kvkeep_client::engine::Outcome) { use kvkeep_client::engine::Outcome as E; match a0 { E::Get { .. } | E::Put { .. } | E::Lookup { .. } | E::Invalid { .. } => () } } // kvkeep_client::engine::Outcome
fn _190(a0: kvkeep_client::engine::Outcome) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::engine::Outcome
fn _191(a0: usize, a1: usize) -> kvkeep_client::engine::QueueLengths { kvkeep_client::engine::QueueLengths { in_flight: a0, waiting: a1 } } // kvkeep_client::engine::QueueLengths
fn _192(a0: kvkeep_client::engine::QueueLengths) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::engine::QueueLengths
fn _193(a0: kvkeep_client::engine::Ticket) -> u64 { <kvkeep_client::engine::Ticket>::to_bits(a0) } // kvkeep_client::engine::Ticket::to_bits
fn _194(a0: u64) -> kvkeep_client::engine::Ticket { <kvkeep_client::engine::Ticket>::from_bits(a0) } // kvkeep_client::engine::Ticket::from_bits
fn _195(a0: kvkeep_client::engine::Ticket) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord { a0 } // traits of kvkeep_client::engine::Ticket
use kvkeep_client::engine::EngineTransfers as _; // kvkeep_client::engine::EngineTransfers
fn _197(a0: kvkeep_client::engine::EngineTransfers<'_>, a1: Vec<kvkeep_client::GetItem>, a2: Vec<kvkeep_client::MemorySlice>, a3: Option<kvkeep_core::LeaseId>, a4: &kvkeep_client::Call) -> kvkeep_client::Result<Vec<kvkeep_client::GetResult>> { <kvkeep_client::engine::EngineTransfers<'_>>::get(a0, a1, a2, a3, a4) } // kvkeep_client::engine::EngineTransfers::get
fn _198(a0: kvkeep_client::engine::EngineTransfers<'_>, a1: kvkeep_client::Put<kvkeep_client::MemorySlice>, a2: &kvkeep_client::Call) -> kvkeep_client::Result<Vec<kvkeep_client::PartOutcome>> { <kvkeep_client::engine::EngineTransfers<'_>>::put(a0, a1, a2) } // kvkeep_client::engine::EngineTransfers::put
fn _199(a0: kvkeep_client::engine::EngineTransfers<'_>, a1: usize, a2: Vec<kvkeep_client::GetItem>, a3: Vec<kvkeep_client::MemorySlice>, a4: Option<kvkeep_core::LeaseId>, a5: kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::engine::Ticket>> { <kvkeep_client::engine::EngineTransfers<'_>>::submit_get(a0, a1, a2, a3, a4, a5) } // kvkeep_client::engine::EngineTransfers::submit_get
fn _200(a0: kvkeep_client::engine::EngineTransfers<'_>, a1: usize, a2: kvkeep_client::Put<kvkeep_client::MemorySlice>, a3: kvkeep_client::Call) -> kvkeep_client::Result<Option<kvkeep_client::engine::Ticket>> { <kvkeep_client::engine::EngineTransfers<'_>>::submit_put(a0, a1, a2, a3) } // kvkeep_client::engine::EngineTransfers::submit_put
fn _201<'a>(a0: kvkeep_client::engine::EngineTransfers<'a>) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug { a0 } // traits of kvkeep_client::engine::EngineTransfers
use kvkeep_client::error::Error as _; // kvkeep_client::error::Error
fn _203<'s>(a0: &'s kvkeep_client::Error) -> bool { <kvkeep_client::Error>::is_unreachable(a0) } // kvkeep_client::Error::is_unreachable
fn _204<'s>(a0: &'s kvkeep_client::Error) -> bool { <kvkeep_client::Error>::is_throttled(a0) } // kvkeep_client::Error::is_throttled
fn _205<'s>(a0: &'s kvkeep_client::Error) -> kvkeep_client::ErrorKind { <kvkeep_client::Error>::kind(a0) } // kvkeep_client::Error::kind
fn _206<'s>(a0: &'s kvkeep_client::Error) -> &'s str { <kvkeep_client::Error>::message(a0) } // kvkeep_client::Error::message
fn _207<'s>(a0: &'s kvkeep_client::Error) -> bool { <kvkeep_client::Error>::is_retryable(a0) } // kvkeep_client::Error::is_retryable
fn _208<'s>(a0: &'s kvkeep_client::Error) -> Option<std::time::Duration> { <kvkeep_client::Error>::retry_after(a0) } // kvkeep_client::Error::retry_after
fn _209<'s>(a0: &'s kvkeep_client::Error) -> bool { <kvkeep_client::Error>::may_have_run(a0) } // kvkeep_client::Error::may_have_run
fn _210<'s>(a0: &'s kvkeep_client::Error) -> impl Iterator<Item = (&'s str, &'s str)> { <kvkeep_client::Error>::context(a0) } // kvkeep_client::Error::context
fn _211(a0: kvkeep_client::Error) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug + std::fmt::Display + std::error::Error + From<kvkeep_core::Error> { a0 } // traits of kvkeep_client::Error
use kvkeep_client::error::ErrorKind as _; // kvkeep_client::error::ErrorKind
fn _213(a0: kvkeep_core::ErrorKind) -> kvkeep_client::ErrorKind { kvkeep_client::ErrorKind::Refused { 0: a0 } } // kvkeep_client::ErrorKind::Refused
fn _214(a0: kvkeep_client::ErrorKind) { use kvkeep_client::ErrorKind as E; match a0 { E::Refused { .. } | E::HelloRequired | E::Unreachable | E::Late | E::Cancelled | E::Protocol | E::Version => () } } // kvkeep_client::ErrorKind
const fn _215(a0: kvkeep_client::ErrorKind) -> &'static str { <kvkeep_client::ErrorKind>::word(a0) } // kvkeep_client::ErrorKind::word
fn _216(a0: kvkeep_client::ErrorKind) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash { a0 } // traits of kvkeep_client::ErrorKind
use kvkeep_client::error::Result as _; // kvkeep_client::error::Result
use kvkeep_client::Result as _; // kvkeep_client::Result
fn _219<T, E>(a0: kvkeep_client::Result<T, E>) -> std::result::Result<T, E> { a0 } // kvkeep_client::Result
use kvkeep_client::events::EventStream as _; // kvkeep_client::events::EventStream
fn _221<'s>(a0: &'s mut kvkeep_client::EventStream) -> impl Future<Output = Option<kvkeep_client::Result<kvkeep_client::proto::EventBatch>>> + Send { <kvkeep_client::EventStream>::next_batch(a0) } // kvkeep_client::EventStream::next_batch
fn _222(a0: kvkeep_client::EventStream) -> impl Send + Sync + Unpin { a0 } // traits of kvkeep_client::EventStream
use kvkeep_client::events::Watch as _; // kvkeep_client::events::Watch
fn _224(a0: Option<kvkeep_core::Handle>, a1: bool, a2: u64, a3: bool) -> kvkeep_client::Watch { kvkeep_client::Watch { handle: a0, snapshot: a1, after_sequence: a2, want_empty_batches: a3 } } // kvkeep_client::Watch
fn _225(a0: kvkeep_client::Watch) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::Watch
use kvkeep_client::get::item::GetItem as _; // kvkeep_client::get::item::GetItem
fn _227(a0: bytes::Bytes, a1: kvkeep_core::GroupId, a2: kvkeep_core::RankId, a3: u64, a4: u64, a5: Option<kvkeep_core::Version>) -> kvkeep_client::GetItem { kvkeep_client::GetItem { key: a0, group: a1, rank: a2, offset: a3, length: a4, version: a5 } } // kvkeep_client::GetItem
fn _228(a0: bytes::Bytes) -> kvkeep_client::GetItem { <kvkeep_client::GetItem>::of(a0) } // kvkeep_client::GetItem::of
fn _229(a0: bytes::Bytes, a1: kvkeep_core::GroupId, a2: kvkeep_core::RankId) -> kvkeep_client::GetItem { <kvkeep_client::GetItem>::part(a0, a1, a2) } // kvkeep_client::GetItem::part
fn _230(a0: kvkeep_client::GetItem) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::GetItem
use kvkeep_client::get::item::GetResult as _; // kvkeep_client::get::item::GetResult
fn _232(a0: kvkeep_core::PartStatus, a1: Option<kvkeep_core::MissReason>, a2: Option<std::time::Duration>, a3: bytes::Bytes, a4: usize, a5: u64, a6: Option<kvkeep_core::Version>, a7: Option<kvkeep_core::Tier>, a8: bool, a9: bool) -> kvkeep_client::GetResult { kvkeep_client::GetResult { status: a0, reason: a1, retry_after: a2, data: a3, len: a4, part_bytes: a5, version: a6, tier: a7, sums_ok: a8, in_doubt: a9 } } // kvkeep_client::GetResult
fn _233<'s>(a0: &'s kvkeep_client::GetResult) -> bool { <kvkeep_client::GetResult>::is_hit(a0) } // kvkeep_client::GetResult::is_hit
fn _234(a0: kvkeep_core::MissReason) -> kvkeep_client::GetResult { <kvkeep_client::GetResult>::miss(a0) } // kvkeep_client::GetResult::miss
fn _235(a0: kvkeep_client::GetResult) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::GetResult
use kvkeep_client::identity::Claim as _; // kvkeep_client::identity::Claim
fn _237<'a>(a0: kvkeep_client::identity::Claim<'a>) { let _: &kvkeep_client::identity::FormerId<'a> = &a0.former_id; let _: &bool = &a0.is_named; let _: &bool = &a0.update_weights; } // kvkeep_client::identity::Claim
fn _238<'a>(a0: &str, a1: &'a kvkeep_core::KvLayout, a2: &'a str, a3: &str, a4: &str) -> kvkeep_client::Result<kvkeep_client::identity::Claim<'a>> { <kvkeep_client::identity::Claim<'a>>::new(a0, a1, a2, a3, a4) } // kvkeep_client::identity::Claim::new
fn _239<'s, 'a>(a0: &'s kvkeep_client::identity::Claim<'a>, a1: &kvkeep_client::Client, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::identity::ClaimedNamespace>> + Send { <kvkeep_client::identity::Claim<'a>>::choose(a0, a1, a2) } // kvkeep_client::identity::Claim::choose
fn _240<'s, 'a>(a0: &'s kvkeep_client::identity::Claim<'a>, a1: &kvkeep_client::ClientConfig, a2: std::time::Duration) -> kvkeep_client::Result<kvkeep_client::identity::ClaimedNamespace> { <kvkeep_client::identity::Claim<'a>>::choose_blocking(a0, a1, a2) } // kvkeep_client::identity::Claim::choose_blocking
fn _241<'a>(a0: kvkeep_client::identity::Claim<'a>) -> impl Send + Sync + Unpin { a0 } // traits of kvkeep_client::identity::Claim
fn _242(a0: kvkeep_client::identity::ClaimedNamespace) { let _: &String = &a0.name; let _: &String = &a0.weights_id; let _: &String = &a0.owner; let _: &bool = &a0.is_inherited; let _: &Vec<String> = &a0.retired; let _: &Vec<String> = &a0.rivals; } // kvkeep_client::identity::ClaimedNamespace
fn _243(a0: kvkeep_client::identity::ClaimedNamespace) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::identity::ClaimedNamespace
use kvkeep_client::identity::FormerId as _; // kvkeep_client::identity::FormerId
fn _245<'a>(a0: kvkeep_client::identity::FormerId<'a>) -> &'a (dyn std::ops::Fn() -> kvkeep_client::Result<Option<String>> + Sync) { a0 } // kvkeep_client::identity::FormerId
use kvkeep_client::identity::MAX_STEM_BYTES as _; // kvkeep_client::identity::MAX_STEM_BYTES
const _: &usize = &kvkeep_client::identity::MAX_STEM_BYTES; // kvkeep_client::identity::MAX_STEM_BYTES
fn _248(a0: kvkeep_client::identity::FileStamp) { let _: &u64 = &a0.inode; let _: &u64 = &a0.bytes; let _: &i128 = &a0.modified; let _: &i128 = &a0.changed; } // kvkeep_client::identity::FileStamp
fn _249(a0: u64, a1: u64, a2: i128, a3: i128) -> kvkeep_client::identity::FileStamp { <kvkeep_client::identity::FileStamp>::new(a0, a1, a2, a3) } // kvkeep_client::identity::FileStamp::new
fn _250(a0: kvkeep_client::identity::FileStamp) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::identity::FileStamp
fn _251(a0: kvkeep_client::identity::WeightsFile) { let _: &std::path::PathBuf = &a0.path; let _: &kvkeep_client::identity::FileStamp = &a0.stamp; } // kvkeep_client::identity::WeightsFile
fn _252(a0: std::path::PathBuf, a1: kvkeep_client::identity::FileStamp) -> kvkeep_client::identity::WeightsFile { <kvkeep_client::identity::WeightsFile>::new(a0, a1) } // kvkeep_client::identity::WeightsFile::new
fn _253(a0: &std::path::Path) -> std::io::Result<kvkeep_client::identity::WeightsFile> { <kvkeep_client::identity::WeightsFile>::find(a0) } // kvkeep_client::identity::WeightsFile::find
fn _254<'s>(a0: &'s kvkeep_client::identity::WeightsFile) -> bool { <kvkeep_client::identity::WeightsFile>::is_unchanged(a0) } // kvkeep_client::identity::WeightsFile::is_unchanged
fn _255<'s>(a0: &'s kvkeep_client::identity::WeightsFile, a1: &str) -> std::io::Result<String> { <kvkeep_client::identity::WeightsFile>::sha256(a0, a1) } // kvkeep_client::identity::WeightsFile::sha256
fn _256(a0: kvkeep_client::identity::WeightsFile) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::identity::WeightsFile
fn _257(a0: &str, a1: kvkeep_client::identity::SketchEncoding, a2: kvkeep_client::identity::Sketch) -> kvkeep_client::identity::Probe { <kvkeep_client::identity::Probe>::new(a0, a1, a2) } // kvkeep_client::identity::Probe::new
fn _258(a0: usize) -> Vec<usize> { <kvkeep_client::identity::Probe>::late_lengths(a0) } // kvkeep_client::identity::Probe::late_lengths
fn _259<'s>(a0: &'s mut kvkeep_client::identity::Probe, a1: usize, a2: kvkeep_client::identity::Sketch) -> () { <kvkeep_client::identity::Probe>::add_late(a0, a1, a2) } // kvkeep_client::identity::Probe::add_late
fn _260<'s>(a0: &'s kvkeep_client::identity::Probe, a1: &kvkeep_client::Namespace, a2: f64, a3: f64, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::identity::ProbeDistance>>> + Send { <kvkeep_client::identity::Probe>::compare(a0, a1, a2, a3, a4) } // kvkeep_client::identity::Probe::compare
fn _261(a0: kvkeep_client::identity::Probe) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::identity::Probe
fn _262(a0: kvkeep_client::identity::ProbeDistance) { let _: &Option<usize> = &a0.length; let _: &f64 = &a0.distance; let _: &f64 = &a0.tolerance; } // kvkeep_client::identity::ProbeDistance
fn _263<'s>(a0: &'s kvkeep_client::identity::ProbeDistance) -> bool { <kvkeep_client::identity::ProbeDistance>::is_mismatch(a0) } // kvkeep_client::identity::ProbeDistance::is_mismatch
fn _264(a0: kvkeep_client::identity::ProbeDistance) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug { a0 } // traits of kvkeep_client::identity::ProbeDistance
fn _265(a0: &[Vec<f32>]) -> kvkeep_client::identity::Sketch { <kvkeep_client::identity::Sketch>::of(a0) } // kvkeep_client::identity::Sketch::of
fn _266(a0: &[Vec<f32>], a1: &[u8]) -> kvkeep_client::identity::Sketch { <kvkeep_client::identity::Sketch>::with_signs(a0, a1) } // kvkeep_client::identity::Sketch::with_signs
fn _267<'s>(a0: &'s mut kvkeep_client::identity::Sketch, a1: &kvkeep_client::identity::Sketch) -> () { <kvkeep_client::identity::Sketch>::merge(a0, a1) } // kvkeep_client::identity::Sketch::merge
fn _268<'s>(a0: &'s kvkeep_client::identity::Sketch, a1: &kvkeep_client::identity::Sketch) -> f64 { <kvkeep_client::identity::Sketch>::distance(a0, a1) } // kvkeep_client::identity::Sketch::distance
fn _269<'s>(a0: &'s kvkeep_client::identity::Sketch, a1: kvkeep_client::identity::SketchEncoding) -> String { <kvkeep_client::identity::Sketch>::encode(a0, a1) } // kvkeep_client::identity::Sketch::encode
fn _270(a0: &str, a1: kvkeep_client::identity::SketchEncoding) -> Option<kvkeep_client::identity::Sketch> { <kvkeep_client::identity::Sketch>::decode(a0, a1) } // kvkeep_client::identity::Sketch::decode
fn _271(a0: kvkeep_client::identity::Sketch) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::identity::Sketch
fn _272(a0: kvkeep_client::identity::SketchEncoding) { use kvkeep_client::identity::SketchEncoding as E; match a0 { E::Hex | E::Base85 => (), _ => () } } // kvkeep_client::identity::SketchEncoding
fn _273(a0: kvkeep_client::identity::SketchEncoding) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::identity::SketchEncoding
use kvkeep_client::lookup::CachedPrefix as _; // kvkeep_client::lookup::CachedPrefix
fn _275(a0: u32, a1: u64, a2: Option<kvkeep_client::Lease>, a3: Vec<kvkeep_core::PartStatus>, a4: Vec<Option<kvkeep_core::Tier>>, a5: kvkeep_client::proto::LoadEstimate, a6: Option<kvkeep_core::MissReason>) -> kvkeep_client::CachedPrefix { kvkeep_client::CachedPrefix { prefix_blocks: a0, prefix_tokens: a1, lease: a2, statuses: a3, tiers: a4, estimate: a5, reason: a6 } } // kvkeep_client::CachedPrefix
fn _276<'s>(a0: &'s kvkeep_client::CachedPrefix) -> Option<kvkeep_core::LeaseId> { <kvkeep_client::CachedPrefix>::lease_id(a0) } // kvkeep_client::CachedPrefix::lease_id
fn _277(a0: kvkeep_client::CachedPrefix) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq { a0 } // traits of kvkeep_client::CachedPrefix
use kvkeep_client::lookup::LookupQuery as _; // kvkeep_client::lookup::LookupQuery
fn _279(a0: Vec<bytes::Bytes>, a1: kvkeep_core::RequestId, a2: Option<std::time::Duration>, a3: bool, a4: bool, a5: Option<kvkeep_core::LeaseId>) -> kvkeep_client::LookupQuery { kvkeep_client::LookupQuery { keys: a0, request_id: a1, lease: a2, promote: a3, statuses: a4, release: a5 } } // kvkeep_client::LookupQuery
fn _280(a0: Vec<bytes::Bytes>) -> kvkeep_client::LookupQuery { <kvkeep_client::LookupQuery>::of(a0) } // kvkeep_client::LookupQuery::of
fn _281(a0: kvkeep_client::LookupQuery, a1: std::time::Duration) -> kvkeep_client::LookupQuery { <kvkeep_client::LookupQuery>::leased(a0, a1) } // kvkeep_client::LookupQuery::leased
fn _282(a0: kvkeep_client::LookupQuery) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::LookupQuery
use kvkeep_client::namespace::Lease as _; // kvkeep_client::namespace::Lease
fn _284(a0: kvkeep_core::LeaseId, a1: std::time::Duration, a2: u32) -> kvkeep_client::Lease { kvkeep_client::Lease { id: a0, ttl: a1, blocks: a2 } } // kvkeep_client::Lease
fn _285(a0: kvkeep_client::Lease) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::Lease
use kvkeep_client::namespace::Namespace as _; // kvkeep_client::namespace::Namespace
fn _287(a0: kvkeep_client::Namespace) { let _: &kvkeep_core::Handle = &a0.handle; let _: &bool = &a0.created; let _: &bool = &a0.weights_current; let _: &String = &a0.weights_id; } // kvkeep_client::Namespace
fn _288<'s>(a0: &'s kvkeep_client::Namespace, a1: &[kvkeep_client::GetItem], a2: Option<kvkeep_core::LeaseId>, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::GetResult>>> + Send { <kvkeep_client::Namespace>::get(a0, a1, a2, a3) } // kvkeep_client::Namespace::get
fn _289<'s>(a0: &'s kvkeep_client::Namespace, a1: &[kvkeep_client::GetItem], a2: &mut [&mut [u8]], a3: Option<kvkeep_core::LeaseId>, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::GetResult>>> + Send { <kvkeep_client::Namespace>::get_into(a0, a1, a2, a3, a4) } // kvkeep_client::Namespace::get_into
fn _290<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::LookupQuery, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::CachedPrefix>> + Send { <kvkeep_client::Namespace>::lookup(a0, a1, a2) } // kvkeep_client::Namespace::lookup
fn _291<'s>(a0: &'s kvkeep_client::Namespace, a1: &[kvkeep_client::LookupQuery], a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::Result<kvkeep_client::CachedPrefix>>>> + Send { <kvkeep_client::Namespace>::lookup_many(a0, a1, a2) } // kvkeep_client::Namespace::lookup_many
fn _292<'s>(a0: &'s kvkeep_client::Namespace) -> &'s kvkeep_client::Client { <kvkeep_client::Namespace>::client(a0) } // kvkeep_client::Namespace::client
fn _293<'s>(a0: &'s kvkeep_client::Namespace, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::Namespace>> + Send { <kvkeep_client::Namespace>::update_weights(a0, a1, a2) } // kvkeep_client::Namespace::update_weights
fn _294<'s>(a0: &'s kvkeep_client::Namespace, a1: &str, a2: Option<&str>, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Option<String>>> + Send { <kvkeep_client::Namespace>::note(a0, a1, a2, a3) } // kvkeep_client::Namespace::note
fn _295<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<std::collections::BTreeMap<String, String>>> + Send { <kvkeep_client::Namespace>::notes(a0, a1) } // kvkeep_client::Namespace::notes
fn _296<'s>(a0: &'s kvkeep_client::Namespace, a1: &[bytes::Bytes], a2: Option<std::time::Duration>, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(Option<kvkeep_client::Lease>, Vec<kvkeep_core::PartStatus>)>> + Send { <kvkeep_client::Namespace>::lease(a0, a1, a2, a3) } // kvkeep_client::Namespace::lease
fn _297<'s>(a0: &'s kvkeep_client::Namespace, a1: kvkeep_core::LeaseId, a2: Option<std::time::Duration>, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Option<kvkeep_client::Lease>>> + Send { <kvkeep_client::Namespace>::renew(a0, a1, a2, a3) } // kvkeep_client::Namespace::renew
fn _298<'s>(a0: &'s kvkeep_client::Namespace, a1: &[kvkeep_core::LeaseId], a2: &[kvkeep_core::RequestId], a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u32>> + Send { <kvkeep_client::Namespace>::release(a0, a1, a2, a3) } // kvkeep_client::Namespace::release
fn _299<'s>(a0: &'s kvkeep_client::Namespace, a1: &[bytes::Bytes], a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u32>> + Send { <kvkeep_client::Namespace>::touch(a0, a1, a2) } // kvkeep_client::Namespace::touch
fn _300<'s>(a0: &'s kvkeep_client::Namespace, a1: &[bytes::Bytes], a2: kvkeep_core::Tier, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::PrefetchReply>> + Send { <kvkeep_client::Namespace>::prefetch(a0, a1, a2, a3) } // kvkeep_client::Namespace::prefetch
fn _301<'s>(a0: &'s kvkeep_client::Namespace, a1: &[bytes::Bytes], a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::RemoveReply>> + Send { <kvkeep_client::Namespace>::remove(a0, a1, a2) } // kvkeep_client::Namespace::remove
fn _302<'s>(a0: &'s kvkeep_client::Namespace, a1: &bytes::Bytes, a2: &bytes::Bytes, a3: u32, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ListReply>> + Send { <kvkeep_client::Namespace>::list_page(a0, a1, a2, a3, a4) } // kvkeep_client::Namespace::list_page
fn _303<'s>(a0: &'s kvkeep_client::Namespace, a1: &bytes::Bytes, a2: usize, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(Vec<kvkeep_client::proto::BlockInfo>, bool)>> + Send { <kvkeep_client::Namespace>::list(a0, a1, a2, a3) } // kvkeep_client::Namespace::list
fn _304<'s>(a0: &'s kvkeep_client::Namespace, a1: &bytes::Bytes, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::proto::ExplainReply>> + Send { <kvkeep_client::Namespace>::explain(a0, a1, a2) } // kvkeep_client::Namespace::explain
fn _305<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::CachedPrefix, a2: kvkeep_client::PromptOutcome, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<()>> + Send { <kvkeep_client::Namespace>::report_prompt(a0, a1, a2, a3) } // kvkeep_client::Namespace::report_prompt
fn _306<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::Put, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::PartOutcome>>> + Send { <kvkeep_client::Namespace>::put(a0, a1, a2) } // kvkeep_client::Namespace::put
fn _307<'s>(a0: &'s kvkeep_client::Namespace) -> kvkeep_client::Sessions { <kvkeep_client::Namespace>::sessions(a0) } // kvkeep_client::Namespace::sessions
fn _308<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::LookupQuery, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::MappedPrefix>> + Send { <kvkeep_client::Namespace>::lookup_mapped(a0, a1, a2) } // kvkeep_client::Namespace::lookup_mapped
fn _309<'s>(a0: &'s kvkeep_client::Namespace, a1: &[kvkeep_client::GetItem], a2: &[kvkeep_client::MemorySlice], a3: Option<kvkeep_core::LeaseId>, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::GetResult>>> + Send { <kvkeep_client::Namespace>::get_into_region(a0, a1, a2, a3, a4) } // kvkeep_client::Namespace::get_into_region
fn _310<'s>(a0: &'s kvkeep_client::Namespace, a1: &kvkeep_client::Put<kvkeep_client::MemorySlice>, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::PartOutcome>>> + Send { <kvkeep_client::Namespace>::put_from(a0, a1, a2) } // kvkeep_client::Namespace::put_from
fn _311(a0: kvkeep_client::Namespace) -> impl Send + Sync + Unpin + Clone { a0 } // traits of kvkeep_client::Namespace
fn _312(a0: u32, a1: u32, a2: u32, a3: u32) -> kvkeep_client::PromptOutcome { kvkeep_client::PromptOutcome { blocks: a0, own: a1, requested: a2, loaded: a3 } } // kvkeep_client::PromptOutcome
fn _313(a0: kvkeep_client::PromptOutcome) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::PromptOutcome
use kvkeep_client::put::PartOutcome as _; // kvkeep_client::put::PartOutcome
fn _315(a0: kvkeep_core::Version, a1: kvkeep_core::Durability) -> kvkeep_client::PartOutcome { kvkeep_client::PartOutcome::Stored { version: a0, durability: a1 } } // kvkeep_client::PartOutcome::Stored
fn _316(a0: Option<kvkeep_core::Tier>, a1: kvkeep_core::Durability, a2: Option<kvkeep_core::Version>) -> kvkeep_client::PartOutcome { kvkeep_client::PartOutcome::AlreadyPresent { tier: a0, durability: a1, version: a2 } } // kvkeep_client::PartOutcome::AlreadyPresent
fn _317(a0: std::time::Duration) -> kvkeep_client::PartOutcome { kvkeep_client::PartOutcome::InProgressElsewhere { retry_after: a0 } } // kvkeep_client::PartOutcome::InProgressElsewhere
fn _318(a0: kvkeep_client::Error) -> kvkeep_client::PartOutcome { kvkeep_client::PartOutcome::Refused { 0: a0 } } // kvkeep_client::PartOutcome::Refused
fn _319(a0: kvkeep_client::PartOutcome) { use kvkeep_client::PartOutcome as E; match a0 { E::Stored { .. } | E::AlreadyPresent { .. } | E::InProgressElsewhere { .. } | E::Refused { .. } => () } } // kvkeep_client::PartOutcome
fn _320<'s>(a0: &'s kvkeep_client::PartOutcome) -> bool { <kvkeep_client::PartOutcome>::is_kept(a0) } // kvkeep_client::PartOutcome::is_kept
fn _321<'s>(a0: &'s kvkeep_client::PartOutcome) -> bool { <kvkeep_client::PartOutcome>::is_not_finite(a0) } // kvkeep_client::PartOutcome::is_not_finite
fn _322(a0: kvkeep_client::PartOutcome) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::PartOutcome
use kvkeep_client::put::Put as _; // kvkeep_client::put::Put
use kvkeep_client::Put as _; // kvkeep_client::Put
fn _325<D>(a0: Option<bytes::Bytes>, a1: u32, a2: Vec<kvkeep_client::PutBlock<D>>, a3: Option<kvkeep_core::Durability>, a4: kvkeep_client::Retention, a5: bool, a6: Option<std::time::Duration>, a7: i32) -> kvkeep_client::Put<D> { kvkeep_client::Put { parent: a0, first_block: a1, blocks: a2, durability: a3, retention: a4, unordered: a5, ttl: a6, priority: a7 } } // kvkeep_client::Put
fn _326<D>(a0: kvkeep_client::Put<D>) -> impl Send where D: Send { a0 } // traits of kvkeep_client::Put
fn _327<D>(a0: kvkeep_client::Put<D>) -> impl Sync where D: Sync { a0 } // traits of kvkeep_client::Put
fn _328<D>(a0: kvkeep_client::Put<D>) -> impl Unpin where D: Unpin { a0 } // traits of kvkeep_client::Put
fn _329<D>(a0: kvkeep_client::Put<D>) -> impl std::panic::UnwindSafe where D: std::panic::UnwindSafe { a0 } // traits of kvkeep_client::Put
fn _330<D>(a0: kvkeep_client::Put<D>) -> impl std::panic::RefUnwindSafe where D: std::panic::RefUnwindSafe { a0 } // traits of kvkeep_client::Put
fn _331<D: Clone>(a0: kvkeep_client::Put<D>) -> impl Clone { a0 } // traits of kvkeep_client::Put
fn _332<D: std::fmt::Debug>(a0: kvkeep_client::Put<D>) -> impl std::fmt::Debug { a0 } // traits of kvkeep_client::Put
fn _333<D: PartialEq>(a0: kvkeep_client::Put<D>) -> impl PartialEq { a0 } // traits of kvkeep_client::Put
fn _334<D: Eq>(a0: kvkeep_client::Put<D>) -> impl Eq { a0 } // traits of kvkeep_client::Put
fn _335<D>(a0: kvkeep_client::Put<D>) -> impl Default { a0 } // traits of kvkeep_client::Put
use kvkeep_client::put::PutBlock as _; // kvkeep_client::put::PutBlock
use kvkeep_client::PutBlock as _; // kvkeep_client::PutBlock
fn _338<D>(a0: bytes::Bytes, a1: Vec<kvkeep_client::PutPart<D>>, a2: Vec<u32>) -> kvkeep_client::PutBlock<D> { kvkeep_client::PutBlock { key: a0, parts: a1, token_ids: a2 } } // kvkeep_client::PutBlock
fn _339<D: kvkeep_client::put::PutData>(a0: bytes::Bytes, a1: D) -> kvkeep_client::PutBlock<D> { <kvkeep_client::PutBlock<D>>::of(a0, a1) } // kvkeep_client::PutBlock::of
fn _340<D>(a0: kvkeep_client::PutBlock<D>) -> impl Send where D: Send { a0 } // traits of kvkeep_client::PutBlock
fn _341<D>(a0: kvkeep_client::PutBlock<D>) -> impl Sync where D: Sync { a0 } // traits of kvkeep_client::PutBlock
fn _342<D>(a0: kvkeep_client::PutBlock<D>) -> impl Unpin where D: Unpin { a0 } // traits of kvkeep_client::PutBlock
fn _343<D>(a0: kvkeep_client::PutBlock<D>) -> impl std::panic::UnwindSafe where D: std::panic::UnwindSafe { a0 } // traits of kvkeep_client::PutBlock
fn _344<D>(a0: kvkeep_client::PutBlock<D>) -> impl std::panic::RefUnwindSafe where D: std::panic::RefUnwindSafe { a0 } // traits of kvkeep_client::PutBlock
fn _345<D: Clone>(a0: kvkeep_client::PutBlock<D>) -> impl Clone { a0 } // traits of kvkeep_client::PutBlock
fn _346<D: std::fmt::Debug>(a0: kvkeep_client::PutBlock<D>) -> impl std::fmt::Debug { a0 } // traits of kvkeep_client::PutBlock
fn _347<D: PartialEq>(a0: kvkeep_client::PutBlock<D>) -> impl PartialEq { a0 } // traits of kvkeep_client::PutBlock
fn _348<D: Eq>(a0: kvkeep_client::PutBlock<D>) -> impl Eq { a0 } // traits of kvkeep_client::PutBlock
fn _349<D>(a0: kvkeep_client::PutBlock<D>) -> impl Default { a0 } // traits of kvkeep_client::PutBlock
use kvkeep_client::put::PutPart as _; // kvkeep_client::put::PutPart
use kvkeep_client::PutPart as _; // kvkeep_client::PutPart
fn _352<D>(a0: kvkeep_core::GroupId, a1: kvkeep_core::RankId, a2: D) -> kvkeep_client::PutPart<D> { kvkeep_client::PutPart { group: a0, rank: a1, data: a2 } } // kvkeep_client::PutPart
fn _353<D>(a0: kvkeep_client::PutPart<D>) -> impl Send where D: Send { a0 } // traits of kvkeep_client::PutPart
fn _354<D>(a0: kvkeep_client::PutPart<D>) -> impl Sync where D: Sync { a0 } // traits of kvkeep_client::PutPart
fn _355<D>(a0: kvkeep_client::PutPart<D>) -> impl Unpin where D: Unpin { a0 } // traits of kvkeep_client::PutPart
fn _356<D>(a0: kvkeep_client::PutPart<D>) -> impl std::panic::UnwindSafe where D: std::panic::UnwindSafe { a0 } // traits of kvkeep_client::PutPart
fn _357<D>(a0: kvkeep_client::PutPart<D>) -> impl std::panic::RefUnwindSafe where D: std::panic::RefUnwindSafe { a0 } // traits of kvkeep_client::PutPart
fn _358<D: Clone>(a0: kvkeep_client::PutPart<D>) -> impl Clone { a0 } // traits of kvkeep_client::PutPart
fn _359<D: std::fmt::Debug>(a0: kvkeep_client::PutPart<D>) -> impl std::fmt::Debug { a0 } // traits of kvkeep_client::PutPart
fn _360<D: PartialEq>(a0: kvkeep_client::PutPart<D>) -> impl PartialEq { a0 } // traits of kvkeep_client::PutPart
fn _361<D: Eq>(a0: kvkeep_client::PutPart<D>) -> impl Eq { a0 } // traits of kvkeep_client::PutPart
use kvkeep_client::put::PutData as _; // kvkeep_client::put::PutData
const _: () = { #[derive(Clone, Debug)] struct Own; impl kvkeep_client::put::PutData for Own { fn byte_count(self: &Self) -> u64 { loop {} } fn bytes(self: &Self) -> bytes::Bytes { loop {} } fn shared_slice(self: &Self) -> Option<&kvkeep_client::MemorySlice> { loop {} } } }; // kvkeep_client::put::PutData
fn _364<'s, Own: kvkeep_client::put::PutData>(a0: &'s Own) -> u64 { <Own as kvkeep_client::put::PutData>::byte_count(a0) } // kvkeep_client::put::PutData::byte_count
fn _365<'s, Own: kvkeep_client::put::PutData>(a0: &'s Own) -> bytes::Bytes { <Own as kvkeep_client::put::PutData>::bytes(a0) } // kvkeep_client::put::PutData::bytes
fn _366<'s, Own: kvkeep_client::put::PutData>(a0: &'s Own) -> Option<&'s kvkeep_client::MemorySlice> { <Own as kvkeep_client::put::PutData>::shared_slice(a0) } // kvkeep_client::put::PutData::shared_slice
fn _367<'s, Own: kvkeep_client::put::PutData>(a0: &'s Own) -> Option<&'s kvkeep_client::ValueLayout> { <Own as kvkeep_client::put::PutData>::value_layout(a0) } // kvkeep_client::put::PutData::value_layout
use kvkeep_client::region::MemorySlice as _; // kvkeep_client::region::MemorySlice
fn _369(a0: kvkeep_client::MemorySlice, a1: kvkeep_client::MemorySlice) -> kvkeep_client::MemorySlice { <kvkeep_client::MemorySlice>::and(a0, a1) } // kvkeep_client::MemorySlice::and
fn _370(a0: kvkeep_client::MemorySlice, a1: Option<kvkeep_client::ValueLayout>) -> kvkeep_client::MemorySlice { <kvkeep_client::MemorySlice>::with_values(a0, a1) } // kvkeep_client::MemorySlice::with_values
fn _371<'s>(a0: &'s kvkeep_client::MemorySlice) -> u64 { <kvkeep_client::MemorySlice>::len(a0) } // kvkeep_client::MemorySlice::len
fn _372<'s>(a0: &'s kvkeep_client::MemorySlice) -> bool { <kvkeep_client::MemorySlice>::is_empty(a0) } // kvkeep_client::MemorySlice::is_empty
fn _373<'s>(a0: &'s kvkeep_client::MemorySlice) -> bool { <kvkeep_client::MemorySlice>::is_shared(a0) } // kvkeep_client::MemorySlice::is_shared
fn _374(a0: kvkeep_client::MemorySlice) -> impl Send + Sync + Unpin + kvkeep_client::put::PutData + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::MemorySlice
use kvkeep_client::region::Region as _; // kvkeep_client::region::Region
fn _376(a0: usize) -> kvkeep_client::Result<kvkeep_client::Region> { <kvkeep_client::Region>::new(a0) } // kvkeep_client::Region::new
fn _377(a0: std::os::fd::OwnedFd, a1: u64, a2: usize) -> kvkeep_client::Result<kvkeep_client::Region> { <kvkeep_client::Region>::from_descriptor(a0, a1, a2) } // kvkeep_client::Region::from_descriptor
fn _378(a0: &std::path::Path, a1: u64, a2: usize) -> kvkeep_client::Result<kvkeep_client::Region> { <kvkeep_client::Region>::open(a0, a1, a2) } // kvkeep_client::Region::open
fn _379(a0: std::ptr::NonNull<u8>, a1: usize, a2: kvkeep_client::MemoryOwner) -> kvkeep_client::Region { unsafe { <kvkeep_client::Region>::from_raw_parts(a0, a1, a2) } } // kvkeep_client::Region::from_raw_parts
fn _380(a0: std::sync::Arc<kvkeep_client::region::staging::StagedDevice>, a1: std::ptr::NonNull<u8>, a2: usize, a3: kvkeep_client::MemoryOwner) -> kvkeep_client::Region { unsafe { <kvkeep_client::Region>::on_device(a0, a1, a2, a3) } } // kvkeep_client::Region::on_device
fn _381<'s>(a0: &'s kvkeep_client::Region) -> bool { <kvkeep_client::Region>::is_on_device(a0) } // kvkeep_client::Region::is_on_device
fn _382<'s>(a0: &'s kvkeep_client::Region) -> bool { <kvkeep_client::Region>::is_shared(a0) } // kvkeep_client::Region::is_shared
fn _383<'s>(a0: &'s kvkeep_client::Region) -> usize { <kvkeep_client::Region>::len(a0) } // kvkeep_client::Region::len
fn _384<'s>(a0: &'s kvkeep_client::Region) -> bool { <kvkeep_client::Region>::is_empty(a0) } // kvkeep_client::Region::is_empty
fn _385<'s>(a0: &'s kvkeep_client::Region) -> *mut u8 { <kvkeep_client::Region>::as_ptr(a0) } // kvkeep_client::Region::as_ptr
fn _386<'s>(a0: &'s kvkeep_client::Region, a1: usize, a2: usize) -> kvkeep_client::MemorySlice { unsafe { <kvkeep_client::Region>::slice(a0, a1, a2) } } // kvkeep_client::Region::slice
fn _387<'s>(a0: &'s kvkeep_client::Region, a1: usize, a2: usize, a3: usize, a4: u32) -> kvkeep_client::MemorySlice { unsafe { <kvkeep_client::Region>::strided(a0, a1, a2, a3, a4) } } // kvkeep_client::Region::strided
fn _388<'s>(a0: &'s kvkeep_client::Region, a1: usize, a2: &mut [u8]) -> () { <kvkeep_client::Region>::read(a0, a1, a2) } // kvkeep_client::Region::read
fn _389<'s>(a0: &'s kvkeep_client::Region, a1: usize, a2: &[u8]) -> () { <kvkeep_client::Region>::write(a0, a1, a2) } // kvkeep_client::Region::write
fn _390(a0: kvkeep_client::Region) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::Region
fn _391(a0: kvkeep_client::region::device::CopyEnd) { use kvkeep_client::region::device::CopyEnd as E; match a0 { E::Copied | E::Refused => () } } // kvkeep_client::region::device::CopyEnd
fn _392(a0: kvkeep_client::region::device::CopyEnd) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::region::device::CopyEnd
fn _393(a0: u64, a1: u64, a2: usize) -> kvkeep_client::region::device::CopyRun { kvkeep_client::region::device::CopyRun { to: a0, from: a1, bytes: a2 } } // kvkeep_client::region::device::CopyRun
fn _394(a0: kvkeep_client::region::device::CopyRun) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::region::device::CopyRun
use kvkeep_client::region::device::Device as _; // kvkeep_client::region::device::Device
const _: () = { #[derive(Clone, Debug)] struct Own; impl kvkeep_client::region::device::Device for Own { fn uuid(self: &Self) -> &str { loop {} } fn map(self: &Self, _: &std::os::fd::OwnedFd, _: usize) -> kvkeep_core::Result<kvkeep_client::region::device::MappedMemory> { loop {} } fn register(self: &Self, _: std::ptr::NonNull<u8>, _: usize) -> kvkeep_core::Result<Box<dyn std::any::Any + Send + Sync>> { loop {} } fn mark(self: &Self, _: u64) -> kvkeep_core::Result<kvkeep_client::region::device::DeviceEvent> { loop {} } unsafe fn copy(self: &Self, _: kvkeep_client::region::device::DeviceCopy) -> tokio::sync::oneshot::Receiver<kvkeep_core::Result<kvkeep_client::region::device::CopyEnd>> { loop {} } fn fence(self: &Self, _: &kvkeep_client::region::device::Gate, _: u64) -> kvkeep_core::Result<()> { loop {} } } }; // kvkeep_client::region::device::Device
fn _397<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own) -> &'s str { <Own as kvkeep_client::region::device::Device>::uuid(a0) } // kvkeep_client::region::device::Device::uuid
fn _398<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: &std::os::fd::OwnedFd, a2: usize) -> kvkeep_core::Result<kvkeep_client::region::device::MappedMemory> { <Own as kvkeep_client::region::device::Device>::map(a0, a1, a2) } // kvkeep_client::region::device::Device::map
fn _399<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: std::ptr::NonNull<u8>, a2: usize) -> kvkeep_core::Result<Box<dyn std::any::Any + Send + Sync>> { <Own as kvkeep_client::region::device::Device>::register(a0, a1, a2) } // kvkeep_client::region::device::Device::register
fn _400<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: std::ptr::NonNull<u8>, a2: usize) -> kvkeep_core::Result<Box<dyn std::any::Any + Send + Sync>> { <Own as kvkeep_client::region::device::Device>::register_read_only(a0, a1, a2) } // kvkeep_client::region::device::Device::register_read_only
fn _401<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own) -> Option<u64> { <Own as kvkeep_client::region::device::Device>::free_bytes(a0) } // kvkeep_client::region::device::Device::free_bytes
fn _402<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own) -> kvkeep_core::Result<()> { <Own as kvkeep_client::region::device::Device>::try_direct_copies(a0) } // kvkeep_client::region::device::Device::try_direct_copies
fn _403<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: u64) -> kvkeep_core::Result<kvkeep_client::region::device::DeviceEvent> { <Own as kvkeep_client::region::device::Device>::mark(a0, a1) } // kvkeep_client::region::device::Device::mark
fn _404<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: &kvkeep_client::region::device::DeviceEvent) -> kvkeep_core::Result<bool> { <Own as kvkeep_client::region::device::Device>::has_reached(a0, a1) } // kvkeep_client::region::device::Device::has_reached
fn _405<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: kvkeep_client::region::device::DeviceCopy) -> tokio::sync::oneshot::Receiver<kvkeep_core::Result<kvkeep_client::region::device::CopyEnd>> { unsafe { <Own as kvkeep_client::region::device::Device>::copy(a0, a1) } } // kvkeep_client::region::device::Device::copy
fn _406<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: Vec<kvkeep_client::region::device::StridedRun>, a2: kvkeep_client::region::device::DeviceCopy) -> tokio::sync::oneshot::Receiver<kvkeep_core::Result<kvkeep_client::region::device::CopyEnd>> { unsafe { <Own as kvkeep_client::region::device::Device>::copy_strided(a0, a1, a2) } } // kvkeep_client::region::device::Device::copy_strided
fn _407<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: Vec<kvkeep_client::region::device::StridedRun>, a2: Vec<kvkeep_client::region::device::CopyRun>, a3: kvkeep_client::region::device::DeviceCopy) -> tokio::sync::oneshot::Receiver<kvkeep_core::Result<kvkeep_client::region::device::CopyEnd>> { unsafe { <Own as kvkeep_client::region::device::Device>::copy_parts(a0, a1, a2, a3) } } // kvkeep_client::region::device::Device::copy_parts
fn _408<'s, Own: kvkeep_client::region::device::Device>(a0: &'s Own, a1: &kvkeep_client::region::device::Gate, a2: u64) -> kvkeep_core::Result<()> { <Own as kvkeep_client::region::device::Device>::fence(a0, a1, a2) } // kvkeep_client::region::device::Device::fence
fn _409(a0: kvkeep_client::region::device::Direction, a1: Vec<kvkeep_client::region::device::CopyRun>, a2: Option<kvkeep_client::region::device::DeviceEvent>, a3: std::sync::Arc<kvkeep_client::region::device::Gate>, a4: kvkeep_client::MemoryOwner) -> kvkeep_client::region::device::DeviceCopy { kvkeep_client::region::device::DeviceCopy { direction: a0, runs: a1, after: a2, gate: a3, owner: a4 } } // kvkeep_client::region::device::DeviceCopy
fn _410(a0: kvkeep_client::region::device::DeviceCopy) -> impl Send + Sync + Unpin { a0 } // traits of kvkeep_client::region::device::DeviceCopy
fn _411(a0: std::sync::Arc<dyn std::any::Any + Send + Sync>) -> kvkeep_client::region::device::DeviceEvent { kvkeep_client::region::device::DeviceEvent { 0: a0 } } // kvkeep_client::region::device::DeviceEvent
fn _412(a0: kvkeep_client::region::device::DeviceEvent) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::region::device::DeviceEvent
fn _413(a0: kvkeep_client::region::device::Direction) { use kvkeep_client::region::device::Direction as E; match a0 { E::Load | E::Save => () } } // kvkeep_client::region::device::Direction
fn _414(a0: kvkeep_client::region::device::Direction) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::region::device::Direction
fn _415<'s>(a0: &'s kvkeep_client::region::device::Gate, a1: impl std::ops::FnOnce() -> kvkeep_core::Result<kvkeep_client::region::device::DeviceEvent>) -> kvkeep_core::Result<Option<kvkeep_client::region::device::DeviceEvent>> { <kvkeep_client::region::device::Gate>::pass(a0, a1) } // kvkeep_client::region::device::Gate::pass
fn _416<'s>(a0: &'s kvkeep_client::region::device::Gate, a1: kvkeep_client::region::device::Direction, a2: impl std::ops::FnOnce() -> kvkeep_core::Result<kvkeep_client::region::device::DeviceEvent>) -> kvkeep_core::Result<Option<kvkeep_client::region::device::DeviceEvent>> { <kvkeep_client::region::device::Gate>::pass_in_order(a0, a1, a2) } // kvkeep_client::region::device::Gate::pass_in_order
fn _417<'s>(a0: &'s kvkeep_client::region::device::Gate) -> Vec<kvkeep_client::region::device::DeviceEvent> { <kvkeep_client::region::device::Gate>::close(a0) } // kvkeep_client::region::device::Gate::close
fn _418(a0: kvkeep_client::region::device::Gate) -> impl Send + Sync + Unpin + std::fmt::Debug + Default { a0 } // traits of kvkeep_client::region::device::Gate
fn _419(a0: u64, a1: u64, a2: Box<dyn std::any::Any + Send + Sync>) -> kvkeep_client::region::device::MappedMemory { kvkeep_client::region::device::MappedMemory { address: a0, bytes: a1, owner: a2 } } // kvkeep_client::region::device::MappedMemory
fn _420(a0: kvkeep_client::region::device::MappedMemory) -> impl Send + Sync + Unpin + std::fmt::Debug { a0 } // traits of kvkeep_client::region::device::MappedMemory
fn _421(a0: kvkeep_client::region::device::StridedRun) { let _: &u64 = &a0.host; let _: &u64 = &a0.device; let _: &usize = &a0.row_bytes; let _: &usize = &a0.stride; let _: &usize = &a0.rows; } // kvkeep_client::region::device::StridedRun
fn _422(a0: u64, a1: u64, a2: usize, a3: usize, a4: usize) -> kvkeep_client::region::device::StridedRun { <kvkeep_client::region::device::StridedRun>::new(a0, a1, a2, a3, a4) } // kvkeep_client::region::device::StridedRun::new
fn _423(a0: kvkeep_client::region::device::StridedRun, a1: kvkeep_client::region::device::Direction) -> impl Iterator<Item = kvkeep_client::region::device::CopyRun> { <kvkeep_client::region::device::StridedRun>::each_row(a0, a1) } // kvkeep_client::region::device::StridedRun::each_row
fn _424(a0: kvkeep_client::region::device::StridedRun) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::region::device::StridedRun
use kvkeep_client::region::geometry::Geometry as _; // kvkeep_client::region::geometry::Geometry
fn _426(a0: impl std::iter::IntoIterator<Item = (kvkeep_client::MemorySlice, u64)>, a1: u32) -> kvkeep_client::Result<kvkeep_client::Geometry> { unsafe { <kvkeep_client::Geometry>::new(a0, a1) } } // kvkeep_client::Geometry::new
fn _427<'s>(a0: &'s kvkeep_client::Geometry) -> u32 { <kvkeep_client::Geometry>::blocks(a0) } // kvkeep_client::Geometry::blocks
fn _428<'s>(a0: &'s kvkeep_client::Geometry) -> u64 { <kvkeep_client::Geometry>::part_bytes(a0) } // kvkeep_client::Geometry::part_bytes
fn _429<'s>(a0: &'s kvkeep_client::Geometry, a1: u32) -> kvkeep_client::Result<kvkeep_client::MemorySlice> { <kvkeep_client::Geometry>::slice(a0, a1) } // kvkeep_client::Geometry::slice
fn _430<'s>(a0: &'s kvkeep_client::Geometry, a1: &[u32]) -> kvkeep_client::Result<Vec<kvkeep_client::MemorySlice>> { <kvkeep_client::Geometry>::slices(a0, a1) } // kvkeep_client::Geometry::slices
fn _431(a0: kvkeep_client::Geometry) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::Geometry
use kvkeep_client::region::geometry::MAX_BLOCKS as _; // kvkeep_client::region::geometry::MAX_BLOCKS
const _: &u32 = &kvkeep_client::region::geometry::MAX_BLOCKS; // kvkeep_client::region::geometry::MAX_BLOCKS
use kvkeep_client::region::gpu_tier::agent_socket as _; // kvkeep_client::region::gpu_tier::agent_socket
fn _435(a0: &std::path::Path, a1: &str) -> std::path::PathBuf { kvkeep_client::region::gpu_tier::agent_socket(a0, a1) } // kvkeep_client::region::gpu_tier::agent_socket
use kvkeep_client::region::mapped::MappedBytes as _; // kvkeep_client::region::mapped::MappedBytes
fn _437(a0: kvkeep_client::MappedBytes) { let _: &kvkeep_core::Version = &a0.version; } // kvkeep_client::MappedBytes
fn _438<'s>(a0: &'s kvkeep_client::MappedBytes) -> usize { <kvkeep_client::MappedBytes>::len(a0) } // kvkeep_client::MappedBytes::len
fn _439<'s>(a0: &'s kvkeep_client::MappedBytes) -> bool { <kvkeep_client::MappedBytes>::is_empty(a0) } // kvkeep_client::MappedBytes::is_empty
fn _440<'s>(a0: &'s kvkeep_client::MappedBytes) -> *const u8 { <kvkeep_client::MappedBytes>::as_ptr(a0) } // kvkeep_client::MappedBytes::as_ptr
fn _441<'s>(a0: &'s kvkeep_client::MappedBytes) -> bool { <kvkeep_client::MappedBytes>::is_still_there(a0) } // kvkeep_client::MappedBytes::is_still_there
fn _442<'s>(a0: &'s kvkeep_client::MappedBytes, a1: &mut [u8]) -> bool { <kvkeep_client::MappedBytes>::copy_to(a0, a1) } // kvkeep_client::MappedBytes::copy_to
fn _443(a0: kvkeep_client::MappedBytes) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug + kvkeep_core::slot_seqlock::EntryReader { a0 } // traits of kvkeep_client::MappedBytes
use kvkeep_client::region::mapped::MappedPart as _; // kvkeep_client::region::mapped::MappedPart
fn _445(a0: usize, a1: kvkeep_core::GroupId, a2: kvkeep_core::RankId, a3: kvkeep_core::PartStatus, a4: Option<kvkeep_core::MissReason>, a5: Option<kvkeep_client::MappedBytes>) -> kvkeep_client::MappedPart { kvkeep_client::MappedPart { item: a0, group: a1, rank: a2, status: a3, reason: a4, block: a5 } } // kvkeep_client::MappedPart
fn _446(a0: kvkeep_client::MappedPart) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::MappedPart
fn _447<'s>(a0: &'s kvkeep_client::region::maps::FileId) -> u64 { <kvkeep_client::region::maps::FileId>::inode(a0) } // kvkeep_client::region::maps::FileId::inode
fn _448(a0: kvkeep_client::region::maps::FileId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::region::maps::FileId
fn _449() -> std::io::Result<kvkeep_client::region::maps::Maps> { <kvkeep_client::region::maps::Maps>::read() } // kvkeep_client::region::maps::Maps::read
fn _450<'s>(a0: &'s kvkeep_client::region::maps::Maps, a1: usize, a2: usize) -> Option<(kvkeep_client::region::maps::FileId, u64)> { <kvkeep_client::region::maps::Maps>::file_at(a0, a1, a2) } // kvkeep_client::region::maps::Maps::file_at
fn _451(a0: kvkeep_client::region::maps::Maps) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + std::fmt::Debug { a0 } // traits of kvkeep_client::region::maps::Maps
use kvkeep_client::region::MemoryOwner as _; // kvkeep_client::region::MemoryOwner
use kvkeep_client::MemoryOwner as _; // kvkeep_client::MemoryOwner
fn _454(a0: kvkeep_client::MemoryOwner) -> Box<dyn std::any::Any + Send + Sync> { a0 } // kvkeep_client::MemoryOwner
use kvkeep_client::region::staging::CHUNK_BYTES as _; // kvkeep_client::region::staging::CHUNK_BYTES
const _: &usize = &kvkeep_client::region::staging::CHUNK_BYTES; // kvkeep_client::region::staging::CHUNK_BYTES
fn _457(a0: kvkeep_client::region::staging::DeviceOrder) -> kvkeep_client::region::staging::DeviceOrder { <kvkeep_client::region::staging::DeviceOrder>::at_once(a0) } // kvkeep_client::region::staging::DeviceOrder::at_once
fn _458<'s>(a0: &'s kvkeep_client::region::staging::DeviceOrder) -> bool { <kvkeep_client::region::staging::DeviceOrder>::is_due(a0) } // kvkeep_client::region::staging::DeviceOrder::is_due
fn _459<'s>(a0: &'s kvkeep_client::region::staging::DeviceOrder) -> kvkeep_core::Result<()> { <kvkeep_client::region::staging::DeviceOrder>::fence(a0) } // kvkeep_client::region::staging::DeviceOrder::fence
fn _460(a0: kvkeep_client::region::staging::DeviceOrder) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::region::staging::DeviceOrder
use kvkeep_client::region::staging::STAGING_BYTES as _; // kvkeep_client::region::staging::STAGING_BYTES
const _: &usize = &kvkeep_client::region::staging::STAGING_BYTES; // kvkeep_client::region::staging::STAGING_BYTES
fn _463(a0: std::sync::Arc<dyn kvkeep_client::region::device::Device>, a1: usize, a2: usize) -> kvkeep_client::Result<std::sync::Arc<kvkeep_client::region::staging::StagedDevice>> { <kvkeep_client::region::staging::StagedDevice>::new(a0, a1, a2) } // kvkeep_client::region::staging::StagedDevice::new
fn _464(a0: std::sync::Arc<dyn kvkeep_client::region::device::Device>, a1: usize, a2: usize, a3: u64) -> kvkeep_client::Result<std::sync::Arc<kvkeep_client::region::staging::StagedDevice>> { <kvkeep_client::region::staging::StagedDevice>::with_pinned_limit(a0, a1, a2, a3) } // kvkeep_client::region::staging::StagedDevice::with_pinned_limit
fn _465<'s>(a0: &'s kvkeep_client::region::staging::StagedDevice, a1: u64) -> kvkeep_core::Result<kvkeep_client::region::staging::DeviceOrder> { <kvkeep_client::region::staging::StagedDevice>::order(a0, a1) } // kvkeep_client::region::staging::StagedDevice::order
fn _466<'s>(a0: &'s kvkeep_client::region::staging::StagedDevice) -> bool { <kvkeep_client::region::staging::StagedDevice>::has_direct_copies(a0) } // kvkeep_client::region::staging::StagedDevice::has_direct_copies
fn _467<'s>(a0: &'s kvkeep_client::region::staging::StagedDevice) -> u64 { <kvkeep_client::region::staging::StagedDevice>::pinned_bytes(a0) } // kvkeep_client::region::staging::StagedDevice::pinned_bytes
fn _468<'s>(a0: &'s kvkeep_client::region::staging::StagedDevice) -> u64 { <kvkeep_client::region::staging::StagedDevice>::direct_bytes(a0) } // kvkeep_client::region::staging::StagedDevice::direct_bytes
fn _469<'s>(a0: &'s kvkeep_client::region::staging::StagedDevice) -> usize { <kvkeep_client::region::staging::StagedDevice>::max_part_bytes(a0) } // kvkeep_client::region::staging::StagedDevice::max_part_bytes
fn _470(a0: kvkeep_client::region::staging::StagedDevice) -> impl Send + Sync + Unpin + std::fmt::Debug { a0 } // traits of kvkeep_client::region::staging::StagedDevice
use kvkeep_client::region::staging::default_pinned_bytes as _; // kvkeep_client::region::staging::default_pinned_bytes
fn _472() -> u64 { kvkeep_client::region::staging::default_pinned_bytes() } // kvkeep_client::region::staging::default_pinned_bytes
use kvkeep_client::sessions::Sessions as _; // kvkeep_client::sessions::Sessions
fn _474<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::sessions::Restore, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Restoring>> + Send { <kvkeep_client::Sessions>::restore(a0, a1, a2, a3) } // kvkeep_client::Sessions::restore
fn _475<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::sessions::Conversation, a3: &kvkeep_client::sessions::SaveOptions, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Saved>> + Send { <kvkeep_client::Sessions>::save(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::save
fn _476<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::sessions::Conversation, a3: &kvkeep_client::sessions::SaveOptions, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Saved>> + Send { <kvkeep_client::Sessions>::save_implicit(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::save_implicit
fn _477<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::SessionInfo>>> + Send { <kvkeep_client::Sessions>::branches(a0, a1, a2) } // kvkeep_client::Sessions::branches
fn _478<'s>(a0: &'s kvkeep_client::Sessions, a1: &kvkeep_client::sessions::ListSessions, a2: usize, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(Vec<kvkeep_client::SessionInfo>, bool)>> + Send { <kvkeep_client::Sessions>::list(a0, a1, a2, a3) } // kvkeep_client::Sessions::list
fn _479<'s>(a0: &'s kvkeep_client::Sessions, a1: &kvkeep_client::sessions::ListSessions, a2: usize, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(Vec<kvkeep_client::SessionInfo>, bool)>> + Send { <kvkeep_client::Sessions>::list_active(a0, a1, a2, a3) } // kvkeep_client::Sessions::list_active
fn _480<'a>(a0: &'a kvkeep_client::Sessions, a1: &'a str, a2: u64, a3: &'a kvkeep_client::Call) -> kvkeep_client::sessions::ManifestWalk<'a> { <kvkeep_client::Sessions>::walk_manifest(a0, a1, a2, a3) } // kvkeep_client::Sessions::walk_manifest
fn _481<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<Vec<kvkeep_client::sessions::ManifestBlock>>> + Send { <kvkeep_client::Sessions>::manifest_all(a0, a1, a2) } // kvkeep_client::Sessions::manifest_all
fn _482<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Tokens>> + Send { <kvkeep_client::Sessions>::tokens_all(a0, a1, a2) } // kvkeep_client::Sessions::tokens_all
fn _483<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: u64, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Tokens>> + Send { <kvkeep_client::Sessions>::tokens_from(a0, a1, a2, a3) } // kvkeep_client::Sessions::tokens_from
fn _484<'s>(a0: &'s kvkeep_client::Sessions) -> &'s kvkeep_client::Namespace { <kvkeep_client::Sessions>::namespace(a0) } // kvkeep_client::Sessions::namespace
fn _485<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::OpenSession, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(kvkeep_client::SessionInfo, bool)>> + Send { <kvkeep_client::Sessions>::open(a0, a1, a2, a3) } // kvkeep_client::Sessions::open
fn _486<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::OpenSession, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::open_unused(a0, a1, a2, a3) } // kvkeep_client::Sessions::open_unused
fn _487<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::OpenSession, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(kvkeep_client::Namespace, kvkeep_client::SessionInfo, bool)>> + Send { <kvkeep_client::Sessions>::open_private(a0, a1, a2, a3) } // kvkeep_client::Sessions::open_private
fn _488<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::sessions::Append, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Appended>> + Send { <kvkeep_client::Sessions>::append(a0, a1, a2, a3) } // kvkeep_client::Sessions::append
fn _489<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::get(a0, a1, a2) } // kvkeep_client::Sessions::get
fn _490<'s>(a0: &'s kvkeep_client::Sessions, a1: &kvkeep_client::sessions::ListSessions, a2: &bytes::Bytes, a3: u32, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::SessionPage>> + Send { <kvkeep_client::Sessions>::list_page(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::list_page
fn _491<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: u64, a3: u32, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::ManifestPage>> + Send { <kvkeep_client::Sessions>::manifest(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::manifest
fn _492<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: u64, a3: u32, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::ManifestPage>> + Send { <kvkeep_client::Sessions>::fetch_manifest(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::fetch_manifest
fn _493<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: u64, a3: u32, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Tokens>> + Send { <kvkeep_client::Sessions>::tokens(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::tokens
fn _494<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &str, a3: Option<u64>, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<(kvkeep_client::SessionInfo, bool)>> + Send { <kvkeep_client::Sessions>::fork(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::fork
fn _495<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: u64, a3: bool, a4: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::truncate(a0, a1, a2, a3, a4) } // kvkeep_client::Sessions::truncate
fn _496<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: kvkeep_core::Tier, a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::pin(a0, a1, a2, a3) } // kvkeep_client::Sessions::pin
fn _497<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::unpin(a0, a1, a2) } // kvkeep_client::Sessions::unpin
fn _498<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &[kvkeep_client::SessionHint], a3: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<u64>> + Send { <kvkeep_client::Sessions>::hint(a0, a1, a2, a3) } // kvkeep_client::Sessions::hint
fn _499<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::SessionInfo>> + Send { <kvkeep_client::Sessions>::close(a0, a1, a2) } // kvkeep_client::Sessions::close
fn _500<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<bool>> + Send { <kvkeep_client::Sessions>::delete(a0, a1, a2) } // kvkeep_client::Sessions::delete
fn _501<'s>(a0: &'s kvkeep_client::Sessions, a1: &str, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<bool>> + Send { <kvkeep_client::Sessions>::erase(a0, a1, a2) } // kvkeep_client::Sessions::erase
fn _502<'s>(a0: &'s kvkeep_client::Sessions, a1: &kvkeep_client::SessionInfo, a2: &kvkeep_client::Call) -> impl Future<Output = kvkeep_client::Result<bool>> + Send { <kvkeep_client::Sessions>::undo_creation(a0, a1, a2) } // kvkeep_client::Sessions::undo_creation
fn _503(a0: kvkeep_client::Sessions) -> impl Send + Sync + Unpin + Clone { a0 } // traits of kvkeep_client::Sessions
fn _504(a0: bool, a1: String, a2: Option<kvkeep_core::Durability>, a3: Option<kvkeep_client::SessionState>, a4: std::collections::BTreeMap<String, String>) -> kvkeep_client::sessions::ListSessions { kvkeep_client::sessions::ListSessions { all_namespaces: a0, id_prefix: a1, durability: a2, state: a3, attributes: a4 } } // kvkeep_client::sessions::ListSessions
fn _505(a0: kvkeep_client::sessions::ListSessions, a1: impl Into<Option<kvkeep_client::sessions::SessionKind>>) -> kvkeep_client::sessions::ListSessions { <kvkeep_client::sessions::ListSessions>::with_kind(a0, a1) } // kvkeep_client::sessions::ListSessions::with_kind
fn _506(a0: kvkeep_client::sessions::ListSessions) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::ListSessions
fn _507(a0: Vec<kvkeep_client::sessions::ManifestBlock>, a1: u64) -> kvkeep_client::sessions::ManifestPage { kvkeep_client::sessions::ManifestPage { blocks: a0, total: a1 } } // kvkeep_client::sessions::ManifestPage
fn _508(a0: kvkeep_client::sessions::ManifestPage) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::ManifestPage
use kvkeep_client::sessions::OpenSession as _; // kvkeep_client::sessions::OpenSession
fn _510(a0: Option<kvkeep_core::Durability>, a1: Option<std::time::Duration>, a2: i32, a3: std::collections::BTreeMap<String, String>, a4: Option<kvkeep_client::sessions::ForkOrigin>) -> kvkeep_client::OpenSession { kvkeep_client::OpenSession { durability: a0, ttl: a1, priority: a2, attributes: a3, parent: a4 } } // kvkeep_client::OpenSession
fn _511(a0: kvkeep_client::OpenSession, a1: impl Into<Option<kvkeep_client::sessions::SessionKind>>) -> kvkeep_client::OpenSession { <kvkeep_client::OpenSession>::with_kind(a0, a1) } // kvkeep_client::OpenSession::with_kind
fn _512(a0: kvkeep_client::OpenSession) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::OpenSession
fn _513(a0: Vec<kvkeep_client::SessionInfo>, a1: bytes::Bytes) -> kvkeep_client::sessions::SessionPage { kvkeep_client::sessions::SessionPage { sessions: a0, next_page_token: a1 } } // kvkeep_client::sessions::SessionPage
fn _514(a0: kvkeep_client::sessions::SessionPage) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::SessionPage
fn _515(a0: Vec<u32>, a1: Vec<kvkeep_client::sessions::ContentPart>, a2: bool, a3: u64) -> kvkeep_client::sessions::Tokens { kvkeep_client::sessions::Tokens { ids: a0, content: a1, damaged: a2, total: a3 } } // kvkeep_client::sessions::Tokens
fn _516(a0: kvkeep_client::sessions::Tokens) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Tokens
fn _517(a0: u64, a1: u64, a2: Option<kvkeep_core::MissReason>, a3: String) -> kvkeep_client::sessions::MissingRun { kvkeep_client::sessions::MissingRun { first_block: a0, count: a1, reason: a2, why: a3 } } // kvkeep_client::sessions::MissingRun
fn _518(a0: kvkeep_client::sessions::MissingRun) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::MissingRun
fn _519(a0: u64, a1: u64, a2: u64, a3: u64) -> kvkeep_client::sessions::Progress { kvkeep_client::sessions::Progress { blocks: a0, total_blocks: a1, bytes: a2, total_bytes: a3 } } // kvkeep_client::sessions::Progress
fn _520(a0: kvkeep_client::sessions::Progress) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Progress
fn _521(a0: kvkeep_core::Tier, a1: Option<std::time::Duration>) -> kvkeep_client::sessions::Restore { kvkeep_client::sessions::Restore { tier: a0, lease: a1 } } // kvkeep_client::sessions::Restore
fn _522(a0: kvkeep_client::sessions::Restore) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + Default { a0 } // traits of kvkeep_client::sessions::Restore
fn _523(a0: kvkeep_client::sessions::Progress, a1: u64, a2: u64, a3: u64, a4: Vec<kvkeep_client::sessions::MissingRun>, a5: bool, a6: bool, a7: Option<kvkeep_core::LeaseId>) -> kvkeep_client::sessions::Restored { kvkeep_client::sessions::Restored { progress: a0, usable_blocks: a1, compute_from_token: a2, tokens: a3, missing: a4, weights_current: a5, late: a6, lease: a7 } } // kvkeep_client::sessions::Restored
fn _524<'s>(a0: &'s kvkeep_client::sessions::Restored) -> bool { <kvkeep_client::sessions::Restored>::is_whole(a0) } // kvkeep_client::sessions::Restored::is_whole
fn _525(a0: kvkeep_client::sessions::Restored) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Restored
fn _526<'s>(a0: &'s mut kvkeep_client::sessions::Restoring) -> impl Future<Output = kvkeep_client::Result<Option<kvkeep_client::sessions::Progress>>> + Send { <kvkeep_client::sessions::Restoring>::progress(a0) } // kvkeep_client::sessions::Restoring::progress
fn _527(a0: kvkeep_client::sessions::Restoring) -> impl Future<Output = kvkeep_client::Result<kvkeep_client::sessions::Restored>> + Send { <kvkeep_client::sessions::Restoring>::finish(a0) } // kvkeep_client::sessions::Restoring::finish
fn _528(a0: kvkeep_client::sessions::Restoring) -> impl Send + Sync + Unpin { a0 } // traits of kvkeep_client::sessions::Restoring
fn _529(a0: kvkeep_client::sessions::SaveOptions) { let _: &kvkeep_client::OpenSession = &a0.open; let _: &bool = &a0.replace; } // kvkeep_client::sessions::SaveOptions
fn _530(a0: kvkeep_client::sessions::SaveOptions) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::SaveOptions
use kvkeep_client::sessions::ManifestWalk as _; // kvkeep_client::sessions::ManifestWalk
fn _532<'s>(a0: &'s mut kvkeep_client::sessions::ManifestWalk<'_>) -> impl Future<Output = kvkeep_client::Result<Option<Vec<kvkeep_client::sessions::ManifestBlock>>>> + Send { <kvkeep_client::sessions::ManifestWalk<'_>>::next_page(a0) } // kvkeep_client::sessions::ManifestWalk::next_page
fn _533<'s>(a0: &'s kvkeep_client::sessions::ManifestWalk<'_>) -> u64 { <kvkeep_client::sessions::ManifestWalk<'_>>::block(a0) } // kvkeep_client::sessions::ManifestWalk::block
fn _534<'a>(a0: kvkeep_client::sessions::ManifestWalk<'a>) -> impl Send + Sync + Unpin { a0 } // traits of kvkeep_client::sessions::ManifestWalk
fn _535(a0: kvkeep_client::CachedPrefix, a1: Vec<kvkeep_client::MappedPart>) -> kvkeep_client::MappedPrefix { kvkeep_client::MappedPrefix { found: a0, parts: a1 } } // kvkeep_client::MappedPrefix
fn _536<'s>(a0: &'s kvkeep_client::MappedPrefix) -> () { <kvkeep_client::MappedPrefix>::after_fork(a0) } // kvkeep_client::MappedPrefix::after_fork
fn _537(a0: kvkeep_client::MappedPrefix) -> impl Send + Sync + Unpin + Clone + std::fmt::Debug { a0 } // traits of kvkeep_client::MappedPrefix
fn _538(a0: u64, a1: u64, a2: u64, a3: u64, a4: u64, a5: u64, a6: u64, a7: u64, a8: u64, a9: u64, a10: u64, a11: u64) -> kvkeep_client::Counters { kvkeep_client::Counters { calls: a0, retries: a1, retries_denied: a2, hellos: a3, restarts: a4, bad_sums: a5, violations: a6, late_parts: a7, lost_calls: a8, breaker_opened: a9, breaker_refused: a10, doubtful_parts: a11 } } // kvkeep_client::Counters
fn _539(a0: kvkeep_client::Counters) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq + serde::ser::Serialize { a0 } // traits of kvkeep_client::Counters
use kvkeep_client::ValueLayout as _; // kvkeep_client::ValueLayout
fn _541(a0: kvkeep_client::proto::AcceptLossReply) { use kvkeep_client::proto::AcceptLossReply as T; let T { r#continued_sessions, r#deleted_sessions, r#more, .. } = T { ..Default::default() }; } // kvkeep_client::proto::AcceptLossReply
fn _542(a0: kvkeep_client::proto::AcceptLossRequest) { use kvkeep_client::proto::AcceptLossRequest as T; let T { r#session_id, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::AcceptLossRequest
fn _543(a0: kvkeep_client::proto::AppendSessionReply) { use kvkeep_client::proto::AppendSessionReply as T; let T { r#blocks, r#tokens, r#repeated, r#copies, r#wanted_copies, .. } = T { ..Default::default() }; } // kvkeep_client::proto::AppendSessionReply
fn _544(a0: kvkeep_client::proto::AppendSessionRequest) { use kvkeep_client::proto::AppendSessionRequest as T; let T { r#ctx, r#name, r#from_block, r#keys, r#from_token, r#token_ids, r#content, .. } = T { ..Default::default() }; } // kvkeep_client::proto::AppendSessionRequest
fn _545(a0: kvkeep_client::proto::ArchiveProblem) { use kvkeep_client::proto::ArchiveProblem as T; let T { r#path, r#why, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ArchiveProblem
fn _546(a0: kvkeep_client::proto::ArchiveStatusReply) { use kvkeep_client::proto::ArchiveStatusReply as T; let T { r#url, r#listed, r#problems, r#sessions, r#pending_sessions, r#pending_deletions, r#objects, r#bytes, r#part_bytes, r#prefix_bytes, r#unencrypted_objects, r#unreadable_objects, r#requests, r#failed_requests, r#written_bytes, r#read_bytes, r#deleted_objects, r#departures, r#returns, r#scanned, r#scanned_objects, r#scan_ended_unix_ms, r#active_sessions, r#ownership, r#lost_sessions, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ArchiveStatusReply
fn _547(a0: kvkeep_client::proto::ArchiveStatusRequest) { use kvkeep_client::proto::ArchiveStatusRequest as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ArchiveStatusRequest
fn _548(a0: kvkeep_client::proto::ArchivedSessionInfo) { use kvkeep_client::proto::ArchivedSessionInfo as T; let T { r#copy_id, r#tenant, r#namespace, r#session_id, r#state, r#damaged, r#durability, r#blocks, r#missing_blocks, r#tokens, r#bytes, r#objects, r#changed_unix_ms, r#archived_unix_ms, r#blocks_left, r#idle, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ArchivedSessionInfo
fn _549(a0: kvkeep_client::proto::BlockInfo) { use kvkeep_client::proto::BlockInfo as T; let T { r#key, r#index, r#parts, r#durability, r#leases, r#accesses, r#idle_ms, r#digest, r#index_value, .. } = T { ..Default::default() }; } // kvkeep_client::proto::BlockInfo
fn _550(a0: kvkeep_client::proto::CallContext) { use kvkeep_client::proto::CallContext as T; let T { r#request_id, r#deadline_ms, r#info, r#policy_clock_ms, r#session_id, r#hints, r#label, r#compute_us_per_token, r#late_lookups, r#traceparent, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CallContext
fn _551(a0: kvkeep_client::proto::CancelFlag) { use kvkeep_client::proto::CancelFlag as T; let T { r#region_id, r#offset, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CancelFlag
fn _552(a0: kvkeep_client::proto::CancelRequest) { use kvkeep_client::proto::CancelRequest as T; let T { r#call, r#request_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CancelRequest
fn _553(a0: kvkeep_client::proto::CheckArchiveReply) { use kvkeep_client::proto::CheckArchiveReply as T; let T { r#objects, r#verified_bytes, r#damaged, r#orphaned, r#expiring, r#problems, r#next_page_token, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CheckArchiveReply
fn _554(a0: kvkeep_client::proto::CheckArchiveRequest) { use kvkeep_client::proto::CheckArchiveRequest as T; let T { r#verify, r#page_token, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CheckArchiveRequest
fn _555(a0: kvkeep_client::proto::CheckRdmaReply) { use kvkeep_client::proto::CheckRdmaReply as T; let T { r#pairs, r#problem, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CheckRdmaReply
fn _556(a0: kvkeep_client::proto::CheckRdmaRequest) { use kvkeep_client::proto::CheckRdmaRequest as T; let T { r#node, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CheckRdmaRequest
fn _557(a0: kvkeep_client::proto::CloseSessionReply) { use kvkeep_client::proto::CloseSessionReply as T; let T { r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CloseSessionReply
fn _558(a0: kvkeep_client::proto::CloseSessionRequest) { use kvkeep_client::proto::CloseSessionRequest as T; let T { r#ctx, r#name, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CloseSessionRequest
fn _559(a0: kvkeep_client::proto::ClusterStatusReply) { use kvkeep_client::proto::ClusterStatusReply as T; let T { r#nodes, r#has_majority, r#copies, r#sessions, r#short_sessions, r#unreadable_sessions, r#missing_bytes, r#repair_bytes_per_s, r#refusals, r#problems, r#warnings, r#spare_voters, r#fewest_copies, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ClusterStatusReply
fn _560(a0: kvkeep_client::proto::ClusterStatusRequest) { use kvkeep_client::proto::ClusterStatusRequest as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ClusterStatusRequest
fn _561(a0: kvkeep_client::proto::CodecParts) { use kvkeep_client::proto::CodecParts as T; let T { r#codec, r#parts, r#part_bytes, r#compressed_bytes, r#disk_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CodecParts
fn _562(a0: kvkeep_client::proto::CommitPart) { use kvkeep_client::proto::CommitPart as T; let T { r#reservation_id, r#crc32, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CommitPart
fn _563(a0: kvkeep_client::proto::CommitReply) { use kvkeep_client::proto::CommitReply as T; let T { r#results, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CommitReply
fn _564(a0: kvkeep_client::proto::CommitRequest) { use kvkeep_client::proto::CommitRequest as T; let T { r#ctx, r#parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CommitRequest
fn _565(a0: kvkeep_client::proto::CommitResult) { use kvkeep_client::proto::CommitResult as T; let T { r#reservation_id, r#version, r#durability, r#superseded, r#error, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CommitResult
fn _566(a0: kvkeep_client::proto::CompressionStatus) { use kvkeep_client::proto::CompressionStatus as T; let T { r#setting, r#chosen, r#instructions, r#decode_bytes_per_s, r#codecs, .. } = T { ..Default::default() }; } // kvkeep_client::proto::CompressionStatus
fn _567(a0: kvkeep_client::proto::ConnectRdmaReply) { use kvkeep_client::proto::ConnectRdmaReply as T; let T { r#endpoint, r#start, r#probe_address, r#probe_key, r#problem, r#next_step, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ConnectRdmaReply
fn _568(a0: kvkeep_client::proto::ConnectRdmaRequest) { use kvkeep_client::proto::ConnectRdmaRequest as T; let T { r#source, r#index, r#endpoint, r#is_check, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ConnectRdmaRequest
use kvkeep_client::proto::ContentPart as _; // kvkeep_client::proto::ContentPart
fn _570(a0: kvkeep_client::sessions::ContentPart) { use kvkeep_client::sessions::ContentPart as T; let T { r#first_token, r#tokens, r#content_id, .. } = T { ..Default::default() }; } // kvkeep_client::sessions::ContentPart
fn _571(a0: kvkeep_client::proto::DeleteKeysReply) { use kvkeep_client::proto::DeleteKeysReply as T; let T { r#namespaces, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DeleteKeysReply
fn _572(a0: kvkeep_client::proto::DeleteKeysRequest) { use kvkeep_client::proto::DeleteKeysRequest as T; let T { r#tenant, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DeleteKeysRequest
fn _573(a0: kvkeep_client::proto::DeleteSessionReply) { use kvkeep_client::proto::DeleteSessionReply as T; let T { r#deleted, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DeleteSessionReply
fn _574(a0: kvkeep_client::proto::DeleteSessionRequest) { use kvkeep_client::proto::DeleteSessionRequest as T; let T { r#ctx, r#name, r#only_uid, r#superseded, r#erase, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DeleteSessionRequest
fn _575(a0: kvkeep_client::proto::DrainNodeReply) { use kvkeep_client::proto::DrainNodeReply as T; let T { r#sessions, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DrainNodeReply
fn _576(a0: kvkeep_client::proto::DrainNodeRequest) { use kvkeep_client::proto::DrainNodeRequest as T; let T { r#node, r#cancel, .. } = T { ..Default::default() }; } // kvkeep_client::proto::DrainNodeRequest
fn _577(a0: kvkeep_client::proto::Durability) { use kvkeep_client::proto::Durability as T; match a0 { T::Unspecified { .. } | T::Cached { .. } | T::Durable { .. } => (), _ => () } } // kvkeep_client::proto::Durability
fn _578(a0: kvkeep_client::proto::Envelope) { use kvkeep_client::proto::Envelope as T; let T { r#call, r#end, r#error, r#padding, r#message, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Envelope
fn _579(a0: kvkeep_client::proto::ErrorDetail) { use kvkeep_client::proto::ErrorDetail as T; let T { r#kind, r#message, r#retryable, r#retry_after_ms, r#fields, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ErrorDetail
fn _580(a0: kvkeep_client::proto::Event) { use kvkeep_client::proto::Event as T; let T { r#sequence, r#what, r#handle, r#key, r#parent_key, r#index, r#token_ids, r#bytes, r#tier, r#groups, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Event
fn _581(a0: kvkeep_client::proto::EventBatch) { use kvkeep_client::proto::EventBatch as T; let T { r#events, r#sequence, r#gap, r#snapshot_end, .. } = T { ..Default::default() }; } // kvkeep_client::proto::EventBatch
fn _582(a0: kvkeep_client::proto::ExplainReply) { use kvkeep_client::proto::ExplainReply as T; let T { r#status, r#reason, r#block, r#history, r#summary, r#calls, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ExplainReply
fn _583(a0: kvkeep_client::proto::ExplainRequest) { use kvkeep_client::proto::ExplainRequest as T; let T { r#ctx, r#handle, r#key, r#request_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ExplainRequest
use kvkeep_client::proto::FILE_DESCRIPTOR_SET as _; // kvkeep_client::proto::FILE_DESCRIPTOR_SET
fn _585(a0: kvkeep_client::proto::ForkSessionReply) { use kvkeep_client::proto::ForkSessionReply as T; let T { r#session, r#created, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ForkSessionReply
fn _586(a0: kvkeep_client::proto::ForkSessionRequest) { use kvkeep_client::proto::ForkSessionRequest as T; let T { r#ctx, r#from, r#session_id, r#at_block, r#whole, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ForkSessionRequest
fn _587(a0: kvkeep_client::proto::FsckReply) { use kvkeep_client::proto::FsckReply as T; let T { r#sessions, r#blocks, r#missing_blocks, r#missing, r#missing_token_blocks, r#durable_parts, r#unreferenced_parts, r#unreferenced_bytes, r#collected_blocks, r#gc_runs, r#nvme_parts, r#unindexed_parts, r#running, r#check_id, r#problems, r#lost_archived_sessions, .. } = T { ..Default::default() }; } // kvkeep_client::proto::FsckReply
fn _588(a0: kvkeep_client::proto::FsckRequest) { use kvkeep_client::proto::FsckRequest as T; let T { r#collect_garbage, r#wait_ms, r#check_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::FsckRequest
fn _589(a0: kvkeep_client::proto::GetIntoReply) { use kvkeep_client::proto::GetIntoReply as T; let T { r#items, r#loan, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetIntoReply
fn _590(a0: kvkeep_client::proto::GetIntoRequest) { use kvkeep_client::proto::GetIntoRequest as T; let T { r#get, r#into, r#want_sums, r#cancel_flag, r#loan_files, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetIntoRequest
fn _591(a0: kvkeep_client::proto::GetItem) { use kvkeep_client::proto::GetItem as T; let T { r#key, r#group, r#rank, r#offset, r#length, r#version, r#digest, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetItem
fn _592(a0: kvkeep_client::proto::GetReply) { use kvkeep_client::proto::GetReply as T; let T { r#item, r#status, r#reason, r#offset, r#data, r#last, r#part_bytes, r#version, r#crc32, r#tier, r#retry_after_ms, r#stored, r#frames, r#rdma, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetReply
fn _593(a0: kvkeep_client::proto::GetRequest) { use kvkeep_client::proto::GetRequest as T; let T { r#ctx, r#handle, r#items, r#lease_id, r#chunk_bytes, r#client_verifies, r#accepts_frames, r#rdma_cards, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetRequest
fn _594(a0: kvkeep_client::proto::GetSessionReply) { use kvkeep_client::proto::GetSessionReply as T; let T { r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetSessionReply
fn _595(a0: kvkeep_client::proto::GetSessionRequest) { use kvkeep_client::proto::GetSessionRequest as T; let T { r#ctx, r#name, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GetSessionRequest
fn _596(a0: kvkeep_client::proto::GpuPart) { use kvkeep_client::proto::GpuPart as T; let T { r#key, r#group, r#rank, r#length, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuPart
fn _597(a0: kvkeep_client::proto::GpuReleaseRequest) { use kvkeep_client::proto::GpuReleaseRequest as T; let T { r#reservation_id, r#stored, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuReleaseRequest
fn _598(a0: kvkeep_client::proto::GpuReserveReply) { use kvkeep_client::proto::GpuReserveReply as T; let T { r#reservation_id, r#slots, r#files, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuReserveReply
fn _599(a0: kvkeep_client::proto::GpuReserveRequest) { use kvkeep_client::proto::GpuReserveRequest as T; let T { r#ctx, r#handle, r#parts, r#after_sequence, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuReserveRequest
fn _600(a0: kvkeep_client::proto::GpuSlot) { use kvkeep_client::proto::GpuSlot as T; let T { r#state, r#file, r#offset, r#length, r#version, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuSlot
fn _601(a0: kvkeep_client::proto::GpuStoredPart) { use kvkeep_client::proto::GpuStoredPart as T; let T { r#part, r#length, r#version, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GpuStoredPart
fn _602(a0: kvkeep_client::proto::GrantedLease) { use kvkeep_client::proto::GrantedLease as T; let T { r#lease_id, r#ttl_ms, r#blocks, .. } = T { ..Default::default() }; } // kvkeep_client::proto::GrantedLease
fn _603(a0: kvkeep_client::proto::Group) { use kvkeep_client::proto::Group as T; let T { r#tokens_per_part, r#ranks, r#replicated, r#size, r#rule, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Group
fn _604(a0: kvkeep_client::proto::Handle) { use kvkeep_client::proto::Handle as T; let T { r#namespace_id, r#weights_version, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Handle
fn _605(a0: kvkeep_client::proto::Heartbeat) { use kvkeep_client::proto::Heartbeat as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::Heartbeat
fn _606(a0: kvkeep_client::proto::HelloReply) { use kvkeep_client::proto::HelloReply as T; let T { r#major, r#minor, r#features, r#server, r#server_epoch, r#limits, r#tenant, r#node, r#block_port, r#unix_socket, r#may_map, r#may_register, r#cluster_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::HelloReply
fn _607(a0: kvkeep_client::proto::HelloRequest) { use kvkeep_client::proto::HelloRequest as T; let T { r#major, r#minor, r#instance_id, r#token, r#features, r#client, r#tenant, .. } = T { ..Default::default() }; } // kvkeep_client::proto::HelloRequest
fn _608(a0: kvkeep_client::proto::Hint) { use kvkeep_client::proto::Hint as T; let T { r#what, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Hint
fn _609(a0: kvkeep_client::proto::HintSessionReply) { use kvkeep_client::proto::HintSessionReply as T; let T { r#blocks, .. } = T { ..Default::default() }; } // kvkeep_client::proto::HintSessionReply
fn _610(a0: kvkeep_client::proto::HintSessionRequest) { use kvkeep_client::proto::HintSessionRequest as T; let T { r#ctx, r#name, r#hints, .. } = T { ..Default::default() }; } // kvkeep_client::proto::HintSessionRequest
fn _611(a0: kvkeep_client::proto::HistoryEntry) { use kvkeep_client::proto::HistoryEntry as T; let T { r#unix_ms, r#what, r#tier, r#why, r#index_value, .. } = T { ..Default::default() }; } // kvkeep_client::proto::HistoryEntry
fn _612(a0: kvkeep_client::proto::KvLayout) { use kvkeep_client::proto::KvLayout as T; let T { r#model, r#dtype, r#memory_layout, r#hash_algorithm, r#hash_seed, r#tokens_per_block, r#topology, r#groups, r#prefill_us_per_token, r#prefill_doubles_at_tokens, r#near_row_values, .. } = T { ..Default::default() }; } // kvkeep_client::proto::KvLayout
fn _613(a0: kvkeep_client::proto::LabelLoads) { use kvkeep_client::proto::LabelLoads as T; let T { r#tenant, r#label, r#tokens, r#bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LabelLoads
fn _614(a0: kvkeep_client::proto::LatestEventReply) { use kvkeep_client::proto::LatestEventReply as T; let T { r#sequence, r#weights_current, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LatestEventReply
fn _615(a0: kvkeep_client::proto::LatestEventRequest) { use kvkeep_client::proto::LatestEventRequest as T; let T { r#ctx, r#handle, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LatestEventRequest
fn _616(a0: kvkeep_client::proto::LeaseInfo) { use kvkeep_client::proto::LeaseInfo as T; let T { r#lease_id, r#instance_id, r#request_id, r#handle, r#blocks, r#ttl_ms, r#age_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LeaseInfo
fn _617(a0: kvkeep_client::proto::LeaseOptions) { use kvkeep_client::proto::LeaseOptions as T; let T { r#ttl_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LeaseOptions
fn _618(a0: kvkeep_client::proto::LeaseReply) { use kvkeep_client::proto::LeaseReply as T; let T { r#lease, r#statuses, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LeaseReply
fn _619(a0: kvkeep_client::proto::LeaseRequest) { use kvkeep_client::proto::LeaseRequest as T; let T { r#ctx, r#lease_id, r#handle, r#keys, r#ttl_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LeaseRequest
fn _620(a0: kvkeep_client::proto::LentSlot) { use kvkeep_client::proto::LentSlot as T; let T { r#item, r#file, r#offset, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LentSlot
fn _621(a0: kvkeep_client::proto::Limits) { use kvkeep_client::proto::Limits as T; let T { r#max_batch_keys, r#max_lookup_queries, r#max_part_bytes, r#max_chunk_bytes, r#max_reserve_bytes, r#max_leases_per_instance, r#max_leased_blocks_per_instance, r#max_lease_ttl_ms, r#max_lease_life_ms, r#max_deadline_ms, r#reservation_ms, r#max_region_bytes, r#max_regions, r#max_runs, r#max_mapped_bytes, r#max_calls_per_connection, r#max_envelope_bytes, r#max_prompt_keys, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Limits
fn _622(a0: kvkeep_client::proto::ListArchiveReply) { use kvkeep_client::proto::ListArchiveReply as T; let T { r#sessions, r#next_page_token, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListArchiveReply
fn _623(a0: kvkeep_client::proto::ListArchiveRequest) { use kvkeep_client::proto::ListArchiveRequest as T; let T { r#page_token, r#wait_ms, r#session_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListArchiveRequest
fn _624(a0: kvkeep_client::proto::ListFilesReply) { use kvkeep_client::proto::ListFilesReply as T; let T { r#files, r#writable, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListFilesReply
fn _625(a0: kvkeep_client::proto::ListFilesRequest) { use kvkeep_client::proto::ListFilesRequest as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListFilesRequest
fn _626(a0: kvkeep_client::proto::ListLeasesReply) { use kvkeep_client::proto::ListLeasesReply as T; let T { r#leases, r#total, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListLeasesReply
fn _627(a0: kvkeep_client::proto::ListLeasesRequest) { use kvkeep_client::proto::ListLeasesRequest as T; let T { r#limit, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListLeasesRequest
fn _628(a0: kvkeep_client::proto::ListNamespacesReply) { use kvkeep_client::proto::ListNamespacesReply as T; let T { r#namespaces, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListNamespacesReply
fn _629(a0: kvkeep_client::proto::ListNamespacesRequest) { use kvkeep_client::proto::ListNamespacesRequest as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListNamespacesRequest
fn _630(a0: kvkeep_client::proto::ListNodesReply) { use kvkeep_client::proto::ListNodesReply as T; let T { r#nodes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListNodesReply
fn _631(a0: kvkeep_client::proto::ListNodesRequest) { use kvkeep_client::proto::ListNodesRequest as T; let T { r#with_usage, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListNodesRequest
fn _632(a0: kvkeep_client::proto::ListReply) { use kvkeep_client::proto::ListReply as T; let T { r#blocks, r#next_page_token, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListReply
fn _633(a0: kvkeep_client::proto::ListRequest) { use kvkeep_client::proto::ListRequest as T; let T { r#ctx, r#handle, r#key_prefix, r#page_token, r#page_size, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListRequest
fn _634(a0: kvkeep_client::proto::ListSessionsReply) { use kvkeep_client::proto::ListSessionsReply as T; let T { r#sessions, r#next_page_token, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListSessionsReply
fn _635(a0: kvkeep_client::proto::ListSessionsRequest) { use kvkeep_client::proto::ListSessionsRequest as T; let T { r#ctx, r#handle, r#id_prefix, r#durability, r#state, r#attributes, r#page_token, r#page_size, r#active_only, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListSessionsRequest
fn _636(a0: kvkeep_client::proto::ListTenantsReply) { use kvkeep_client::proto::ListTenantsReply as T; let T { r#tenants, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListTenantsReply
fn _637(a0: kvkeep_client::proto::ListTenantsRequest) { use kvkeep_client::proto::ListTenantsRequest as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ListTenantsRequest
fn _638(a0: kvkeep_client::proto::LoadEstimate) { use kvkeep_client::proto::LoadEstimate as T; let T { r#bytes, r#dram_bytes, r#nvme_bytes, r#remote_bytes, r#archive_bytes, r#load_us, r#recompute_us, r#verdict, r#blocks_with_reason, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LoadEstimate
fn _639(a0: kvkeep_client::proto::Loan) { use kvkeep_client::proto::Loan as T; let T { r#slots, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Loan
fn _640(a0: kvkeep_client::proto::LocateReply) { use kvkeep_client::proto::LocateReply as T; let T { r#parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LocateReply
fn _641(a0: kvkeep_client::proto::LocateRequest) { use kvkeep_client::proto::LocateRequest as T; let T { r#get, r#copy_bytes_per_s, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LocateRequest
fn _642(a0: kvkeep_client::proto::LookupQuery) { use kvkeep_client::proto::LookupQuery as T; let T { r#request_id, r#handle, r#keys, r#lease, r#promote, r#want_statuses, r#map, r#release_lease_id, r#digests, r#packed_keys, r#key_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LookupQuery
fn _643(a0: kvkeep_client::proto::LookupReply) { use kvkeep_client::proto::LookupReply as T; let T { r#results, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LookupReply
fn _644(a0: kvkeep_client::proto::LookupRequest) { use kvkeep_client::proto::LookupRequest as T; let T { r#ctx, r#queries, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LookupRequest
fn _645(a0: kvkeep_client::proto::LookupResult) { use kvkeep_client::proto::LookupResult as T; let T { r#prefix_blocks, r#prefix_tokens, r#statuses, r#tiers, r#lease, r#estimate, r#reason, r#error, r#mapped, .. } = T { ..Default::default() }; } // kvkeep_client::proto::LookupResult
fn _646(a0: kvkeep_client::proto::ManifestBlock) { use kvkeep_client::proto::ManifestBlock as T; let T { r#digest, r#key, r#status, r#tier, r#reason, r#durability, r#bytes, r#why, r#tiers, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ManifestBlock
fn _647(a0: kvkeep_client::proto::ManifestReply) { use kvkeep_client::proto::ManifestReply as T; let T { r#blocks, r#total, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ManifestReply
fn _648(a0: kvkeep_client::proto::ManifestRequest) { use kvkeep_client::proto::ManifestRequest as T; let T { r#ctx, r#name, r#first_block, r#count, r#fetch, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ManifestRequest
fn _649(a0: kvkeep_client::proto::MapReply) { use kvkeep_client::proto::MapReply as T; let T { r#parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MapReply
fn _650(a0: kvkeep_client::proto::MapRequest) { use kvkeep_client::proto::MapRequest as T; let T { r#ctx, r#handle, r#items, r#lease_id, r#want_sums, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MapRequest
fn _651(a0: kvkeep_client::proto::MappedParts) { use kvkeep_client::proto::MappedParts as T; let T { r#table, r#crc32, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MappedParts
fn _652(a0: kvkeep_client::proto::MasterKeyUse) { use kvkeep_client::proto::MasterKeyUse as T; let T { r#id, r#state, r#nvme_keys, r#archive_keys, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MasterKeyUse
fn _653(a0: kvkeep_client::proto::MasterKeysReply) { use kvkeep_client::proto::MasterKeysReply as T; let T { r#keys, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MasterKeysReply
fn _654(a0: kvkeep_client::proto::MasterKeysRequest) { use kvkeep_client::proto::MasterKeysRequest as T; let T { r#rotate, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MasterKeysRequest
fn _655(a0: kvkeep_client::proto::MissReason) { use kvkeep_client::proto::MissReason as T; match a0 { T::Unspecified { .. } | T::NeverStored { .. } | T::Evicted { .. } | T::Expired { .. } | T::Refused { .. } | T::Quarantined { .. } | T::Weights { .. } | T::Layout { .. } | T::Late { .. } | T::Removed { .. } | T::Incomplete { .. } | T::Pending { .. } | T::Io { .. } | T::Restart { .. } | T::Unreachable { .. } | T::Cancelled { .. } | T::Throttled { .. } => (), _ => () } } // kvkeep_client::proto::MissReason
fn _656(a0: kvkeep_client::proto::MissedTokens) { use kvkeep_client::proto::MissedTokens as T; let T { r#reason, r#tokens, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MissedTokens
fn _657(a0: kvkeep_client::proto::MissingBlock) { use kvkeep_client::proto::MissingBlock as T; let T { r#namespace_id, r#session_id, r#index, r#reason, r#token_ids, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MissingBlock
fn _658(a0: kvkeep_client::proto::MissingRun) { use kvkeep_client::proto::MissingRun as T; let T { r#first_block, r#count, r#reason, r#why, .. } = T { ..Default::default() }; } // kvkeep_client::proto::MissingRun
fn _659(a0: kvkeep_client::proto::ModelTraffic) { use kvkeep_client::proto::ModelTraffic as T; let T { r#tenant, r#model, r#lookup_tokens, r#found, r#missed, r#saved_us, r#lookups, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ModelTraffic
fn _660(a0: kvkeep_client::proto::NamespaceInfo) { use kvkeep_client::proto::NamespaceInfo as T; let T { r#namespace_id, r#tenant, r#name, r#layout, r#weights_version, r#weights_id, r#fingerprint, r#blocks, r#dram_bytes, r#nvme_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NamespaceInfo
fn _661(a0: kvkeep_client::proto::NodeAddress) { use kvkeep_client::proto::NodeAddress as T; let T { r#node, r#address, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeAddress
fn _662(a0: kvkeep_client::proto::NodeHeartbeat) { use kvkeep_client::proto::NodeHeartbeat as T; let T { r#load, r#stopping, r#added, r#removed, r#restart, r#free_bytes, r#accepted_bytes, r#accepted_idle_ms, r#checked, r#no_disk, r#copies, r#zone, r#host, r#pools, r#eviction_cost, r#learned, r#histories, r#uptime_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeHeartbeat
fn _663(a0: kvkeep_client::proto::NodeHello) { use kvkeep_client::proto::NodeHello as T; let T { r#major, r#secret, r#node, r#to, r#cluster_id, r#address, r#start, r#catalogue_version, r#catalogue_index, r#purpose, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeHello
fn _664(a0: kvkeep_client::proto::NodeHelloReply) { use kvkeep_client::proto::NodeHelloReply as T; let T { r#node, r#cluster_id, r#nodes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeHelloReply
fn _665(a0: kvkeep_client::proto::NodeInfo) { use kvkeep_client::proto::NodeInfo as T; let T { r#node, r#name, r#address, r#state, r#silent_ms, r#is_this, r#votes, r#leads, r#host, r#zone, r#usage, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeInfo
fn _666(a0: kvkeep_client::proto::NodeRefusal) { use kvkeep_client::proto::NodeRefusal as T; let T { r#node, r#reason, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeRefusal
fn _667(a0: kvkeep_client::proto::NodeTransports) { use kvkeep_client::proto::NodeTransports as T; let T { r#rdma_bytes, r#tcp_bytes, r#repeated_parts, r#devices, r#peers, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeTransports
fn _668(a0: kvkeep_client::proto::NodeUsage) { use kvkeep_client::proto::NodeUsage as T; let T { r#version, r#server_epoch, r#uptime_ms, r#dram_used_bytes, r#dram_capacity_bytes, r#nvme_used_bytes, r#nvme_capacity_bytes, r#repair_bytes_per_s, r#plain_blocks, r#lookup_tokens, r#found_tokens, r#loaded_bytes, r#stored_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NodeUsage
fn _669(a0: kvkeep_client::proto::NoteReply) { use kvkeep_client::proto::NoteReply as T; let T { r#value, r#notes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NoteReply
fn _670(a0: kvkeep_client::proto::NoteRequest) { use kvkeep_client::proto::NoteRequest as T; let T { r#ctx, r#handle, r#name, r#value, r#list, .. } = T { ..Default::default() }; } // kvkeep_client::proto::NoteRequest
fn _671(a0: kvkeep_client::proto::OfferReply) { use kvkeep_client::proto::OfferReply as T; let T { r#accepted, r#copied_bytes, r#complete, r#eviction_cost, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OfferReply
fn _672(a0: kvkeep_client::proto::OfferRequest) { use kvkeep_client::proto::OfferRequest as T; let T { r#parts, r#source, r#lease_id, r#bytes, r#idle_ms, r#is_new, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OfferRequest
fn _673(a0: kvkeep_client::proto::OpenFileReply) { use kvkeep_client::proto::OpenFileReply as T; let T { r#file, r#length, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OpenFileReply
fn _674(a0: kvkeep_client::proto::OpenFileRequest) { use kvkeep_client::proto::OpenFileRequest as T; let T { r#file, r#writable, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OpenFileRequest
fn _675(a0: kvkeep_client::proto::OpenSessionReply) { use kvkeep_client::proto::OpenSessionReply as T; let T { r#session, r#created, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OpenSessionReply
fn _676(a0: kvkeep_client::proto::OpenSessionRequest) { use kvkeep_client::proto::OpenSessionRequest as T; let T { r#ctx, r#name, r#durability, r#ttl_ms, r#priority, r#attributes, r#parent_id, r#parent_blocks, r#private, r#unused_id, r#implicit, .. } = T { ..Default::default() }; } // kvkeep_client::proto::OpenSessionRequest
fn _677(a0: kvkeep_client::proto::PartAnswer) { use kvkeep_client::proto::PartAnswer as T; let T { r#answer, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PartAnswer
fn _678(a0: kvkeep_client::proto::PartInfo) { use kvkeep_client::proto::PartInfo as T; let T { r#group, r#rank, r#bytes, r#version, r#tiers, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PartInfo
fn _679(a0: kvkeep_client::proto::PartStatus) { use kvkeep_client::proto::PartStatus as T; match a0 { T::Unspecified { .. } | T::Hit { .. } | T::Pending { .. } | T::Loading { .. } | T::Miss { .. } | T::Throttled { .. } => (), _ => () } } // kvkeep_client::proto::PartStatus
fn _680(a0: kvkeep_client::proto::PartSums) { use kvkeep_client::proto::PartSums as T; let T { r#crc32, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PartSums
fn _681(a0: kvkeep_client::proto::PeerTransport) { use kvkeep_client::proto::PeerTransport as T; let T { r#node, r#rdma_pairs, r#problem, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PeerTransport
fn _682(a0: kvkeep_client::proto::PinSessionReply) { use kvkeep_client::proto::PinSessionReply as T; let T { r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PinSessionReply
fn _683(a0: kvkeep_client::proto::PinSessionRequest) { use kvkeep_client::proto::PinSessionRequest as T; let T { r#ctx, r#name, r#tier, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PinSessionRequest
fn _684(a0: kvkeep_client::proto::PlanComparison) { use kvkeep_client::proto::PlanComparison as T; let T { r#window_ms, r#quantities, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PlanComparison
fn _685(a0: kvkeep_client::proto::PlanQuantity) { use kvkeep_client::proto::PlanQuantity as T; let T { r#name, r#predicted, r#measured, r#differs, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PlanQuantity
fn _686(a0: kvkeep_client::proto::PrefetchReply) { use kvkeep_client::proto::PrefetchReply as T; let T { r#started, r#already, r#refused, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PrefetchReply
fn _687(a0: kvkeep_client::proto::PrefetchRequest) { use kvkeep_client::proto::PrefetchRequest as T; let T { r#ctx, r#handle, r#keys, r#to, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PrefetchRequest
fn _688(a0: kvkeep_client::proto::Problem) { use kvkeep_client::proto::Problem as T; let T { r#problem, r#next_step, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Problem
fn _689(a0: kvkeep_client::proto::PromptReport) { use kvkeep_client::proto::PromptReport as T; let T { r#handle, r#loaded_blocks, r#missed_blocks, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PromptReport
fn _690(a0: kvkeep_client::proto::PruneArchiveReply) { use kvkeep_client::proto::PruneArchiveReply as T; let T { r#objects, r#bytes, r#next_page_token, r#checked_objects, r#kept_sessions, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PruneArchiveReply
fn _691(a0: kvkeep_client::proto::PruneArchiveRequest) { use kvkeep_client::proto::PruneArchiveRequest as T; let T { r#copy_ids, r#wait_ms, r#page_token, r#delete_idle, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PruneArchiveRequest
fn _692(a0: kvkeep_client::proto::PutBlock) { use kvkeep_client::proto::PutBlock as T; let T { r#key, r#parts, r#token_ids, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutBlock
fn _693(a0: kvkeep_client::proto::PutFromReply) { use kvkeep_client::proto::PutFromReply as T; let T { r#reserve, r#commit, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutFromReply
fn _694(a0: kvkeep_client::proto::PutFromRequest) { use kvkeep_client::proto::PutFromRequest as T; let T { r#reserve, r#from, r#sums, r#cancel_flag, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutFromRequest
fn _695(a0: kvkeep_client::proto::PutPart) { use kvkeep_client::proto::PutPart as T; let T { r#group, r#rank, r#length, r#value_layout, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutPart
fn _696(a0: kvkeep_client::proto::PutReply) { use kvkeep_client::proto::PutReply as T; let T { r#stored_parts, r#present_parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutReply
fn _697(a0: kvkeep_client::proto::PutRequest) { use kvkeep_client::proto::PutRequest as T; let T { r#reserve, r#crc32, r#data, .. } = T { ..Default::default() }; } // kvkeep_client::proto::PutRequest
fn _698(a0: kvkeep_client::proto::RaftMessages) { use kvkeep_client::proto::RaftMessages as T; let T { r#group, r#messages, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RaftMessages
fn _699(a0: kvkeep_client::proto::RdmaDevice) { use kvkeep_client::proto::RdmaDevice as T; let T { r#name, r#description, r#problem, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RdmaDevice
fn _700(a0: kvkeep_client::proto::RdmaLocation) { use kvkeep_client::proto::RdmaLocation as T; let T { r#cards, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RdmaLocation
fn _701(a0: kvkeep_client::proto::RdmaPair) { use kvkeep_client::proto::RdmaPair as T; let T { r#device, r#peer_device, r#mtu, r#problem, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RdmaPair
fn _702(a0: kvkeep_client::proto::RegionRuns) { use kvkeep_client::proto::RegionRuns as T; let T { r#region_id, r#offset, r#run_bytes, r#stride, r#count, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RegionRuns
fn _703(a0: kvkeep_client::proto::RegisterNamespaceReply) { use kvkeep_client::proto::RegisterNamespaceReply as T; let T { r#handle, r#created, r#fingerprint, r#weights_id, r#weights_current, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RegisterNamespaceReply
fn _704(a0: kvkeep_client::proto::RegisterNamespaceRequest) { use kvkeep_client::proto::RegisterNamespaceRequest as T; let T { r#ctx, r#name, r#layout, r#weights_id, r#from_backup, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RegisterNamespaceRequest
fn _705(a0: kvkeep_client::proto::RegisterRegionReply) { use kvkeep_client::proto::RegisterRegionReply as T; let T { r#region_id, r#mapped, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RegisterRegionReply
fn _706(a0: kvkeep_client::proto::RegisterRegionRequest) { use kvkeep_client::proto::RegisterRegionRequest as T; let T { r#offset, r#length, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RegisterRegionRequest
fn _707(a0: kvkeep_client::proto::ReleaseReply) { use kvkeep_client::proto::ReleaseReply as T; let T { r#released, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReleaseReply
fn _708(a0: kvkeep_client::proto::ReleaseRequest) { use kvkeep_client::proto::ReleaseRequest as T; let T { r#ctx, r#lease_ids, r#reservation_ids, r#request_ids, r#prompts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReleaseRequest
fn _709(a0: kvkeep_client::proto::RemovalCost) { use kvkeep_client::proto::RemovalCost as T; let T { r#majority, r#last_copies, r#short_sessions, r#absent_nodes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemovalCost
fn _710(a0: kvkeep_client::proto::RemoveCopiesReply) { use kvkeep_client::proto::RemoveCopiesReply as T; let T { r#removed, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveCopiesReply
fn _711(a0: kvkeep_client::proto::RemoveCopiesRequest) { use kvkeep_client::proto::RemoveCopiesRequest as T; let T { r#digests, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveCopiesRequest
fn _712(a0: kvkeep_client::proto::RemoveNamespaceReply) { use kvkeep_client::proto::RemoveNamespaceReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveNamespaceReply
fn _713(a0: kvkeep_client::proto::RemoveNamespaceRequest) { use kvkeep_client::proto::RemoveNamespaceRequest as T; let T { r#ctx, r#namespace_id, r#force, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveNamespaceRequest
fn _714(a0: kvkeep_client::proto::RemoveNodeReply) { use kvkeep_client::proto::RemoveNodeReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveNodeReply
fn _715(a0: kvkeep_client::proto::RemoveNodeRequest) { use kvkeep_client::proto::RemoveNodeRequest as T; let T { r#node, r#force, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveNodeRequest
fn _716(a0: kvkeep_client::proto::RemoveReply) { use kvkeep_client::proto::RemoveReply as T; let T { r#removed, r#absent, r#held, r#unreachable_nodes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveReply
fn _717(a0: kvkeep_client::proto::RemoveRequest) { use kvkeep_client::proto::RemoveRequest as T; let T { r#ctx, r#handle, r#keys, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RemoveRequest
fn _718(a0: kvkeep_client::proto::ReplicateReply) { use kvkeep_client::proto::ReplicateReply as T; let T { r#gc_epoch, r#complete, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReplicateReply
fn _719(a0: kvkeep_client::proto::ReplicateRequest) { use kvkeep_client::proto::ReplicateRequest as T; let T { r#parts, r#source, r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReplicateRequest
fn _720(a0: kvkeep_client::proto::ReplicatedParts) { use kvkeep_client::proto::ReplicatedParts as T; let T { r#handle, r#parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReplicatedParts
fn _721(a0: kvkeep_client::proto::ReplicatedSession) { use kvkeep_client::proto::ReplicatedSession as T; let T { r#namespace_id, r#session_id, r#internal, r#uid, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReplicatedSession
fn _722(a0: kvkeep_client::proto::ReportGpuReply) { use kvkeep_client::proto::ReportGpuReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReportGpuReply
fn _723(a0: kvkeep_client::proto::ReportGpuRequest) { use kvkeep_client::proto::ReportGpuRequest as T; let T { r#gpu, r#tier, r#hit_parts, r#hit_bytes, r#stored_parts, r#evicted_parts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReportGpuRequest
fn _724(a0: kvkeep_client::proto::RequestCall) { use kvkeep_client::proto::RequestCall as T; let T { r#method, r#handle, r#keys, r#hits, r#key, r#reason, r#why, r#unix_ms, r#request_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RequestCall
fn _725(a0: kvkeep_client::proto::RequestDurations) { use kvkeep_client::proto::RequestDurations as T; let T { r#request, r#bounds_us, r#counts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RequestDurations
fn _726(a0: kvkeep_client::proto::RequestInfo) { use kvkeep_client::proto::RequestInfo as T; let T { r#kind, r#input_tokens, r#output_tokens, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RequestInfo
fn _727(a0: kvkeep_client::proto::RequestKind) { use kvkeep_client::proto::RequestKind as T; match a0 { T::Unspecified { .. } | T::Chat { .. } | T::User { .. } | T::Tool { .. } | T::Subagent { .. } | T::Batch { .. } => (), _ => () } } // kvkeep_client::proto::RequestKind
fn _728(a0: kvkeep_client::proto::ReserveOnLoanReply) { use kvkeep_client::proto::ReserveOnLoanReply as T; let T { r#reserve, r#loan, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReserveOnLoanReply
fn _729(a0: kvkeep_client::proto::ReserveOnLoanRequest) { use kvkeep_client::proto::ReserveOnLoanRequest as T; let T { r#reserve, r#loan_files, r#any_file, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReserveOnLoanRequest
fn _730(a0: kvkeep_client::proto::ReserveReply) { use kvkeep_client::proto::ReserveReply as T; let T { r#answers, r#granted_blocks, r#lease_id, r#reservation_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReserveReply
fn _731(a0: kvkeep_client::proto::ReserveRequest) { use kvkeep_client::proto::ReserveRequest as T; let T { r#ctx, r#handle, r#parent_key, r#first_block, r#blocks, r#unordered, r#durability, r#retention, r#max_bytes, r#ttl_ms, r#priority, r#value_layouts, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ReserveRequest
fn _732(a0: kvkeep_client::proto::RestoreArchivedReply) { use kvkeep_client::proto::RestoreArchivedReply as T; let T { r#done, r#blocks, r#tokens, r#weights_current, r#lost_blocks, r#lost_tokens, r#lost_later_state, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreArchivedReply
fn _733(a0: kvkeep_client::proto::RestoreArchivedRequest) { use kvkeep_client::proto::RestoreArchivedRequest as T; let T { r#copy_id, r#session_id, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreArchivedRequest
fn _734(a0: kvkeep_client::proto::RestoreNodeReply) { use kvkeep_client::proto::RestoreNodeReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreNodeReply
fn _735(a0: kvkeep_client::proto::RestoreNodeRequest) { use kvkeep_client::proto::RestoreNodeRequest as T; let T { r#node, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreNodeRequest
fn _736(a0: kvkeep_client::proto::RestoreProgress) { use kvkeep_client::proto::RestoreProgress as T; let T { r#blocks, r#total_blocks, r#bytes, r#total_bytes, r#done, r#usable_blocks, r#compute_from_token, r#tokens, r#missing, r#weights_current, r#late, r#lease_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreProgress
fn _737(a0: kvkeep_client::proto::RestoreSessionRequest) { use kvkeep_client::proto::RestoreSessionRequest as T; let T { r#ctx, r#name, r#tier, r#lease, .. } = T { ..Default::default() }; } // kvkeep_client::proto::RestoreSessionRequest
fn _738(a0: kvkeep_client::proto::SaveSessionReply) { use kvkeep_client::proto::SaveSessionReply as T; let T { r#session, r#missing_blocks, r#copies, r#wanted_copies, r#branch_id, r#dropped_branch_ids, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SaveSessionReply
fn _739(a0: kvkeep_client::proto::SaveSessionRequest) { use kvkeep_client::proto::SaveSessionRequest as T; let T { r#ctx, r#name, r#token_ids, r#keys, r#replace, r#durability, r#ttl_ms, r#priority, r#attributes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SaveSessionRequest
fn _740(a0: kvkeep_client::proto::Scatter) { use kvkeep_client::proto::Scatter as T; let T { r#runs, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Scatter
fn _741(a0: kvkeep_client::proto::ScrubReply) { use kvkeep_client::proto::ScrubReply as T; let T { r#checked_parts, r#checked_bytes, r#bad_parts, r#done, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ScrubReply
fn _742(a0: kvkeep_client::proto::ScrubRequest) { use kvkeep_client::proto::ScrubRequest as T; let T { r#tier, r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ScrubRequest
fn _743(a0: kvkeep_client::proto::SessionInfo) { use kvkeep_client::proto::SessionInfo as T; let T { r#name, r#state, r#durability, r#blocks, r#tokens, r#ttl_ms, r#expires_in_ms, r#priority, r#attributes, r#parent_id, r#parent_blocks, r#pinned, r#finished, r#created_unix_ms, r#changed_unix_ms, r#appends, r#weights_current, r#uid, r#replicas, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SessionInfo
fn _744(a0: kvkeep_client::proto::SessionName) { use kvkeep_client::proto::SessionName as T; let T { r#handle, r#session_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SessionName
fn _745(a0: kvkeep_client::proto::SessionState) { use kvkeep_client::proto::SessionState as T; match a0 { T::Unspecified { .. } | T::Open { .. } | T::Closed { .. } => (), _ => () } } // kvkeep_client::proto::SessionState
fn _746(a0: kvkeep_client::proto::SetTenantQuotaReply) { use kvkeep_client::proto::SetTenantQuotaReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::SetTenantQuotaReply
fn _747(a0: kvkeep_client::proto::SetTenantQuotaRequest) { use kvkeep_client::proto::SetTenantQuotaRequest as T; let T { r#tenant, r#dram_quota_bytes, r#nvme_quota_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SetTenantQuotaRequest
fn _748(a0: kvkeep_client::proto::ShowNodeReply) { use kvkeep_client::proto::ShowNodeReply as T; let T { r#info, r#status, r#sessions, r#incomplete_sessions, r#only_copies, r#removal, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ShowNodeReply
fn _749(a0: kvkeep_client::proto::ShowNodeRequest) { use kvkeep_client::proto::ShowNodeRequest as T; let T { r#node, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ShowNodeRequest
fn _750(a0: kvkeep_client::proto::SizeRule) { use kvkeep_client::proto::SizeRule as T; let T { r#rule, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SizeRule
fn _751(a0: kvkeep_client::proto::SnapshotDone) { use kvkeep_client::proto::SnapshotDone as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::SnapshotDone
fn _752(a0: kvkeep_client::proto::SnapshotPiece) { use kvkeep_client::proto::SnapshotPiece as T; let T { r#last, .. } = T { ..Default::default() }; } // kvkeep_client::proto::SnapshotPiece
fn _753(a0: kvkeep_client::proto::StatsReply) { use kvkeep_client::proto::StatsReply as T; let T { r#blocks, r#parts, r#tiers, r#leases, r#leased_blocks, r#reservations, r#reserved_bytes, r#counters, r#uptime_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::StatsReply
fn _754(a0: kvkeep_client::proto::StatsRequest) { use kvkeep_client::proto::StatsRequest as T; let T { r#ctx, .. } = T { ..Default::default() }; } // kvkeep_client::proto::StatsRequest
fn _755(a0: kvkeep_client::proto::StatusReply) { use kvkeep_client::proto::StatusReply as T; let T { r#node, r#version, r#state, r#uptime_ms, r#data_dir, r#server_epoch, r#stats, r#warnings, r#start_to_first_hit_ms, r#arena_page_bytes, r#io_engine, r#adopted_slots, r#index_entries_at_open, r#index_open_ms, r#top_labels, r#traffic, r#plan, r#compression, r#session_problems, r#durations, r#usage, r#transports, r#has_tls, r#plain_blocks, .. } = T { ..Default::default() }; } // kvkeep_client::proto::StatusReply
fn _756(a0: kvkeep_client::proto::StatusRequest) { use kvkeep_client::proto::StatusRequest as T; let T { r#brief, .. } = T { ..Default::default() }; } // kvkeep_client::proto::StatusRequest
fn _757(a0: kvkeep_client::proto::StoredPart) { use kvkeep_client::proto::StoredPart as T; let T { r#key, r#index, r#parent_digest, r#expires_in_ms, r#history, .. } = T { ..Default::default() }; } // kvkeep_client::proto::StoredPart
fn _758(a0: kvkeep_client::proto::TakeOverArchiveReply) { use kvkeep_client::proto::TakeOverArchiveReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::TakeOverArchiveReply
fn _759(a0: kvkeep_client::proto::TakeOverArchiveRequest) { use kvkeep_client::proto::TakeOverArchiveRequest as T; let T { r#wait_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TakeOverArchiveRequest
fn _760(a0: kvkeep_client::proto::TenantInfo) { use kvkeep_client::proto::TenantInfo as T; let T { r#name, r#blocks, r#dram_bytes, r#nvme_bytes, r#dram_quota_bytes, r#nvme_quota_bytes, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TenantInfo
fn _761(a0: kvkeep_client::proto::Tier) { use kvkeep_client::proto::Tier as T; match a0 { T::Unspecified { .. } | T::Gpu { .. } | T::Dram { .. } | T::Nvme { .. } | T::Remote { .. } | T::Archive { .. } => (), _ => () } } // kvkeep_client::proto::Tier
fn _762(a0: kvkeep_client::proto::TierStats) { use kvkeep_client::proto::TierStats as T; let T { r#tier, r#capacity_bytes, r#used_bytes, r#free_bytes, r#stranded_bytes, r#parts, r#state, r#read_bytes_per_s, r#gpu, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TierStats
fn _763(a0: kvkeep_client::proto::TierTokens) { use kvkeep_client::proto::TierTokens as T; let T { r#tier, r#tokens, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TierTokens
fn _764(a0: kvkeep_client::proto::TokensReply) { use kvkeep_client::proto::TokensReply as T; let T { r#token_ids, r#content, r#total, r#damaged, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TokensReply
fn _765(a0: kvkeep_client::proto::TokensRequest) { use kvkeep_client::proto::TokensRequest as T; let T { r#ctx, r#name, r#first_token, r#count, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TokensRequest
fn _766(a0: kvkeep_client::proto::Topology) { use kvkeep_client::proto::Topology as T; let T { r#canonical, r#tp, r#pp, r#cp, .. } = T { ..Default::default() }; } // kvkeep_client::proto::Topology
fn _767(a0: kvkeep_client::proto::TouchReply) { use kvkeep_client::proto::TouchReply as T; let T { r#touched, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TouchReply
fn _768(a0: kvkeep_client::proto::TouchRequest) { use kvkeep_client::proto::TouchRequest as T; let T { r#ctx, r#handle, r#keys, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TouchRequest
fn _769(a0: kvkeep_client::proto::TruncateSessionReply) { use kvkeep_client::proto::TruncateSessionReply as T; let T { r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TruncateSessionReply
fn _770(a0: kvkeep_client::proto::TruncateSessionRequest) { use kvkeep_client::proto::TruncateSessionRequest as T; let T { r#ctx, r#name, r#blocks, r#keep_tokens, .. } = T { ..Default::default() }; } // kvkeep_client::proto::TruncateSessionRequest
fn _771(a0: kvkeep_client::proto::UnpinSessionReply) { use kvkeep_client::proto::UnpinSessionReply as T; let T { r#session, .. } = T { ..Default::default() }; } // kvkeep_client::proto::UnpinSessionReply
fn _772(a0: kvkeep_client::proto::UnpinSessionRequest) { use kvkeep_client::proto::UnpinSessionRequest as T; let T { r#ctx, r#name, .. } = T { ..Default::default() }; } // kvkeep_client::proto::UnpinSessionRequest
fn _773(a0: kvkeep_client::proto::UnregisterRegionReply) { use kvkeep_client::proto::UnregisterRegionReply as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::UnregisterRegionReply
fn _774(a0: kvkeep_client::proto::UnregisterRegionRequest) { use kvkeep_client::proto::UnregisterRegionRequest as T; let T { r#region_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::UnregisterRegionRequest
fn _775(a0: kvkeep_client::proto::UpdateWeightsReply) { use kvkeep_client::proto::UpdateWeightsReply as T; let T { r#handle, .. } = T { ..Default::default() }; } // kvkeep_client::proto::UpdateWeightsReply
fn _776(a0: kvkeep_client::proto::UpdateWeightsRequest) { use kvkeep_client::proto::UpdateWeightsRequest as T; let T { r#ctx, r#from, r#weights_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::UpdateWeightsRequest
fn _777(a0: kvkeep_client::proto::ValueLayout) { use kvkeep_client::proto::ValueLayout as T; let T { r#runs, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ValueLayout
fn _778(a0: kvkeep_client::proto::ValueRun) { use kvkeep_client::proto::ValueRun as T; let T { r#offset, r#length, r#dtype, .. } = T { ..Default::default() }; } // kvkeep_client::proto::ValueRun
fn _779(a0: kvkeep_client::proto::WatchEventsRequest) { use kvkeep_client::proto::WatchEventsRequest as T; let T { r#ctx, r#handle, r#snapshot, r#after_sequence, r#want_empty_batches, .. } = T { ..Default::default() }; } // kvkeep_client::proto::WatchEventsRequest
fn _780(a0: kvkeep_client::proto::WriteReply) { use kvkeep_client::proto::WriteReply as T; let T { r#results, .. } = T { ..Default::default() }; } // kvkeep_client::proto::WriteReply
fn _781(a0: kvkeep_client::proto::WriteRequest) { use kvkeep_client::proto::WriteRequest as T; let T { r#reservation_id, r#offset, r#data, .. } = T { ..Default::default() }; } // kvkeep_client::proto::WriteRequest
fn _782(a0: kvkeep_client::proto::WriteResult) { use kvkeep_client::proto::WriteResult as T; let T { r#reservation_id, r#bytes, r#error, .. } = T { ..Default::default() }; } // kvkeep_client::proto::WriteResult
use kvkeep_client::proto::admin_client::AdminClient as _; // kvkeep_client::proto::admin_client::AdminClient
use kvkeep_client::proto::admin_server::Admin as _; // kvkeep_client::proto::admin_server::Admin
use kvkeep_client::proto::admin_server::AdminServer as _; // kvkeep_client::proto::admin_server::AdminServer
use kvkeep_client::proto::admin_server::SERVICE_NAME as _; // kvkeep_client::proto::admin_server::SERVICE_NAME
use kvkeep_client::proto::blocks_client::BlocksClient as _; // kvkeep_client::proto::blocks_client::BlocksClient
use kvkeep_client::proto::blocks_server::Blocks as _; // kvkeep_client::proto::blocks_server::Blocks
use kvkeep_client::proto::blocks_server::BlocksServer as _; // kvkeep_client::proto::blocks_server::BlocksServer
use kvkeep_client::proto::blocks_server::SERVICE_NAME as _; // kvkeep_client::proto::blocks_server::SERVICE_NAME
fn _791(a0: kvkeep_client::proto::envelope::Message) { use kvkeep_client::proto::envelope::Message as T; match a0 { T::Hello { .. } | T::HelloReply { .. } | T::Lookup { .. } | T::LookupReply { .. } | T::Lease { .. } | T::LeaseReply { .. } | T::Release { .. } | T::ReleaseReply { .. } | T::Touch { .. } | T::TouchReply { .. } | T::Get { .. } | T::GetReply { .. } | T::Reserve { .. } | T::ReserveReply { .. } | T::Write { .. } | T::WriteReply { .. } | T::Commit { .. } | T::CommitReply { .. } | T::RegisterRegion { .. } | T::RegisterRegionReply { .. } | T::GetInto { .. } | T::GetIntoReply { .. } | T::Cancel { .. } | T::Heartbeat { .. } | T::PutFrom { .. } | T::PutFromReply { .. } | T::UnregisterRegion { .. } | T::UnregisterRegionReply { .. } | T::Map { .. } | T::MapReply { .. } | T::OpenFile { .. } | T::OpenFileReply { .. } | T::LatestEvent { .. } | T::LatestEventReply { .. } | T::Locate { .. } | T::LocateReply { .. } | T::ListFiles { .. } | T::ListFilesReply { .. } | T::ReserveOnLoan { .. } | T::ReserveOnLoanReply { .. } | T::NodeHello { .. } | T::NodeHelloReply { .. } | T::Raft { .. } | T::NodeHeartbeat { .. } | T::SnapshotPiece { .. } | T::SnapshotDone { .. } | T::RemoveCopies { .. } | T::RemoveCopiesReply { .. } | T::Replicate { .. } | T::ReplicateReply { .. } | T::Status { .. } | T::StatusReply { .. } | T::Offer { .. } | T::OfferReply { .. } | T::ConnectRdma { .. } | T::ConnectRdmaReply { .. } | T::GpuReserve { .. } | T::GpuReserveReply { .. } | T::GpuRelease { .. } => (), _ => () } } // kvkeep_client::proto::envelope::Message
fn _792(a0: kvkeep_client::proto::event::What) { use kvkeep_client::proto::event::What as T; match a0 { T::Unspecified { .. } | T::Stored { .. } | T::Promoted { .. } | T::Demoted { .. } | T::Removed { .. } => (), _ => () } } // kvkeep_client::proto::event::What
fn _793(a0: kvkeep_client::proto::gpu_slot::State) { use kvkeep_client::proto::gpu_slot::State as T; match a0 { T::Unspecified { .. } | T::Stored { .. } | T::Reserved { .. } => (), _ => () } } // kvkeep_client::proto::gpu_slot::State
fn _794(a0: kvkeep_client::proto::group::All) { use kvkeep_client::proto::group::All as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::group::All
fn _795(a0: kvkeep_client::proto::group::Rule) { use kvkeep_client::proto::group::Rule as T; match a0 { T::All { .. } | T::Window { .. } | T::State { .. } => (), _ => () } } // kvkeep_client::proto::group::Rule
fn _796(a0: kvkeep_client::proto::group::State) { use kvkeep_client::proto::group::State as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::group::State
fn _797(a0: kvkeep_client::proto::group::Window) { use kvkeep_client::proto::group::Window as T; let T { r#tokens, .. } = T { ..Default::default() }; } // kvkeep_client::proto::group::Window
fn _798(a0: kvkeep_client::proto::hint::What) { use kvkeep_client::proto::hint::What as T; match a0 { T::Finished { .. } | T::Paused { .. } | T::DueMs { .. } | T::Priority { .. } => (), _ => () } } // kvkeep_client::proto::hint::What
fn _799(a0: kvkeep_client::proto::load_estimate::Verdict) { use kvkeep_client::proto::load_estimate::Verdict as T; match a0 { T::Unspecified { .. } | T::Load { .. } | T::Recompute { .. } => (), _ => () } } // kvkeep_client::proto::load_estimate::Verdict
fn _800(a0: kvkeep_client::proto::node_hello::Calls) { use kvkeep_client::proto::node_hello::Calls as T; let T { r#tenant_id, r#instance_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::node_hello::Calls
fn _801(a0: kvkeep_client::proto::node_hello::Control) { use kvkeep_client::proto::node_hello::Control as T; let T { .. } = T { ..Default::default() }; } // kvkeep_client::proto::node_hello::Control
fn _802(a0: kvkeep_client::proto::node_hello::Join) { use kvkeep_client::proto::node_hello::Join as T; let T { r#join_number, r#name, r#first_cluster_id, r#node, .. } = T { ..Default::default() }; } // kvkeep_client::proto::node_hello::Join
fn _803(a0: kvkeep_client::proto::node_hello::Purpose) { use kvkeep_client::proto::node_hello::Purpose as T; match a0 { T::Control { .. } | T::Calls { .. } | T::Snapshot { .. } | T::Join { .. } => (), _ => () } } // kvkeep_client::proto::node_hello::Purpose
fn _804(a0: kvkeep_client::proto::node_hello::Snapshot) { use kvkeep_client::proto::node_hello::Snapshot as T; let T { r#group, .. } = T { ..Default::default() }; } // kvkeep_client::proto::node_hello::Snapshot
fn _805(a0: kvkeep_client::proto::part_answer::Answer) { use kvkeep_client::proto::part_answer::Answer as T; match a0 { T::Present { .. } | T::Upgrade { .. } | T::InProgress { .. } | T::Slot { .. } | T::Refused { .. } => (), _ => () } } // kvkeep_client::proto::part_answer::Answer
fn _806(a0: kvkeep_client::proto::part_answer::InProgress) { use kvkeep_client::proto::part_answer::InProgress as T; let T { r#retry_after_ms, .. } = T { ..Default::default() }; } // kvkeep_client::proto::part_answer::InProgress
fn _807(a0: kvkeep_client::proto::part_answer::Present) { use kvkeep_client::proto::part_answer::Present as T; let T { r#tier, r#durability, r#version, .. } = T { ..Default::default() }; } // kvkeep_client::proto::part_answer::Present
fn _808(a0: kvkeep_client::proto::part_answer::Slot) { use kvkeep_client::proto::part_answer::Slot as T; let T { r#reservation_id, .. } = T { ..Default::default() }; } // kvkeep_client::proto::part_answer::Slot
fn _809(a0: kvkeep_client::proto::rdma_location::Card) { use kvkeep_client::proto::rdma_location::Card as T; let T { r#index, r#key, r#address, .. } = T { ..Default::default() }; } // kvkeep_client::proto::rdma_location::Card
fn _810(a0: kvkeep_client::proto::reserve_request::Retention) { use kvkeep_client::proto::reserve_request::Retention as T; match a0 { T::Unspecified { .. } | T::BestEffort { .. } | T::Keep { .. } => (), _ => () } } // kvkeep_client::proto::reserve_request::Retention
use kvkeep_client::proto::sessions_client::SessionsClient as _; // kvkeep_client::proto::sessions_client::SessionsClient
use kvkeep_client::proto::sessions_server::SERVICE_NAME as _; // kvkeep_client::proto::sessions_server::SERVICE_NAME
use kvkeep_client::proto::sessions_server::Sessions as _; // kvkeep_client::proto::sessions_server::Sessions
use kvkeep_client::proto::sessions_server::SessionsServer as _; // kvkeep_client::proto::sessions_server::SessionsServer
fn _815(a0: kvkeep_client::proto::size_rule::MultipleOf) { use kvkeep_client::proto::size_rule::MultipleOf as T; let T { r#step, r#max, .. } = T { ..Default::default() }; } // kvkeep_client::proto::size_rule::MultipleOf
fn _816(a0: kvkeep_client::proto::size_rule::Rule) { use kvkeep_client::proto::size_rule::Rule as T; match a0 { T::Exact { .. } | T::MultipleOf { .. } | T::UpTo { .. } => (), _ => () } } // kvkeep_client::proto::size_rule::Rule
use kvkeep_wire::convert::Context as _; // kvkeep_wire::convert::Context
fn _818(a0: kvkeep_core::RequestId, a1: Option<std::time::Duration>, a2: kvkeep_core::RequestInfo, a3: Option<kvkeep_core::Instant>, a4: String, a5: u32, a6: u32, a7: String) -> kvkeep_client::convert::Context { kvkeep_client::convert::Context { request_id: a0, deadline: a1, info: a2, policy_clock: a3, label: a4, compute_us_per_token: a5, late_lookups: a6, traceparent: a7 } } // kvkeep_client::convert::Context
fn _819<'s>(a0: &'s kvkeep_client::convert::Context) -> bool { <kvkeep_client::convert::Context>::is_counted(a0) } // kvkeep_client::convert::Context::is_counted
fn _820(a0: kvkeep_client::convert::Context) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::convert::Context
use kvkeep_client::convert::HELLO_REQUIRED as _; // kvkeep_client::convert::HELLO_REQUIRED
use kvkeep_wire::convert::HELLO_REQUIRED as _; // kvkeep_wire::convert::HELLO_REQUIRED
const _: &&str = &kvkeep_client::convert::HELLO_REQUIRED; // kvkeep_client::convert::HELLO_REQUIRED
use kvkeep_client::convert::Retention as _; // kvkeep_client::convert::Retention
use kvkeep_wire::convert::Retention as _; // kvkeep_wire::convert::Retention
fn _826(a0: kvkeep_client::Retention) { use kvkeep_client::Retention as E; match a0 { E::BestEffort | E::Keep => () } } // kvkeep_client::Retention
fn _827(a0: kvkeep_client::Retention) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq + std::hash::Hash { a0 } // traits of kvkeep_client::Retention
use kvkeep_client::sessions::SessionHint as _; // kvkeep_client::sessions::SessionHint
use kvkeep_client::convert::SessionHint as _; // kvkeep_client::convert::SessionHint
use kvkeep_wire::convert::SessionHint as _; // kvkeep_wire::convert::SessionHint
fn _831(a0: std::time::Duration) -> kvkeep_client::SessionHint { kvkeep_client::SessionHint::DueIn { 0: a0 } } // kvkeep_client::SessionHint::DueIn
fn _832(a0: i32) -> kvkeep_client::SessionHint { kvkeep_client::SessionHint::Priority { 0: a0 } } // kvkeep_client::SessionHint::Priority
fn _833(a0: kvkeep_client::SessionHint) { use kvkeep_client::SessionHint as E; match a0 { E::Finished | E::Paused | E::DueIn { .. } | E::Priority { .. } => () } } // kvkeep_client::SessionHint
fn _834(a0: kvkeep_client::SessionHint) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::SessionHint
use kvkeep_client::sessions::SessionState as _; // kvkeep_client::sessions::SessionState
use kvkeep_client::convert::SessionState as _; // kvkeep_client::convert::SessionState
use kvkeep_wire::convert::SessionState as _; // kvkeep_wire::convert::SessionState
fn _838(a0: kvkeep_client::SessionState) { use kvkeep_client::SessionState as E; match a0 { E::Open | E::Closed => () } } // kvkeep_client::SessionState
const fn _839(a0: kvkeep_client::SessionState) -> &'static str { <kvkeep_client::SessionState>::word(a0) } // kvkeep_client::SessionState::word
fn _840(a0: kvkeep_client::SessionState) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash { a0 } // traits of kvkeep_client::SessionState
use kvkeep_client::convert::UNCOUNTED_LABEL as _; // kvkeep_client::convert::UNCOUNTED_LABEL
use kvkeep_wire::convert::UNCOUNTED_LABEL as _; // kvkeep_wire::convert::UNCOUNTED_LABEL
const _: &&str = &kvkeep_client::convert::UNCOUNTED_LABEL; // kvkeep_client::convert::UNCOUNTED_LABEL
use kvkeep_client::convert::context_from_proto as _; // kvkeep_client::convert::context_from_proto
use kvkeep_wire::convert::context_from_proto as _; // kvkeep_wire::convert::context_from_proto
fn _846(a0: Option<kvkeep_client::proto::CallContext>) -> kvkeep_core::Result<kvkeep_client::convert::Context> { kvkeep_client::convert::context_from_proto(a0) } // kvkeep_client::convert::context_from_proto
use kvkeep_client::convert::context_to_proto as _; // kvkeep_client::convert::context_to_proto
use kvkeep_wire::convert::context_to_proto as _; // kvkeep_wire::convert::context_to_proto
fn _849(a0: &kvkeep_client::convert::Context) -> kvkeep_client::proto::CallContext { kvkeep_client::convert::context_to_proto(a0) } // kvkeep_client::convert::context_to_proto
use kvkeep_client::convert::detail_from_status as _; // kvkeep_client::convert::detail_from_status
use kvkeep_wire::convert::detail_from_status as _; // kvkeep_wire::convert::detail_from_status
fn _852(a0: &tonic::Status) -> Option<kvkeep_client::proto::ErrorDetail> { kvkeep_client::convert::detail_from_status(a0) } // kvkeep_client::convert::detail_from_status
use kvkeep_client::convert::durability_from_proto as _; // kvkeep_client::convert::durability_from_proto
use kvkeep_wire::convert::durability_from_proto as _; // kvkeep_wire::convert::durability_from_proto
fn _855(a0: i32) -> kvkeep_core::Result<kvkeep_core::Durability> { kvkeep_client::convert::durability_from_proto(a0) } // kvkeep_client::convert::durability_from_proto
use kvkeep_client::convert::durability_opt_from_proto as _; // kvkeep_client::convert::durability_opt_from_proto
use kvkeep_wire::convert::durability_opt_from_proto as _; // kvkeep_wire::convert::durability_opt_from_proto
fn _858(a0: i32) -> kvkeep_core::Result<Option<kvkeep_core::Durability>> { kvkeep_client::convert::durability_opt_from_proto(a0) } // kvkeep_client::convert::durability_opt_from_proto
use kvkeep_client::convert::durability_to_proto as _; // kvkeep_client::convert::durability_to_proto
use kvkeep_wire::convert::durability_to_proto as _; // kvkeep_wire::convert::durability_to_proto
const fn _861(a0: kvkeep_core::Durability) -> i32 { kvkeep_client::convert::durability_to_proto(a0) } // kvkeep_client::convert::durability_to_proto
use kvkeep_client::convert::error_kind_from_word as _; // kvkeep_client::convert::error_kind_from_word
use kvkeep_wire::convert::error_kind_from_word as _; // kvkeep_wire::convert::error_kind_from_word
fn _864(a0: &str) -> Option<kvkeep_core::ErrorKind> { kvkeep_client::convert::error_kind_from_word(a0) } // kvkeep_client::convert::error_kind_from_word
use kvkeep_client::convert::error_to_proto as _; // kvkeep_client::convert::error_to_proto
use kvkeep_wire::convert::error_to_proto as _; // kvkeep_wire::convert::error_to_proto
fn _867(a0: &kvkeep_core::Error) -> kvkeep_client::proto::ErrorDetail { kvkeep_client::convert::error_to_proto(a0) } // kvkeep_client::convert::error_to_proto
use kvkeep_client::convert::handle_from_proto as _; // kvkeep_client::convert::handle_from_proto
use kvkeep_wire::convert::handle_from_proto as _; // kvkeep_wire::convert::handle_from_proto
fn _870(a0: Option<kvkeep_client::proto::Handle>) -> kvkeep_core::Result<kvkeep_core::Handle> { kvkeep_client::convert::handle_from_proto(a0) } // kvkeep_client::convert::handle_from_proto
use kvkeep_client::convert::handle_to_proto as _; // kvkeep_client::convert::handle_to_proto
use kvkeep_wire::convert::handle_to_proto as _; // kvkeep_wire::convert::handle_to_proto
const fn _873(a0: kvkeep_core::Handle) -> kvkeep_client::proto::Handle { kvkeep_client::convert::handle_to_proto(a0) } // kvkeep_client::convert::handle_to_proto
use kvkeep_client::convert::hello_required as _; // kvkeep_client::convert::hello_required
use kvkeep_wire::convert::hello_required as _; // kvkeep_wire::convert::hello_required
fn _876() -> kvkeep_client::proto::ErrorDetail { kvkeep_client::convert::hello_required() } // kvkeep_client::convert::hello_required
use kvkeep_client::convert::hint_from_proto as _; // kvkeep_client::convert::hint_from_proto
use kvkeep_wire::convert::hint_from_proto as _; // kvkeep_wire::convert::hint_from_proto
fn _879(a0: &kvkeep_client::proto::Hint) -> Option<kvkeep_core::Hint> { kvkeep_client::convert::hint_from_proto(a0) } // kvkeep_client::convert::hint_from_proto
use kvkeep_client::convert::instance_from_proto as _; // kvkeep_client::convert::instance_from_proto
use kvkeep_wire::convert::instance_from_proto as _; // kvkeep_wire::convert::instance_from_proto
fn _882(a0: &[u8]) -> kvkeep_core::Result<kvkeep_core::InstanceId> { kvkeep_client::convert::instance_from_proto(a0) } // kvkeep_client::convert::instance_from_proto
use kvkeep_client::convert::kind_from_proto as _; // kvkeep_client::convert::kind_from_proto
use kvkeep_wire::convert::kind_from_proto as _; // kvkeep_wire::convert::kind_from_proto
fn _885(a0: i32) -> kvkeep_core::Result<kvkeep_core::RequestKind> { kvkeep_client::convert::kind_from_proto(a0) } // kvkeep_client::convert::kind_from_proto
use kvkeep_client::convert::kind_to_proto as _; // kvkeep_client::convert::kind_to_proto
use kvkeep_wire::convert::kind_to_proto as _; // kvkeep_wire::convert::kind_to_proto
const fn _888(a0: kvkeep_core::RequestKind) -> i32 { kvkeep_client::convert::kind_to_proto(a0) } // kvkeep_client::convert::kind_to_proto
use kvkeep_client::convert::layout_from_proto as _; // kvkeep_client::convert::layout_from_proto
use kvkeep_wire::convert::layout_from_proto as _; // kvkeep_wire::convert::layout_from_proto
fn _891(a0: Option<kvkeep_client::proto::KvLayout>) -> kvkeep_core::Result<kvkeep_core::KvLayout> { kvkeep_client::convert::layout_from_proto(a0) } // kvkeep_client::convert::layout_from_proto
use kvkeep_client::convert::layout_to_proto as _; // kvkeep_client::convert::layout_to_proto
use kvkeep_wire::convert::layout_to_proto as _; // kvkeep_wire::convert::layout_to_proto
fn _894(a0: &kvkeep_core::KvLayout) -> kvkeep_client::proto::KvLayout { kvkeep_client::convert::layout_to_proto(a0) } // kvkeep_client::convert::layout_to_proto
use kvkeep_client::convert::lease_from_proto as _; // kvkeep_client::convert::lease_from_proto
use kvkeep_wire::convert::lease_from_proto as _; // kvkeep_wire::convert::lease_from_proto
const fn _897(a0: u64) -> Option<kvkeep_core::LeaseId> { kvkeep_client::convert::lease_from_proto(a0) } // kvkeep_client::convert::lease_from_proto
use kvkeep_client::convert::lease_to_proto as _; // kvkeep_client::convert::lease_to_proto
use kvkeep_wire::convert::lease_to_proto as _; // kvkeep_wire::convert::lease_to_proto
fn _900(a0: Option<kvkeep_core::LeaseId>) -> u64 { kvkeep_client::convert::lease_to_proto(a0) } // kvkeep_client::convert::lease_to_proto
use kvkeep_client::convert::long_millis_from_proto as _; // kvkeep_client::convert::long_millis_from_proto
use kvkeep_wire::convert::long_millis_from_proto as _; // kvkeep_wire::convert::long_millis_from_proto
fn _903(a0: u64) -> Option<std::time::Duration> { kvkeep_client::convert::long_millis_from_proto(a0) } // kvkeep_client::convert::long_millis_from_proto
use kvkeep_client::convert::long_millis_to_proto as _; // kvkeep_client::convert::long_millis_to_proto
use kvkeep_wire::convert::long_millis_to_proto as _; // kvkeep_wire::convert::long_millis_to_proto
fn _906(a0: std::time::Duration) -> u64 { kvkeep_client::convert::long_millis_to_proto(a0) } // kvkeep_client::convert::long_millis_to_proto
use kvkeep_client::convert::millis_from_proto as _; // kvkeep_client::convert::millis_from_proto
use kvkeep_wire::convert::millis_from_proto as _; // kvkeep_wire::convert::millis_from_proto
fn _909(a0: u32) -> Option<std::time::Duration> { kvkeep_client::convert::millis_from_proto(a0) } // kvkeep_client::convert::millis_from_proto
use kvkeep_client::convert::millis_to_proto as _; // kvkeep_client::convert::millis_to_proto
use kvkeep_wire::convert::millis_to_proto as _; // kvkeep_wire::convert::millis_to_proto
fn _912(a0: std::time::Duration) -> u32 { kvkeep_client::convert::millis_to_proto(a0) } // kvkeep_client::convert::millis_to_proto
use kvkeep_client::convert::reason_from_proto as _; // kvkeep_client::convert::reason_from_proto
use kvkeep_wire::convert::reason_from_proto as _; // kvkeep_wire::convert::reason_from_proto
fn _915(a0: i32) -> kvkeep_core::Result<kvkeep_core::MissReason> { kvkeep_client::convert::reason_from_proto(a0) } // kvkeep_client::convert::reason_from_proto
use kvkeep_client::convert::reason_opt_from_proto as _; // kvkeep_client::convert::reason_opt_from_proto
use kvkeep_wire::convert::reason_opt_from_proto as _; // kvkeep_wire::convert::reason_opt_from_proto
fn _918(a0: i32) -> Option<kvkeep_core::MissReason> { kvkeep_client::convert::reason_opt_from_proto(a0) } // kvkeep_client::convert::reason_opt_from_proto
use kvkeep_client::convert::reason_opt_to_proto as _; // kvkeep_client::convert::reason_opt_to_proto
use kvkeep_wire::convert::reason_opt_to_proto as _; // kvkeep_wire::convert::reason_opt_to_proto
fn _921(a0: Option<kvkeep_core::MissReason>) -> i32 { kvkeep_client::convert::reason_opt_to_proto(a0) } // kvkeep_client::convert::reason_opt_to_proto
use kvkeep_client::convert::reason_to_proto as _; // kvkeep_client::convert::reason_to_proto
use kvkeep_wire::convert::reason_to_proto as _; // kvkeep_wire::convert::reason_to_proto
const fn _924(a0: kvkeep_core::MissReason) -> i32 { kvkeep_client::convert::reason_to_proto(a0) } // kvkeep_client::convert::reason_to_proto
use kvkeep_client::convert::retention_from_proto as _; // kvkeep_client::convert::retention_from_proto
use kvkeep_wire::convert::retention_from_proto as _; // kvkeep_wire::convert::retention_from_proto
fn _927(a0: i32) -> kvkeep_core::Result<kvkeep_client::Retention> { kvkeep_client::convert::retention_from_proto(a0) } // kvkeep_client::convert::retention_from_proto
use kvkeep_client::convert::retention_to_proto as _; // kvkeep_client::convert::retention_to_proto
use kvkeep_wire::convert::retention_to_proto as _; // kvkeep_wire::convert::retention_to_proto
const fn _930(a0: kvkeep_client::Retention) -> i32 { kvkeep_client::convert::retention_to_proto(a0) } // kvkeep_client::convert::retention_to_proto
use kvkeep_client::convert::session_hint_to_proto as _; // kvkeep_client::convert::session_hint_to_proto
use kvkeep_wire::convert::session_hint_to_proto as _; // kvkeep_wire::convert::session_hint_to_proto
fn _933(a0: kvkeep_client::SessionHint) -> kvkeep_client::proto::Hint { kvkeep_client::convert::session_hint_to_proto(a0) } // kvkeep_client::convert::session_hint_to_proto
use kvkeep_client::convert::session_number as _; // kvkeep_client::convert::session_number
use kvkeep_wire::convert::session_number as _; // kvkeep_wire::convert::session_number
fn _936(a0: &str) -> u64 { kvkeep_client::convert::session_number(a0) } // kvkeep_client::convert::session_number
use kvkeep_client::convert::session_state_opt_from_proto as _; // kvkeep_client::convert::session_state_opt_from_proto
use kvkeep_wire::convert::session_state_opt_from_proto as _; // kvkeep_wire::convert::session_state_opt_from_proto
fn _939(a0: i32) -> kvkeep_core::Result<Option<kvkeep_client::SessionState>> { kvkeep_client::convert::session_state_opt_from_proto(a0) } // kvkeep_client::convert::session_state_opt_from_proto
use kvkeep_client::convert::session_state_to_proto as _; // kvkeep_client::convert::session_state_to_proto
use kvkeep_wire::convert::session_state_to_proto as _; // kvkeep_wire::convert::session_state_to_proto
const fn _942(a0: kvkeep_client::SessionState) -> i32 { kvkeep_client::convert::session_state_to_proto(a0) } // kvkeep_client::convert::session_state_to_proto
use kvkeep_client::convert::status_from_detail as _; // kvkeep_client::convert::status_from_detail
use kvkeep_wire::convert::status_from_detail as _; // kvkeep_wire::convert::status_from_detail
fn _945(a0: &kvkeep_client::proto::ErrorDetail) -> tonic::Status { kvkeep_client::convert::status_from_detail(a0) } // kvkeep_client::convert::status_from_detail
use kvkeep_client::convert::status_from_error as _; // kvkeep_client::convert::status_from_error
use kvkeep_wire::convert::status_from_error as _; // kvkeep_wire::convert::status_from_error
fn _948(a0: &kvkeep_core::Error) -> tonic::Status { kvkeep_client::convert::status_from_error(a0) } // kvkeep_client::convert::status_from_error
use kvkeep_client::convert::status_from_proto as _; // kvkeep_client::convert::status_from_proto
use kvkeep_wire::convert::status_from_proto as _; // kvkeep_wire::convert::status_from_proto
fn _951(a0: i32) -> kvkeep_core::Result<kvkeep_core::PartStatus> { kvkeep_client::convert::status_from_proto(a0) } // kvkeep_client::convert::status_from_proto
use kvkeep_client::convert::status_to_proto as _; // kvkeep_client::convert::status_to_proto
use kvkeep_wire::convert::status_to_proto as _; // kvkeep_wire::convert::status_to_proto
const fn _954(a0: kvkeep_core::PartStatus) -> i32 { kvkeep_client::convert::status_to_proto(a0) } // kvkeep_client::convert::status_to_proto
use kvkeep_client::convert::statuses_from_proto as _; // kvkeep_client::convert::statuses_from_proto
use kvkeep_wire::convert::statuses_from_proto as _; // kvkeep_wire::convert::statuses_from_proto
fn _957(a0: &[u8]) -> Vec<kvkeep_core::PartStatus> { kvkeep_client::convert::statuses_from_proto(a0) } // kvkeep_client::convert::statuses_from_proto
use kvkeep_client::convert::statuses_to_proto as _; // kvkeep_client::convert::statuses_to_proto
use kvkeep_wire::convert::statuses_to_proto as _; // kvkeep_wire::convert::statuses_to_proto
fn _960(a0: &[kvkeep_core::PartStatus]) -> bytes::Bytes { kvkeep_client::convert::statuses_to_proto(a0) } // kvkeep_client::convert::statuses_to_proto
use kvkeep_client::convert::tier_from_proto as _; // kvkeep_client::convert::tier_from_proto
use kvkeep_wire::convert::tier_from_proto as _; // kvkeep_wire::convert::tier_from_proto
fn _963(a0: i32) -> kvkeep_core::Result<kvkeep_core::Tier> { kvkeep_client::convert::tier_from_proto(a0) } // kvkeep_client::convert::tier_from_proto
use kvkeep_client::convert::tier_opt_from_proto as _; // kvkeep_client::convert::tier_opt_from_proto
use kvkeep_wire::convert::tier_opt_from_proto as _; // kvkeep_wire::convert::tier_opt_from_proto
fn _966(a0: i32) -> Option<kvkeep_core::Tier> { kvkeep_client::convert::tier_opt_from_proto(a0) } // kvkeep_client::convert::tier_opt_from_proto
use kvkeep_client::convert::tier_opt_to_proto as _; // kvkeep_client::convert::tier_opt_to_proto
use kvkeep_wire::convert::tier_opt_to_proto as _; // kvkeep_wire::convert::tier_opt_to_proto
fn _969(a0: Option<kvkeep_core::Tier>) -> i32 { kvkeep_client::convert::tier_opt_to_proto(a0) } // kvkeep_client::convert::tier_opt_to_proto
use kvkeep_client::convert::tier_to_proto as _; // kvkeep_client::convert::tier_to_proto
use kvkeep_wire::convert::tier_to_proto as _; // kvkeep_wire::convert::tier_to_proto
const fn _972(a0: kvkeep_core::Tier) -> i32 { kvkeep_client::convert::tier_to_proto(a0) } // kvkeep_client::convert::tier_to_proto
use kvkeep_client::convert::tiers_from_proto as _; // kvkeep_client::convert::tiers_from_proto
use kvkeep_wire::convert::tiers_from_proto as _; // kvkeep_wire::convert::tiers_from_proto
fn _975(a0: &[u8]) -> Vec<Option<kvkeep_core::Tier>> { kvkeep_client::convert::tiers_from_proto(a0) } // kvkeep_client::convert::tiers_from_proto
use kvkeep_client::convert::version_from_proto as _; // kvkeep_client::convert::version_from_proto
use kvkeep_wire::convert::version_from_proto as _; // kvkeep_wire::convert::version_from_proto
const fn _978(a0: u64) -> Option<kvkeep_core::Version> { kvkeep_client::convert::version_from_proto(a0) } // kvkeep_client::convert::version_from_proto
use kvkeep_client::convert::version_to_proto as _; // kvkeep_client::convert::version_to_proto
use kvkeep_wire::convert::version_to_proto as _; // kvkeep_wire::convert::version_to_proto
fn _981(a0: Option<kvkeep_core::Version>) -> u64 { kvkeep_client::convert::version_to_proto(a0) } // kvkeep_client::convert::version_to_proto
use kvkeep_wire::session_kind::SessionKind as _; // kvkeep_wire::session_kind::SessionKind
fn _983(a0: kvkeep_client::sessions::SessionKind) { use kvkeep_client::sessions::SessionKind as E; match a0 { E::Cached | E::Persistent | E::Durable => (), _ => () } } // kvkeep_client::sessions::SessionKind
const _: &[kvkeep_client::sessions::SessionKind] = <kvkeep_client::sessions::SessionKind>::ALL; // kvkeep_client::sessions::SessionKind::ALL
fn _985(a0: kvkeep_core::Durability, a1: &std::collections::BTreeMap<String, String>) -> kvkeep_client::sessions::SessionKind { <kvkeep_client::sessions::SessionKind>::of(a0, a1) } // kvkeep_client::sessions::SessionKind::of
fn _986(a0: kvkeep_client::sessions::SessionKind, a1: &mut std::collections::BTreeMap<String, String>) -> Option<kvkeep_core::Durability> { <kvkeep_client::sessions::SessionKind>::request(a0, a1) } // kvkeep_client::sessions::SessionKind::request
fn _987(a0: kvkeep_client::sessions::SessionKind) -> &'static str { <kvkeep_client::sessions::SessionKind>::word(a0) } // kvkeep_client::sessions::SessionKind::word
fn _988(a0: kvkeep_client::sessions::SessionKind) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::SessionKind
use kvkeep_wire::sessions::Append as _; // kvkeep_wire::sessions::Append
fn _990(a0: u64, a1: Vec<bytes::Bytes>, a2: u64, a3: Vec<u32>, a4: Vec<kvkeep_client::sessions::ContentPart>) -> kvkeep_client::sessions::Append { kvkeep_client::sessions::Append { from_block: a0, keys: a1, from_token: a2, token_ids: a3, content: a4 } } // kvkeep_client::sessions::Append
fn _991(a0: kvkeep_client::sessions::Append) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Append
use kvkeep_wire::sessions::Appended as _; // kvkeep_wire::sessions::Appended
fn _993(a0: u64, a1: u64, a2: bool, a3: u32, a4: u32) -> kvkeep_client::sessions::Appended { kvkeep_client::sessions::Appended { blocks: a0, tokens: a1, repeated: a2, copies: a3, wanted_copies: a4 } } // kvkeep_client::sessions::Appended
fn _994(a0: kvkeep_client::sessions::Appended) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Appended
use kvkeep_client::sessions::MAX_BRANCHES as _; // kvkeep_client::sessions::MAX_BRANCHES
use kvkeep_wire::sessions::MAX_BRANCHES as _; // kvkeep_wire::sessions::MAX_BRANCHES
const _: &usize = &kvkeep_client::sessions::MAX_BRANCHES; // kvkeep_client::sessions::MAX_BRANCHES
use kvkeep_wire::sessions::ForkOrigin as _; // kvkeep_wire::sessions::ForkOrigin
fn _999(a0: String, a1: u64) -> kvkeep_client::sessions::ForkOrigin { kvkeep_client::sessions::ForkOrigin { id: a0, blocks: a1 } } // kvkeep_client::sessions::ForkOrigin
fn _1000(a0: kvkeep_client::sessions::ForkOrigin) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::ForkOrigin
use kvkeep_wire::sessions::ManifestBlock as _; // kvkeep_wire::sessions::ManifestBlock
fn _1002(a0: kvkeep_core::Digest, a1: Option<bytes::Bytes>, a2: kvkeep_core::PartStatus, a3: Option<kvkeep_core::Tier>, a4: Vec<kvkeep_core::Tier>, a5: Option<kvkeep_core::MissReason>, a6: kvkeep_core::Durability, a7: u64, a8: String) -> kvkeep_client::sessions::ManifestBlock { kvkeep_client::sessions::ManifestBlock { digest: a0, key: a1, status: a2, tier: a3, tiers: a4, reason: a5, durability: a6, bytes: a7, why: a8 } } // kvkeep_client::sessions::ManifestBlock
fn _1003<'s>(a0: &'s kvkeep_client::sessions::ManifestBlock) -> bool { <kvkeep_client::sessions::ManifestBlock>::is_here(a0) } // kvkeep_client::sessions::ManifestBlock::is_here
fn _1004(a0: kvkeep_client::sessions::ManifestBlock) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::ManifestBlock
use kvkeep_client::sessions::SessionInfo as _; // kvkeep_client::sessions::SessionInfo
use kvkeep_wire::sessions::SessionInfo as _; // kvkeep_wire::sessions::SessionInfo
fn _1007(a0: String, a1: kvkeep_core::Handle, a2: kvkeep_client::SessionState, a3: kvkeep_core::Durability, a4: u64, a5: u64, a6: Option<std::time::Duration>, a7: Option<std::time::Duration>, a8: i32, a9: std::collections::BTreeMap<String, String>, a10: Option<kvkeep_client::sessions::ForkOrigin>, a11: Option<kvkeep_core::Tier>, a12: bool, a13: u64, a14: u64, a15: u64, a16: bool, a17: u64, a18: Vec<u64>) -> kvkeep_client::SessionInfo { kvkeep_client::SessionInfo { id: a0, handle: a1, state: a2, durability: a3, blocks: a4, tokens: a5, ttl: a6, expires_in: a7, priority: a8, attributes: a9, parent: a10, pinned: a11, finished: a12, created_unix_ms: a13, changed_unix_ms: a14, appends: a15, weights_current: a16, uid: a17, replicas: a18 } } // kvkeep_client::SessionInfo
fn _1008<'s>(a0: &'s kvkeep_client::SessionInfo) -> kvkeep_client::sessions::SessionKind { <kvkeep_client::SessionInfo>::kind(a0) } // kvkeep_client::SessionInfo::kind
fn _1009<'s>(a0: &'s kvkeep_client::SessionInfo) -> bool { <kvkeep_client::SessionInfo>::is_damaged(a0) } // kvkeep_client::SessionInfo::is_damaged
fn _1010(a0: kvkeep_client::SessionInfo) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::SessionInfo
use kvkeep_wire::sessions::Conversation as _; // kvkeep_wire::sessions::Conversation
fn _1012(a0: kvkeep_client::sessions::Conversation) { let _: &Vec<u32> = &a0.token_ids; let _: &Vec<bytes::Bytes> = &a0.keys; let _: &u32 = &a0.tokens_per_block; } // kvkeep_client::sessions::Conversation
fn _1013(a0: Vec<u32>, a1: Vec<bytes::Bytes>, a2: u32) -> kvkeep_client::sessions::Conversation { <kvkeep_client::sessions::Conversation>::new(a0, a1, a2) } // kvkeep_client::sessions::Conversation::new
fn _1014(a0: kvkeep_client::sessions::Conversation) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Conversation
use kvkeep_wire::sessions::Saved as _; // kvkeep_wire::sessions::Saved
fn _1016(a0: kvkeep_client::sessions::Saved) { let _: &kvkeep_client::SessionInfo = &a0.session; let _: &kvkeep_client::sessions::Appended = &a0.appended; let _: &u64 = &a0.missing_blocks; let _: &Option<String> = &a0.branch; let _: &Vec<kvkeep_client::SessionInfo> = &a0.dropped; } // kvkeep_client::sessions::Saved
fn _1017(a0: kvkeep_client::sessions::Saved) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_client::sessions::Saved
use kvkeep_core::types::Tier as _; // kvkeep_core::types::Tier
fn _1019(a0: kvkeep_core::Tier) { use kvkeep_core::Tier as E; match a0 { E::Gpu | E::Dram | E::Nvme | E::Remote | E::Archive => () } } // kvkeep_core::Tier
const _: &'static [kvkeep_core::Tier] = <kvkeep_core::Tier>::ALL; // kvkeep_core::Tier::ALL
const fn _1021(a0: kvkeep_core::Tier) -> &'static str { <kvkeep_core::Tier>::word(a0) } // kvkeep_core::Tier::word
const fn _1022(a0: kvkeep_core::Tier) -> u8 { <kvkeep_core::Tier>::code(a0) } // kvkeep_core::Tier::code
const fn _1023(a0: u8) -> Option<kvkeep_core::Tier> { <kvkeep_core::Tier>::from_code(a0) } // kvkeep_core::Tier::from_code
fn _1024(a0: kvkeep_core::Tier) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::Tier
fn _1025<'de>(a0: kvkeep_core::Tier) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Tier
use kvkeep_core::ids::RequestId as _; // kvkeep_core::ids::RequestId
fn _1027(a0: &[u8]) -> kvkeep_core::Result<kvkeep_core::RequestId> { <kvkeep_core::RequestId>::new(a0) } // kvkeep_core::RequestId::new
fn _1028<'s>(a0: &'s kvkeep_core::RequestId) -> &'s [u8] { <kvkeep_core::RequestId>::as_bytes(a0) } // kvkeep_core::RequestId::as_bytes
fn _1029(a0: kvkeep_core::RequestId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + Default + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord { a0 } // traits of kvkeep_core::RequestId
use kvkeep_core::types::RequestInfo as _; // kvkeep_core::types::RequestInfo
fn _1031(a0: kvkeep_core::RequestKind, a1: u32, a2: u32, a3: u64, a4: u64, a5: Option<kvkeep_core::Hint>, a6: Option<kvkeep_core::Priority>) -> kvkeep_core::RequestInfo { kvkeep_core::RequestInfo { kind: a0, input_tokens: a1, output_tokens: a2, session: a3, client: a4, hint: a5, priority: a6 } } // kvkeep_core::RequestInfo
const _: kvkeep_core::RequestInfo = <kvkeep_core::RequestInfo>::NONE; // kvkeep_core::RequestInfo::NONE
fn _1033(a0: kvkeep_core::RequestInfo) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + Default { a0 } // traits of kvkeep_core::RequestInfo
use kvkeep_core::ids::Instant as _; // kvkeep_core::ids::Instant
fn _1035(a0: u64) -> kvkeep_core::Instant { kvkeep_core::Instant { 0: a0 } } // kvkeep_core::Instant
fn _1036(a0: kvkeep_core::Instant, a1: kvkeep_core::Instant) -> std::time::Duration { <kvkeep_core::Instant>::since(a0, a1) } // kvkeep_core::Instant::since
fn _1037(a0: kvkeep_core::Instant, a1: std::time::Duration) -> kvkeep_core::Instant { <kvkeep_core::Instant>::before(a0, a1) } // kvkeep_core::Instant::before
fn _1038(a0: kvkeep_core::Instant, a1: std::time::Duration) -> kvkeep_core::Instant { <kvkeep_core::Instant>::after(a0, a1) } // kvkeep_core::Instant::after
fn _1039(a0: kvkeep_core::Instant) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + Default + PartialEq + Eq + PartialOrd + Ord + std::hash::Hash { a0 } // traits of kvkeep_core::Instant
use kvkeep_core::ids::LeaseId as _; // kvkeep_core::ids::LeaseId
fn _1041(a0: u64) -> kvkeep_core::LeaseId { kvkeep_core::LeaseId { 0: a0 } } // kvkeep_core::LeaseId
fn _1042(a0: kvkeep_core::LeaseId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::LeaseId
fn _1043<'de>(a0: kvkeep_core::LeaseId) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::LeaseId
use kvkeep_core::layout::KvLayout as _; // kvkeep_core::layout::KvLayout
fn _1045(a0: String, a1: String, a2: String, a3: String, a4: String, a5: u32, a6: kvkeep_core::Topology, a7: Vec<kvkeep_core::Group>, a8: u32, a9: u32, a10: u16) -> kvkeep_core::KvLayout { kvkeep_core::KvLayout { model: a0, dtype: a1, memory_layout: a2, hash_algorithm: a3, hash_seed: a4, tokens_per_block: a5, topology: a6, groups: a7, prefill_us_per_token: a8, prefill_doubles_at_tokens: a9, near_row_values: a10 } } // kvkeep_core::KvLayout
fn _1046(a0: u32, a1: kvkeep_core::SizeRule) -> kvkeep_core::KvLayout { <kvkeep_core::KvLayout>::of_single_parts(a0, a1) } // kvkeep_core::KvLayout::of_single_parts
fn _1047<'s>(a0: &'s kvkeep_core::KvLayout, a1: u64) -> u64 { <kvkeep_core::KvLayout>::prefill_us(a0, a1) } // kvkeep_core::KvLayout::prefill_us
fn _1048<'s>(a0: &'s kvkeep_core::KvLayout) -> f64 { <kvkeep_core::KvLayout>::bytes_per_token(a0) } // kvkeep_core::KvLayout::bytes_per_token
fn _1049<'s>(a0: &'s kvkeep_core::KvLayout) -> kvkeep_core::Result<()> { <kvkeep_core::KvLayout>::validate(a0) } // kvkeep_core::KvLayout::validate
fn _1050<'s>(a0: &'s kvkeep_core::KvLayout) -> kvkeep_core::layout::Fingerprint { <kvkeep_core::KvLayout>::fingerprint(a0) } // kvkeep_core::KvLayout::fingerprint
fn _1051<'s>(a0: &'s kvkeep_core::KvLayout, a1: &kvkeep_core::KvLayout) -> Vec<String> { <kvkeep_core::KvLayout>::differences(a0, a1) } // kvkeep_core::KvLayout::differences
fn _1052<'s>(a0: &'s kvkeep_core::KvLayout, a1: &kvkeep_core::Group) -> u32 { <kvkeep_core::KvLayout>::blocks_per_block(a0, a1) } // kvkeep_core::KvLayout::blocks_per_block
fn _1053<'s>(a0: &'s kvkeep_core::KvLayout) -> u64 { <kvkeep_core::KvLayout>::boundary_blocks(a0) } // kvkeep_core::KvLayout::boundary_blocks
fn _1054<'s>(a0: &'s kvkeep_core::KvLayout, a1: u32) -> impl Iterator<Item = (kvkeep_core::GroupId, kvkeep_core::RankId)> + 's { <kvkeep_core::KvLayout>::parts_at(a0, a1) } // kvkeep_core::KvLayout::parts_at
fn _1055<'s>(a0: &'s kvkeep_core::KvLayout, a1: u64) -> impl Iterator<Item = (u64, kvkeep_core::GroupId, kvkeep_core::RankId)> + 's { <kvkeep_core::KvLayout>::parts_at_end(a0, a1) } // kvkeep_core::KvLayout::parts_at_end
fn _1056<'s>(a0: &'s kvkeep_core::KvLayout, a1: kvkeep_core::GroupId) -> kvkeep_core::Result<&'s kvkeep_core::Group> { <kvkeep_core::KvLayout>::group(a0, a1) } // kvkeep_core::KvLayout::group
fn _1057<'s>(a0: &'s kvkeep_core::KvLayout, a1: u32, a2: kvkeep_core::GroupId, a3: kvkeep_core::RankId, a4: u64) -> kvkeep_core::Result<()> { <kvkeep_core::KvLayout>::check_part(a0, a1, a2, a3, a4) } // kvkeep_core::KvLayout::check_part
fn _1058(a0: kvkeep_core::KvLayout) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize + From<kvkeep_core::release_0_1::OldLayout> { a0 } // traits of kvkeep_core::KvLayout
fn _1059<'de>(a0: kvkeep_core::KvLayout) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::KvLayout
use kvkeep_core::ids::NamespaceId as _; // kvkeep_core::ids::NamespaceId
fn _1061(a0: u32) -> kvkeep_core::NamespaceId { kvkeep_core::NamespaceId { 0: a0 } } // kvkeep_core::NamespaceId
fn _1062(a0: kvkeep_core::NamespaceId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::NamespaceId
fn _1063<'de>(a0: kvkeep_core::NamespaceId) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::NamespaceId
use kvkeep_core::ids::Handle as _; // kvkeep_core::ids::Handle
fn _1065(a0: kvkeep_core::NamespaceId, a1: kvkeep_core::WeightsVersion) -> kvkeep_core::Handle { kvkeep_core::Handle { namespace: a0, weights_version: a1 } } // kvkeep_core::Handle
fn _1066(a0: kvkeep_core::Handle) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize { a0 } // traits of kvkeep_core::Handle
fn _1067<'de>(a0: kvkeep_core::Handle) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Handle
use kvkeep_core::ids::InstanceId as _; // kvkeep_core::ids::InstanceId
fn _1069(a0: [u8; 16]) -> kvkeep_core::InstanceId { kvkeep_core::InstanceId { 0: a0 } } // kvkeep_core::InstanceId
fn _1070(a0: kvkeep_core::InstanceId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + std::fmt::Display + std::fmt::Debug { a0 } // traits of kvkeep_core::InstanceId
use kvkeep_core::types::PartStatus as _; // kvkeep_core::types::PartStatus
fn _1072(a0: kvkeep_core::PartStatus) { use kvkeep_core::PartStatus as E; match a0 { E::Hit | E::Pending | E::Loading | E::Miss | E::Throttled => () } } // kvkeep_core::PartStatus
const _: &'static [kvkeep_core::PartStatus] = <kvkeep_core::PartStatus>::ALL; // kvkeep_core::PartStatus::ALL
const fn _1074(a0: kvkeep_core::PartStatus) -> &'static str { <kvkeep_core::PartStatus>::word(a0) } // kvkeep_core::PartStatus::word
const fn _1075(a0: kvkeep_core::PartStatus) -> u8 { <kvkeep_core::PartStatus>::code(a0) } // kvkeep_core::PartStatus::code
const fn _1076(a0: u8) -> Option<kvkeep_core::PartStatus> { <kvkeep_core::PartStatus>::from_code(a0) } // kvkeep_core::PartStatus::from_code
fn _1077(a0: kvkeep_core::PartStatus) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::PartStatus
fn _1078<'de>(a0: kvkeep_core::PartStatus) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::PartStatus
use kvkeep_core::error::Error as _; // kvkeep_core::error::Error
fn _1080(a0: kvkeep_core::ErrorKind, a1: &'static str) -> kvkeep_core::Error { <kvkeep_core::Error>::new(a0, a1) } // kvkeep_core::Error::new
fn _1081(a0: kvkeep_core::Error, a1: &'static str, a2: impl std::fmt::Display) -> kvkeep_core::Error { <kvkeep_core::Error>::with(a0, a1, a2) } // kvkeep_core::Error::with
fn _1082(a0: kvkeep_core::Error, a1: std::time::Duration) -> kvkeep_core::Error { <kvkeep_core::Error>::retry_after(a0, a1) } // kvkeep_core::Error::retry_after
fn _1083<'s>(a0: &'s kvkeep_core::Error) -> kvkeep_core::ErrorKind { <kvkeep_core::Error>::kind(a0) } // kvkeep_core::Error::kind
fn _1084<'s>(a0: &'s kvkeep_core::Error) -> &'static str { <kvkeep_core::Error>::message(a0) } // kvkeep_core::Error::message
fn _1085<'s>(a0: &'s kvkeep_core::Error) -> &'s [(&'static str, String)] { <kvkeep_core::Error>::context(a0) } // kvkeep_core::Error::context
fn _1086<'s>(a0: &'s kvkeep_core::Error) -> Option<std::time::Duration> { <kvkeep_core::Error>::retry_hint(a0) } // kvkeep_core::Error::retry_hint
fn _1087<'s>(a0: &'s kvkeep_core::Error) -> bool { <kvkeep_core::Error>::is_retryable(a0) } // kvkeep_core::Error::is_retryable
fn _1088(a0: kvkeep_core::Error) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq + std::fmt::Display + std::error::Error { a0 } // traits of kvkeep_core::Error
use kvkeep_core::error::ErrorKind as _; // kvkeep_core::error::ErrorKind
fn _1090(a0: kvkeep_core::ErrorKind) { use kvkeep_core::ErrorKind as E; match a0 { E::InvalidArgument | E::UnknownNamespace | E::UnknownSession | E::LayoutMismatch | E::StaleWeights | E::WrongSize | E::Checksum | E::TooLarge | E::Throttled | E::Expired | E::Conflict | E::Io | E::Corrupt | E::Full | E::Config | E::Unavailable | E::Denied | E::Late => () } } // kvkeep_core::ErrorKind
const _: &'static [kvkeep_core::ErrorKind] = <kvkeep_core::ErrorKind>::ALL; // kvkeep_core::ErrorKind::ALL
const fn _1092(a0: kvkeep_core::ErrorKind) -> &'static str { <kvkeep_core::ErrorKind>::word(a0) } // kvkeep_core::ErrorKind::word
const fn _1093(a0: kvkeep_core::ErrorKind) -> u8 { <kvkeep_core::ErrorKind>::code(a0) } // kvkeep_core::ErrorKind::code
const fn _1094(a0: u8) -> Option<kvkeep_core::ErrorKind> { <kvkeep_core::ErrorKind>::from_code(a0) } // kvkeep_core::ErrorKind::from_code
fn _1095(a0: kvkeep_core::ErrorKind) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::ErrorKind
fn _1096<'de>(a0: kvkeep_core::ErrorKind) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::ErrorKind
use kvkeep_core::ids::GroupId as _; // kvkeep_core::ids::GroupId
fn _1098(a0: u16) -> kvkeep_core::GroupId { kvkeep_core::GroupId { 0: a0 } } // kvkeep_core::GroupId
fn _1099(a0: kvkeep_core::GroupId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::GroupId
fn _1100<'de>(a0: kvkeep_core::GroupId) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::GroupId
use kvkeep_core::ids::RankId as _; // kvkeep_core::ids::RankId
fn _1102(a0: u16) -> kvkeep_core::RankId { kvkeep_core::RankId { 0: a0 } } // kvkeep_core::RankId
fn _1103(a0: kvkeep_core::RankId) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::RankId
fn _1104<'de>(a0: kvkeep_core::RankId) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::RankId
use kvkeep_core::ids::Version as _; // kvkeep_core::ids::Version
fn _1106(a0: u64) -> kvkeep_core::Version { kvkeep_core::Version { 0: a0 } } // kvkeep_core::Version
fn _1107(a0: kvkeep_core::Version) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::Version
fn _1108<'de>(a0: kvkeep_core::Version) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Version
use kvkeep_core::types::MissReason as _; // kvkeep_core::types::MissReason
fn _1110(a0: kvkeep_core::MissReason) { use kvkeep_core::MissReason as E; match a0 { E::NeverStored | E::Evicted | E::Expired | E::Refused | E::Quarantined | E::Weights | E::Layout | E::Late | E::Removed | E::Incomplete | E::Pending | E::Io | E::Restart | E::Unreachable | E::Cancelled | E::Throttled => () } } // kvkeep_core::MissReason
const _: &'static [kvkeep_core::MissReason] = <kvkeep_core::MissReason>::ALL; // kvkeep_core::MissReason::ALL
const fn _1112(a0: kvkeep_core::MissReason) -> &'static str { <kvkeep_core::MissReason>::word(a0) } // kvkeep_core::MissReason::word
const fn _1113(a0: kvkeep_core::MissReason) -> u8 { <kvkeep_core::MissReason>::code(a0) } // kvkeep_core::MissReason::code
const fn _1114(a0: u8) -> Option<kvkeep_core::MissReason> { <kvkeep_core::MissReason>::from_code(a0) } // kvkeep_core::MissReason::from_code
fn _1115(a0: kvkeep_core::MissReason) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::MissReason
fn _1116<'de>(a0: kvkeep_core::MissReason) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::MissReason
use kvkeep_core::types::Durability as _; // kvkeep_core::types::Durability
fn _1118(a0: kvkeep_core::Durability) { use kvkeep_core::Durability as E; match a0 { E::Cached | E::Durable => () } } // kvkeep_core::Durability
const _: &'static [kvkeep_core::Durability] = <kvkeep_core::Durability>::ALL; // kvkeep_core::Durability::ALL
const fn _1120(a0: kvkeep_core::Durability) -> &'static str { <kvkeep_core::Durability>::word(a0) } // kvkeep_core::Durability::word
const fn _1121(a0: kvkeep_core::Durability) -> u8 { <kvkeep_core::Durability>::code(a0) } // kvkeep_core::Durability::code
const fn _1122(a0: u8) -> Option<kvkeep_core::Durability> { <kvkeep_core::Durability>::from_code(a0) } // kvkeep_core::Durability::from_code
fn _1123(a0: kvkeep_core::Durability) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + From<kvkeep_core::release_0_1::OldDurability> + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::Durability
fn _1124<'de>(a0: kvkeep_core::Durability) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Durability
use kvkeep_core::error::Result as _; // kvkeep_core::error::Result
use kvkeep_core::Result as _; // kvkeep_core::Result
fn _1127<T, E>(a0: kvkeep_core::Result<T, E>) -> std::result::Result<T, E> { a0 } // kvkeep_core::Result
use kvkeep_core::slot_seqlock::EntryReader as _; // kvkeep_core::slot_seqlock::EntryReader
const _: () = { #[derive(Clone, Debug)] struct Own; impl kvkeep_core::slot_seqlock::EntryReader for Own { fn load_first(self: &Self, _: usize) -> u32 { loop {} } } }; // kvkeep_core::slot_seqlock::EntryReader
fn _1130<'s, Own: kvkeep_core::slot_seqlock::EntryReader>(a0: &'s Own, a1: usize) -> u32 { <Own as kvkeep_core::slot_seqlock::EntryReader>::load_first(a0, a1) } // kvkeep_core::slot_seqlock::EntryReader::load_first
use kvkeep_core::types::Hint as _; // kvkeep_core::types::Hint
fn _1132(a0: u32) -> kvkeep_core::Hint { kvkeep_core::Hint::DueIn { 0: a0 } } // kvkeep_core::Hint::DueIn
fn _1133(a0: kvkeep_core::Hint) { use kvkeep_core::Hint as E; match a0 { E::Ends | E::DueIn { .. } => () } } // kvkeep_core::Hint
const _: kvkeep_core::Hint = <kvkeep_core::Hint>::PAUSED; // kvkeep_core::Hint::PAUSED
fn _1135(a0: kvkeep_core::Hint) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq { a0 } // traits of kvkeep_core::Hint
use kvkeep_core::types::RequestKind as _; // kvkeep_core::types::RequestKind
fn _1137(a0: kvkeep_core::RequestKind) { use kvkeep_core::RequestKind as E; match a0 { E::Unspecified | E::Chat | E::User | E::Tool | E::Subagent | E::Batch => () } } // kvkeep_core::RequestKind
const _: &'static [kvkeep_core::RequestKind] = <kvkeep_core::RequestKind>::ALL; // kvkeep_core::RequestKind::ALL
const fn _1139(a0: kvkeep_core::RequestKind) -> &'static str { <kvkeep_core::RequestKind>::word(a0) } // kvkeep_core::RequestKind::word
const fn _1140(a0: kvkeep_core::RequestKind) -> u8 { <kvkeep_core::RequestKind>::code(a0) } // kvkeep_core::RequestKind::code
const fn _1141(a0: u8) -> Option<kvkeep_core::RequestKind> { <kvkeep_core::RequestKind>::from_code(a0) } // kvkeep_core::RequestKind::from_code
fn _1142(a0: kvkeep_core::RequestKind) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::RequestKind
fn _1143<'de>(a0: kvkeep_core::RequestKind) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::RequestKind
use kvkeep_core::ids::Digest as _; // kvkeep_core::ids::Digest
const _: usize = <kvkeep_core::Digest>::SHORT_BYTES; // kvkeep_core::Digest::SHORT_BYTES
const fn _1146(a0: [u8; 16]) -> kvkeep_core::Digest { <kvkeep_core::Digest>::from_bytes(a0) } // kvkeep_core::Digest::from_bytes
fn _1147(a0: kvkeep_core::Digest) -> kvkeep_core::Digest { <kvkeep_core::Digest>::shortened(a0) } // kvkeep_core::Digest::shortened
fn _1148<'s>(a0: &'s kvkeep_core::Digest) -> &'s [u8; 16] { <kvkeep_core::Digest>::as_bytes(a0) } // kvkeep_core::Digest::as_bytes
fn _1149(a0: &[u8]) -> kvkeep_core::Result<kvkeep_core::Digest> { <kvkeep_core::Digest>::from_slice(a0) } // kvkeep_core::Digest::from_slice
fn _1150<'s>(a0: &'s kvkeep_core::Digest) -> u64 { <kvkeep_core::Digest>::as_table_hash(a0) } // kvkeep_core::Digest::as_table_hash
fn _1151(a0: kvkeep_core::Digest) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display + std::fmt::Debug { a0 } // traits of kvkeep_core::Digest
fn _1152<'de>(a0: kvkeep_core::Digest) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Digest
use kvkeep_core::types::Priority as _; // kvkeep_core::types::Priority
fn _1154(a0: kvkeep_core::Priority) { use kvkeep_core::Priority as E; match a0 { E::Low | E::Normal | E::High => () } } // kvkeep_core::Priority
const _: &'static [kvkeep_core::Priority] = <kvkeep_core::Priority>::ALL; // kvkeep_core::Priority::ALL
const fn _1156(a0: kvkeep_core::Priority) -> &'static str { <kvkeep_core::Priority>::word(a0) } // kvkeep_core::Priority::word
const fn _1157(a0: kvkeep_core::Priority) -> u8 { <kvkeep_core::Priority>::code(a0) } // kvkeep_core::Priority::code
const fn _1158(a0: u8) -> Option<kvkeep_core::Priority> { <kvkeep_core::Priority>::from_code(a0) } // kvkeep_core::Priority::from_code
const fn _1159(a0: i32) -> kvkeep_core::Priority { <kvkeep_core::Priority>::of_number(a0) } // kvkeep_core::Priority::of_number
fn _1160(a0: kvkeep_core::Priority) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::Priority
fn _1161<'de>(a0: kvkeep_core::Priority) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Priority
use kvkeep_core::layout::Topology as _; // kvkeep_core::layout::Topology
fn _1163(a0: bool, a1: u16, a2: u16, a3: u16) -> kvkeep_core::Topology { kvkeep_core::Topology { canonical: a0, tp: a1, pp: a2, cp: a3 } } // kvkeep_core::Topology
fn _1164(a0: kvkeep_core::Topology) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize { a0 } // traits of kvkeep_core::Topology
fn _1165<'de>(a0: kvkeep_core::Topology) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Topology
use kvkeep_core::layout::Group as _; // kvkeep_core::layout::Group
fn _1167(a0: kvkeep_core::Rule, a1: u32, a2: u16, a3: bool, a4: kvkeep_core::SizeRule) -> kvkeep_core::Group { kvkeep_core::Group { rule: a0, tokens_per_part: a1, ranks: a2, replicated: a3, size: a4 } } // kvkeep_core::Group
fn _1168(a0: kvkeep_core::Group) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize { a0 } // traits of kvkeep_core::Group
fn _1169<'de>(a0: kvkeep_core::Group) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Group
use kvkeep_core::layout::SizeRule as _; // kvkeep_core::layout::SizeRule
fn _1171(a0: u64) -> kvkeep_core::SizeRule { kvkeep_core::SizeRule::Exact { 0: a0 } } // kvkeep_core::SizeRule::Exact
fn _1172(a0: u64, a1: u64) -> kvkeep_core::SizeRule { kvkeep_core::SizeRule::MultipleOf { step: a0, max: a1 } } // kvkeep_core::SizeRule::MultipleOf
fn _1173(a0: u64) -> kvkeep_core::SizeRule { kvkeep_core::SizeRule::UpTo { 0: a0 } } // kvkeep_core::SizeRule::UpTo
fn _1174(a0: kvkeep_core::SizeRule) { use kvkeep_core::SizeRule as E; match a0 { E::Exact { .. } | E::MultipleOf { .. } | E::UpTo { .. } => () } } // kvkeep_core::SizeRule
fn _1175(a0: kvkeep_core::SizeRule) -> u64 { <kvkeep_core::SizeRule>::max(a0) } // kvkeep_core::SizeRule::max
fn _1176(a0: kvkeep_core::SizeRule, a1: u64) -> bool { <kvkeep_core::SizeRule>::allows(a0, a1) } // kvkeep_core::SizeRule::allows
fn _1177(a0: kvkeep_core::SizeRule) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::SizeRule
fn _1178<'de>(a0: kvkeep_core::SizeRule) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::SizeRule
fn _1179(a0: [u8; 16]) -> kvkeep_core::layout::Fingerprint { kvkeep_core::layout::Fingerprint { 0: a0 } } // kvkeep_core::layout::Fingerprint
fn _1180(a0: kvkeep_core::layout::Fingerprint) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize + std::fmt::Display + std::fmt::Debug { a0 } // traits of kvkeep_core::layout::Fingerprint
fn _1181<'de>(a0: kvkeep_core::layout::Fingerprint) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::layout::Fingerprint
fn _1182(a0: kvkeep_core::release_0_1::OldLayout) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + std::fmt::Debug { a0 } // traits of kvkeep_core::release_0_1::OldLayout
fn _1183<'de>(a0: kvkeep_core::release_0_1::OldLayout) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::release_0_1::OldLayout
fn _1184(a0: kvkeep_core::KvLayout) -> impl From<kvkeep_core::release_0_1::OldLayout> { a0 } // traits of kvkeep_core::release_0_1::OldLayout
use kvkeep_core::ids::WeightsVersion as _; // kvkeep_core::ids::WeightsVersion
fn _1186(a0: u32) -> kvkeep_core::WeightsVersion { kvkeep_core::WeightsVersion { 0: a0 } } // kvkeep_core::WeightsVersion
fn _1187(a0: kvkeep_core::WeightsVersion) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + PartialOrd + Ord + serde::ser::Serialize + std::fmt::Display { a0 } // traits of kvkeep_core::WeightsVersion
fn _1188<'de>(a0: kvkeep_core::WeightsVersion) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::WeightsVersion
fn _1189(a0: kvkeep_core::release_0_1::OldDurability) { use kvkeep_core::release_0_1::OldDurability as E; match a0 { E::Cache | E::Replicated | E::Durable => () } } // kvkeep_core::release_0_1::OldDurability
fn _1190(a0: kvkeep_core::release_0_1::OldDurability) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug { a0 } // traits of kvkeep_core::release_0_1::OldDurability
fn _1191<'de>(a0: kvkeep_core::release_0_1::OldDurability) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::release_0_1::OldDurability
fn _1192(a0: kvkeep_core::Durability) -> impl From<kvkeep_core::release_0_1::OldDurability> { a0 } // traits of kvkeep_core::release_0_1::OldDurability
use kvkeep_core::layout::Rule as _; // kvkeep_core::layout::Rule
fn _1194(a0: u32) -> kvkeep_core::Rule { kvkeep_core::Rule::Window { tokens: a0 } } // kvkeep_core::Rule::Window
fn _1195(a0: kvkeep_core::Rule) { use kvkeep_core::Rule as E; match a0 { E::All | E::Window { .. } | E::State => () } } // kvkeep_core::Rule
fn _1196(a0: kvkeep_core::Rule) -> impl Send + Sync + Unpin + std::panic::UnwindSafe + std::panic::RefUnwindSafe + Clone + Copy + std::fmt::Debug + PartialEq + Eq + std::hash::Hash + serde::ser::Serialize { a0 } // traits of kvkeep_core::Rule
fn _1197<'de>(a0: kvkeep_core::Rule) -> impl serde::de::Deserialize<'de> { a0 } // traits of kvkeep_core::Rule
