//! Blocks bypass TLS only if both ends of a connection ask for it, and nothing fails if just one does. `status` and `doctor`
//! therefore say whether blocks are encrypted, and which side lacks the option.

use kvkeep_client::{Transport, proto};
use serde_json::{Value, json};

use crate::checks::{Check, Severity};
use crate::output::cell;
use crate::server::Server;

const SENT_BYTES: &str = "kvkeep_plain_sent_bytes_total";

/// The server's side of the option.
pub struct BlockEncryption {
    has_tcp: bool,
    has_tls: bool,
    plain_blocks: bool,
    plain_sent_bytes: u64,
    /// The nodes that answer and lack the option, if this one has it.
    nodes_without: Vec<String>,
}

impl BlockEncryption {
    /// Returns `None` if the server's release does not report it.
    pub async fn of(server: &Server, status: &proto::StatusReply) -> Option<Self> {
        let has_tls = status.has_tls?;
        let mut nodes = Vec::new();
        if has_tls && status.plain_blocks && status.transports.is_some() {
            nodes = server.client.admin().nodes_with_usage(&server.call).await.unwrap_or_default();
        }
        nodes.retain(|node| node.usage.as_ref().is_some_and(|usage| !usage.plain_blocks));
        let sent = status.stats.as_ref().and_then(|stats| stats.counters.get(SENT_BYTES));
        Some(Self {
            has_tcp: !status.no_tcp,
            has_tls,
            plain_blocks: status.plain_blocks,
            plain_sent_bytes: sent.copied().unwrap_or_default(),
            nodes_without: nodes.iter().map(|node| format!("node {} ({})", node.node, node.name)).collect(),
        })
    }

    fn summary(&self) -> String {
        match (self.has_tls, self.plain_blocks) {
            _ if !self.has_tcp => "only through the Unix socket, because the server has no TCP port".to_owned(),
            (false, _) => "unencrypted, because the server has no TLS".to_owned(),
            (true, false) => "encrypted with TLS".to_owned(),
            (true, true) => {
                let sent = cell("bytes", &json!(self.plain_sent_bytes));
                format!("unencrypted for clients and nodes that also ask for plain blocks ({sent} sent that way)")
            }
        }
    }

    /// Returns why the option has no effect, and the next step.
    fn problem(&self) -> Option<(String, &'static str)> {
        if self.has_tcp && self.plain_blocks && !self.has_tls {
            let found = "listen.plain_blocks has no effect without TLS, so tokens and secrets are unencrypted too";
            return Some((found.to_owned(), "set listen.tls_cert and listen.tls_key, or remove the option"));
        }
        if self.nodes_without.is_empty() {
            return None;
        }
        let found = format!("blocks to and from {} stay encrypted", self.nodes_without.join(", "));
        Some((found, "set listen.plain_blocks (--plain-blocks) there too"))
    }

    /// Adds the field `blocks_over_tcp` and any warning to the result of `status`.
    pub fn add_to(&self, status: &mut Value) {
        status["blocks_over_tcp"] = json!({
            "has_tls": self.has_tls,
            "plain_blocks": self.plain_blocks,
            "plain_sent_bytes": self.plain_sent_bytes,
            "summary": self.summary(),
        });
        if let Some((found, next_step)) = self.problem()
            && let Some(warnings) = status["warnings"].as_array_mut()
        {
            warnings.push(format!("plain blocks: {found}; {next_step}").into());
        }
    }

    /// Returns the lines of `doctor`.
    pub fn checks(&self) -> Vec<Check> {
        let mut checks = vec![Check::new("blocks over TCP", Severity::Ok, self.summary(), "")];
        checks.extend(self.problem().map(|(found, advice)| Check::new("plain blocks", Severity::Warn, found, advice)));
        checks
    }
}

/// Checks the side of an engine that has this environment and this transport. It needs no admin token.
pub fn check_client(server: &Server, transport: Transport) -> Option<Check> {
    if transport != Transport::Port {
        return None;
    }
    let variable = std::env::var("KVKEEP_PLAIN_BLOCKS").unwrap_or_default().trim().to_lowercase();
    let is_requested = ["true", "yes", "on", "1"].contains(&variable.as_str());
    let (level, found, advice) = match (is_requested, server.has("plain_blocks")) {
        (false, false) => return None,
        (true, true) => (Severity::Ok, "on at both ends: this client's blocks travel unencrypted", ""),
        (true, false) => (
            Severity::Warn,
            "KVKEEP_PLAIN_BLOCKS has no effect, because the server does not offer plain blocks",
            "start the server with TLS and --plain-blocks, or remove the variable",
        ),
        (false, true) => (
            Severity::Warn,
            "on only at the server: this client's blocks stay encrypted",
            "if its network is trusted, set KVKEEP_PLAIN_BLOCKS=true for the engine",
        ),
    };
    Some(Check::new("plain blocks", level, found, advice))
}
