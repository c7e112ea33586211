//! The namespaces that an engine can choose from, before it opens one.

use std::time::Duration;

use kvkeep_core::reserved_names::{SYSTEM_PREFIX, is_private};
use kvkeep_proto::v1::NamespaceInfo;

use super::{EngineConfig, MAX_WAIT, namespace_names};
use crate::call::Call;
use crate::client::Client;
use crate::config::ClientConfig;
use crate::convert;
use crate::error::{Error, Result};
use crate::process::fresh_instance;
use crate::rpc::bounded;

/// Returns the namespaces of the caller's own tenant, without those of the server and of private sessions. It registers nothing,
/// and uses a connection and a thread of its own, so it also works in a forked child.
///
/// # Errors
/// `unreachable` if there is no server, `late` if it does not answer `within` this time, and `denied` for wrong credentials.
pub fn namespaces(config: &ClientConfig, within: Duration) -> Result<Vec<NamespaceInfo>> {
    let mut all = with_private_sessions(config, within)?;
    all.retain(|n| !is_private(&n.name));
    Ok(all)
}

impl EngineConfig {
    /// Returns the configuration for a namespace that exists, with the layout and the current weights that the server has for it. This
    /// is for programs that read what engines have stored. An engine must name its own layout and weights.
    ///
    /// Unless a namespace has exactly this name, `name` can be any run of the parts between `/` and `@`, in any letter case: `Qwen3-8B`
    /// finds `transformers/Qwen/Qwen3-8B/LAYOUT`.
    ///
    /// # Errors
    /// `unknown_namespace` with the existing names, `invalid_argument` with the candidates if there are several, and those of
    /// [`namespaces`], which gets the deadline of the client.
    pub fn of_existing(client: ClientConfig, name: &str) -> Result<Self> {
        let all = with_private_sessions(&client, client.deadline)?;
        let found = namespace_names::pick(&all, name)?.clone();
        Ok(Self { client, ..Self::new(found.name, convert::layout_from_proto(found.layout)?, found.weights_id) })
    }
}

fn with_private_sessions(config: &ClientConfig, within: Duration) -> Result<Vec<NamespaceInfo>> {
    // With the instance id of an engine, this connection would count as one of that engine.
    let config = ClientConfig { instance: fresh_instance(), ..config.clone() };
    let within = within.min(MAX_WAIT);
    let listing = async move {
        let client = Client::connect_control(config).await?;
        let mut all = client.admin().namespaces(&Call::default().within(within)).await?;
        let hello = client.hello();
        all.retain(|n| n.tenant == hello.tenant && !n.name.starts_with(SYSTEM_PREFIX));
        Ok(all)
    };
    on_own_thread("kvkeep-list", bounded("list_namespaces", within, listing))
}

/// Runs calls for a thread that has no engine, and waits for them.
pub(super) fn on_own_thread<T: Send + 'static>(
    name: &str,
    calls: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let no_thread = |e| Error::config("this process cannot start a thread, or has no free descriptors").caused_by(e);
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(no_thread)?;
        let result = runtime.block_on(calls);
        // A DNS lookup that hangs must not delay the caller.
        runtime.shutdown_background();
        result
    };
    let thread = std::thread::Builder::new().name(name.into()).spawn(run).map_err(no_thread)?;
    thread.join().unwrap_or_else(|_| Err(Error::config("a thread has panicked").with("thread", name)))
}
