//! The sections `[log]`, `[traces]`, `[record]` and `[plan]` of the configuration.

use std::path::PathBuf;

use kvkeep_core::size::ByteSize;
use kvkeep_core::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use tonic::transport::Endpoint;

/// Smallest `record.max_bytes`.
pub(crate) const MIN_BYTES: ByteSize = ByteSize::mib(16);

/// The log of the server. The environment variable `KVKEEP_LOG` sets its level.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSection {
    /// Log calls that take at least this time, in milliseconds. The line says where the time went. 0: log none.
    pub slow_call_ms: u32,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { slow_call_ms: 1000 }
    }
}

/// Traces for an OpenTelemetry collector. See docs/operation/monitoring.md.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TracesSection {
    /// URL of a collector that receives OTLP over gRPC, such as `http://127.0.0.1:4317`. The server sends it a span for each
    /// call that belongs to a sampled trace. Not set: no traces.
    pub otlp_endpoint: Option<String>,
    /// File with the certificate authorities (PEM) that the server trusts if the URL begins with `https://`.
    pub ca_file: Option<PathBuf>,
}

impl TracesSection {
    /// Checks the URL of the collector.
    pub(crate) fn check(&self) -> Result<()> {
        let Some(url) = &self.otlp_endpoint else { return Ok(()) };
        let is_secure = url.starts_with("https://");
        // The URL can contain a password, so the errors do not quote it.
        let bad = |message| Err(Error::new(ErrorKind::Config, message));
        if !(is_secure || url.starts_with("http://")) || Endpoint::from_shared(url.clone()).is_err() {
            return bad("traces.otlp_endpoint (--otlp-endpoint) must be a URL such as http://127.0.0.1:4317");
        }
        if is_secure != self.ca_file.is_some() {
            return bad("a collector with https:// needs traces.ca_file, and one with http:// must not have it");
        }
        Ok(())
    }
}

/// A trace of this node's prompts, for capacity planning. See docs/getting-started/planning.md.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RecordSection {
    /// Folder for the trace. It has times, lengths and keyed hashes of prompts, and no text. Each node needs its own folder. Not
    /// set: nothing is recorded.
    pub dir: Option<PathBuf>,
    /// Maximum size of all files of the trace, at least 16MiB. The oldest files are deleted.
    pub max_bytes: ByteSize,
}

impl Default for RecordSection {
    fn default() -> Self {
        Self { dir: None, max_bytes: ByteSize::gib(1) }
    }
}

impl RecordSection {
    /// Checks the size.
    pub(crate) fn check(&self) -> Result<()> {
        if self.max_bytes < MIN_BYTES {
            let error = Error::new(ErrorKind::Config, "record.max_bytes must be at least 16MiB");
            return Err(error.with("record.max_bytes", self.max_bytes));
        }
        Ok(())
    }
}

/// The capacity plan that this node compares with its traffic. See docs/getting-started/planning.md.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PlanSection {
    /// File that `kvkeep plan --json` has written. `kvkeep status` shows its numbers beside the measured ones, and warns
    /// if they differ. Not set: no comparison.
    pub file: Option<PathBuf>,
}
