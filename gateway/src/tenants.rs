//! Maps a client's token to its tenant and to that tenant's connection to KVKeep.
//!
//! The gateway checks tokens itself, so that stateless requests need no server. A connection to the server keeps the identity of its first
//! hello, so each token has a client of its own.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use anyhow::ensure;
use axum::http::StatusCode;
use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::{Client, ClientConfig, Namespace};
use kvkeep_core::access::TokenHash;
use kvkeep_core::catalogue::DEFAULT_TENANT;
use kvkeep_core::{ErrorKind, KvLayout, Role};
use kvkeep_input::secrets;
use kvkeep_input::tokens::parse_tokens;
use parking_lot::RwLock;

use crate::args::Args;
use crate::error::{ApiError, Result};
use crate::memory::Budget;

/// Time between two readings of the tokens file.
const RELOAD_EVERY: Duration = Duration::from_secs(2);

/// A client of the gateway.
pub struct Tenant {
    /// `None`: the gateway has no tokens, and all clients use its own credentials.
    pub name: Option<String>,
    pub client: Client,
    pub memory: Arc<Budget>,
}

impl Tenant {
    /// Returns the identity that the environment gives this process.
    pub fn own(endpoint: &str, memory_bytes: u64) -> anyhow::Result<Self> {
        let name = concat!("kvkeep-gateway/", env!("CARGO_PKG_VERSION")).to_owned();
        ensure!(
            !endpoint.starts_with(['/', '.', '~']),
            "--endpoint is a path: write local:DIR for a data folder, or unix:PATH for a socket"
        );
        let client = Client::lazy(ClientConfig { endpoint: endpoint.to_owned(), name, ..ClientConfig::from_env() })?;
        Ok(Self { name: None, client, memory: Budget::new(memory_bytes) })
    }

    /// The server accepts this from an administrator, and from that tenant.
    pub fn acting_for(&self, name: &str) -> kvkeep_client::Result<Self> {
        let name = Some(name.to_owned());
        let instance = ClientConfig::default().instance;
        let client = Client::lazy(ClientConfig { tenant: name.clone(), instance, ..self.client.config().clone() })?;
        Ok(Self { name, client, memory: Arc::clone(&self.memory) })
    }

    /// Returns its name in the database.
    pub fn stored_name(&self) -> &str {
        self.name.as_deref().unwrap_or(DEFAULT_TENANT)
    }

    /// Registers a namespace. Fails if the server takes the token for another tenant's, as one without tokens does with all of them.
    pub async fn register(&self, name: &str, layout: &KvLayout, weights_id: &str) -> kvkeep_client::Result<Namespace> {
        let registered = self.client.register_namespace(name, layout, weights_id).await;
        // A server that has refused every hello has named no tenant.
        let has_answered = registered.as_ref().err().is_none_or(|error| error.kind() == Refused(ErrorKind::Denied));
        match &self.name {
            Some(name) if has_answered && *name != self.client.hello().tenant => {
                let message =
                    "the server does not know a token as the gateway does: start both with the same tokens file";
                Err(kvkeep_core::Error::new(ErrorKind::Config, message).into())
            }
            _ => registered,
        }
    }
}

/// A line of the tokens file.
struct Token {
    tenant: String,
    role: Role,
    memory: Arc<Budget>,
    /// Needs the token itself, which only a request brings.
    connected: OnceLock<Arc<Tenant>>,
}

pub struct Tenants {
    own: Arc<Tenant>,
    tokens: Option<RwLock<BTreeMap<TokenHash, Arc<Token>>>>,
    /// The keys of a gateway without tenants.
    keys: Vec<TokenHash>,
    bytes_of_tenant: u64,
}

impl Tenants {
    pub fn open(args: &Args) -> anyhow::Result<Arc<Self>> {
        let bytes = args.limits.max_buffered_bytes;
        let tenants = Arc::new(Self {
            own: Arc::new(Tenant::own(&args.endpoint, bytes)?),
            tokens: args.tokens_file.as_ref().map(|_| RwLock::default()),
            keys: api_keys()?,
            bytes_of_tenant: bytes / 4 * 3,
        });
        if let Some(path) = &args.tokens_file {
            ensure!(
                tenants.keys.is_empty(),
                "KVKEEP_API_KEY is for a gateway without tenants: unset it, or drop --tokens-file"
            );
            let count = tenants.read(path)?;
            ensure!(count > 0, "{} has no token: add one with `kvkeep token create`", path.display());
            tokio::spawn(Self::follow_file(Arc::downgrade(&tenants), path.clone()));
        }
        Ok(tenants)
    }

    /// Returns the gateway's own identity, which is also that of the engine.
    pub fn own(&self) -> &Arc<Tenant> {
        &self.own
    }

    /// Returns a connection for work in the background. The file has only hashes, so until one of the tenant's tokens has been used, this
    /// works only if the gateway's own is an administrator's.
    pub fn acting_for(&self, name: &str) -> kvkeep_client::Result<Arc<Tenant>> {
        let connected = match &self.tokens {
            Some(tokens) => tokens
                .read()
                .values()
                .filter(|token| token.tenant == name && token.role.includes(Role::Write))
                .find_map(|token| token.connected.get().cloned()),
            None => (name == DEFAULT_TENANT).then(|| Arc::clone(&self.own)),
        };
        connected.map_or_else(|| self.own.acting_for(name).map(Arc::new), Ok)
    }

    pub fn need_tokens(&self) -> bool {
        self.tokens.is_some()
    }

    pub fn check_keys(&self) -> bool {
        self.need_tokens() || !self.keys.is_empty()
    }

    /// Returns the tenant and the role of an API key.
    pub fn identify(&self, key: Option<&str>) -> Result<(Arc<Tenant>, Role)> {
        let wrong = |advice| {
            let message = format!("The API key is missing or wrong. Use {advice}.");
            ApiError::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
        };
        // The time of the search depends on the hash, from which no token follows.
        let hash = key.map(|key| TokenHash::of(key.as_bytes()));
        let Some(tokens) = &self.tokens else {
            let is_known = self.keys.is_empty() || hash.is_some_and(|hash| self.keys.contains(&hash));
            return if is_known { Ok((Arc::clone(&self.own), Role::Admin)) } else { Err(wrong("the gateway's key")) };
        };
        let token = hash.and_then(|hash| tokens.read().get(&hash).cloned());
        let token = token.ok_or_else(|| wrong("a token from `kvkeep token create`"))?;
        if let Some(tenant) = token.connected.get() {
            return Ok((Arc::clone(tenant), token.role));
        }
        let own = self.own.client.config();
        // Leases belong to an instance, so each tenant gets another.
        let instance = ClientConfig::default().instance;
        let client = Client::lazy(ClientConfig { token: key.map(str::to_owned), instance, ..own.clone() })?;
        let tenant = Tenant { name: Some(token.tenant.clone()), client, memory: Arc::clone(&token.memory) };
        Ok((Arc::clone(token.connected.get_or_init(|| Arc::new(tenant))), token.role))
    }

    /// Replaces the tokens by those of the file, and returns their number. Unchanged ones keep their connections.
    fn read(&self, path: &Path) -> kvkeep_core::Result<usize> {
        let Some(tokens) = &self.tokens else { return Ok(0) };
        let lines = secrets::read(path, "--tokens-file", |bytes| parse_tokens(&secrets::decode(bytes)?))?;
        let old = tokens.read().clone();
        let mut budgets: BTreeMap<_, _> = old.values().map(|t| (t.tenant.clone(), Arc::clone(&t.memory))).collect();
        let mut new = BTreeMap::new();
        for (_, line) in lines {
            let same = old.get(&line.hash).filter(|token| (&token.tenant, token.role) == (&line.tenant, line.role));
            let token = same.cloned().unwrap_or_else(|| {
                let memory = budgets.entry(line.tenant.clone()).or_insert_with(|| Budget::new(self.bytes_of_tenant));
                let memory = Arc::clone(memory);
                Arc::new(Token { tenant: line.tenant, role: line.role, memory, connected: OnceLock::new() })
            });
            new.insert(line.hash, token);
        }
        let count = new.len();
        *tokens.write() = new;
        Ok(count)
    }

    async fn follow_file(tenants: Weak<Self>, path: PathBuf) {
        let mut reported = None;
        loop {
            tokio::time::sleep(RELOAD_EVERY).await;
            let Some(tenants) = tenants.upgrade() else { return };
            let error = tokio::task::block_in_place(|| tenants.read(&path)).err();
            if let Some(error) = error.as_ref().filter(|_| error != reported) {
                tracing::warn!(%error, "cannot reload the tokens file, so the former tokens stay valid");
            }
            reported = error;
        }
    }
}

fn api_keys() -> anyhow::Result<Vec<TokenHash>> {
    let keys = std::env::var_os("KVKEEP_API_KEY").unwrap_or_default().to_string_lossy().into_owned();
    ensure!(keys.is_ascii(), "KVKEEP_API_KEY has a character that a header cannot contain");
    Ok(keys.split(',').map(str::trim).filter(|key| !key.is_empty()).map(|key| TokenHash::of(key.as_bytes())).collect())
}
