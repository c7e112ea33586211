//! The connection to the server, and the choice of a namespace.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use kvkeep_client::embedded::LocalEndpoint;
use kvkeep_client::{Call, Client, ClientConfig, EngineConfig, ErrorKind, Namespace, OnUnreachable, proto};
use kvkeep_core::ids::{NamespaceId, WeightsVersion};
use kvkeep_core::reserved_names::{PRIVATE_PREFIX, SYSTEM_PREFIX};
use kvkeep_core::{ErrorKind as CoreKind, Handle};

use crate::common_args::Connection;
use crate::discovery;
use crate::failure::{Failure, Outcome};
use crate::output::{Output, own_name};

/// Time without a sign of life after which a server counts as unreachable.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for a call that lists the whole archive.
pub const LONG_CALL: Duration = Duration::from_secs(120);

/// A connected server, and the output for its results.
#[derive(Clone)]
pub struct Server {
    pub client: Client,
    /// The cluster that answered first. `None`: the server has none.
    pub cluster_id: Option<u64>,
    pub call: Call,
    pub out: Output,
}

impl Server {
    /// Connects to the server of the command line. Without an endpoint, connects to [`discovery::default_server`].
    pub async fn connect(connection: &Connection, out: Output) -> Outcome<Self> {
        let public = ClientConfig::to(&connection.endpoint).public_endpoint();
        let endpoint = match connection.endpoint.as_str() {
            // Messages and the live views quote the endpoint.
            named if named.matches('@').count() > public.matches('@').count() => {
                let _ = writeln!(
                    std::io::stderr(),
                    "{}: warning: the endpoint's user and password are ignored: set KVKEEP_TOKEN",
                    own_name()
                );
                public
            }
            "" => discovery::default_server(out).await?,
            named => match named.parse::<LocalEndpoint>() {
                Ok(local) => discovery::private_server(&local).await?,
                Err(_) => named.to_owned(),
            },
        };
        match Client::connect_control(config(connection, &endpoint)).await {
            Ok(client) => Ok(Self { cluster_id: client.cluster_id(), client, call: Call::default(), out }),
            Err(e) => {
                let mut failure = Failure::from(e).explain_connection(&endpoint).await;
                let commands = discovery::socket_commands();
                if connection.endpoint.is_empty() && !commands.is_empty() {
                    let advice = failure.advice.get_or_insert_default();
                    *advice += &format!("\nor use the Unix socket of a server on this host:\n{commands}");
                }
                Err(failure)
            }
        }
    }

    /// Returns a client that acts for a tenant. Only an administrator gets one for another tenant.
    pub async fn client_of(&self, tenant: &str) -> Outcome<Client> {
        if tenant == self.client.hello().tenant {
            return Ok(self.client.clone());
        }
        let (tenant, instance) = (Some(tenant.to_owned()), ClientConfig::default().instance);
        let client = Client::connect_control(ClientConfig { tenant, instance, ..self.client.config().clone() }).await?;
        require_same_cluster(self, &client)?;
        Ok(client)
    }

    /// Returns whether the server has a feature, such as `archive`.
    pub fn has(&self, feature: &str) -> bool {
        self.client.hello().features.iter().any(|own| own == feature)
    }

    /// Returns a call for work with the archive, which can take long.
    pub fn long_call(&self) -> Call {
        self.call.clone().within(self.client.config().deadline.max(LONG_CALL))
    }

    /// Returns all namespaces: for an administrator those of all tenants, otherwise those of the own tenant.
    pub async fn namespaces(&self) -> Outcome<Vec<proto::NamespaceInfo>> {
        Ok(self.client.admin().namespaces(&self.call).await?)
    }

    /// Returns the namespace with a name, `TENANT/NAME` or id. Without one, returns the only namespace of the tenant. Fails if it
    /// belongs to another tenant than that of this client, which could not use its blocks and sessions.
    pub async fn namespace(&self, name: Option<&str>) -> Outcome<(proto::NamespaceInfo, Namespace)> {
        let hello = self.client.hello();
        let tenant = &hello.tenant;
        let info = pick(self.namespaces().await?, name, tenant)?;
        if info.tenant != *tenant {
            let message = format!("the namespace {} belongs to another tenant than {tenant}", label(&info));
            return Err(Failure::failed(message).advise(format!("add --tenant {} (KVKEEP_TENANT)", info.tenant)));
        }
        let (id, weights_version) = (NamespaceId(info.namespace_id), WeightsVersion(info.weights_version));
        Ok((info, self.client.attach(Handle { namespace: id, weights_version })))
    }

    /// Does what [`Self::namespace`] does, and also accepts a part of the name, as the SDK does. Commands that change something need
    /// the whole name.
    pub async fn namespace_to_read(&self, name: Option<&str>) -> Outcome<(proto::NamespaceInfo, Namespace)> {
        let all = self.namespaces().await?;
        let Some(part) =
            name.filter(|name| !all.iter().any(|n| is_named(n, name) || n.namespace_id.to_string() == *name))
        else {
            return self.namespace(name).await;
        };
        let (config, part) = (self.client.config().clone(), part.to_owned());
        let found = tokio::task::spawn_blocking(move || EngineConfig::of_existing(config, &part)).await;
        match found.map_err(|e| Failure::failed(e.to_string()))? {
            Ok(found) => self.namespace(Some(&found.namespace)).await,
            // This lists the namespaces of all tenants.
            Err(e) if e.kind() == ErrorKind::Refused(CoreKind::UnknownNamespace) => self.namespace(name).await,
            Err(e) => Err(e.into()),
        }
    }
}

/// Fails if a client has reached another cluster than the one with which the command began.
pub fn require_same_cluster(server: &Server, client: &Client) -> Outcome {
    if client.cluster_id() == server.cluster_id {
        return Ok(());
    }
    let endpoint = client.config().public_endpoint();
    let message = format!("the endpoint {endpoint} leads to a different cluster than when this command began");
    Err(Failure::failed(message).advise("check the servers with `kvkeep cluster status`, and repeat the command"))
}

fn is_named(namespace: &proto::NamespaceInfo, name: &str) -> bool {
    namespace.name == name || label(namespace) == name
}

/// Returns the configuration of a client for this endpoint.
pub fn config(connection: &Connection, endpoint: &str) -> ClientConfig {
    let deadline = connection.timeout_ms;
    ClientConfig {
        on_unreachable: OnUnreachable::Errors,
        endpoint: endpoint.to_owned(),
        tenant: Some(connection.tenant.clone()).filter(|tenant| !tenant.is_empty()),
        token: connection.token.as_ref().map(|t| t.0.clone()).filter(|t| !t.is_empty()),
        ca_file: connection.ca.as_ref().filter(|f| !f.is_empty()).map(PathBuf::from),
        name: concat!("kvkeepctl/", env!("CARGO_PKG_VERSION")).to_owned(),
        deadline,
        // No prompt waits for this call, so a distant or busy server can have more time than for an engine.
        liveness_timeout: deadline.min(LIVENESS_TIMEOUT),
        ..ClientConfig::default()
    }
}

/// Returns `TENANT/NAME` of a namespace.
pub fn label(namespace: &proto::NamespaceInfo) -> String {
    format!("{}/{}", namespace.tenant, namespace.name)
}

/// Returns the namespace with a name, `TENANT/NAME` or id. Those of `tenant` are preferred.
pub fn pick(mut all: Vec<proto::NamespaceInfo>, name: Option<&str>, tenant: &str) -> Outcome<proto::NamespaceInfo> {
    all.retain(|n| !n.name.starts_with(SYSTEM_PREFIX));
    // Each private session has a namespace. It must be named.
    all.retain(|n| name.is_some() || !n.name.starts_with(PRIVATE_PREFIX));
    let names: Vec<_> = all.iter().map(|n| format!("{} ({})", label(n), n.namespace_id)).collect();
    let names = names.join(", ");
    if let Some(name) = name {
        let by_name = all.iter().any(|n| is_named(n, name));
        all.retain(|n| if by_name { is_named(n, name) } else { n.namespace_id.to_string() == name });
    }
    if all.iter().any(|n| n.tenant == tenant) {
        all.retain(|n| n.tenant == tenant);
    }
    match (all.pop(), all.is_empty()) {
        (Some(one), true) => Ok(one),
        (Some(_), false) => {
            Err(Failure::usage("there is more than one namespace: choose one with --namespace or --tenant")
                .advise(format!("namespaces: {names}")))
        }
        (None, _) if names.is_empty() => {
            Err(Failure::failed("the server has no namespace yet: engines create theirs when they start"))
        }
        (None, _) => Err(Failure::failed(format!("there is no namespace {}", name.unwrap_or_default()))
            .advise(format!("namespaces: {names}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<proto::NamespaceInfo> {
        [(1, "a", "llama"), (2, "b", "llama"), (3, "a", "1")]
            .map(|(namespace_id, tenant, name)| proto::NamespaceInfo {
                namespace_id,
                tenant: tenant.into(),
                name: name.into(),
                ..Default::default()
            })
            .to_vec()
    }

    #[test]
    fn a_namespace_is_meant_by_name_then_by_number() {
        let pick = |all, name| pick(all, name, "other");
        assert_eq!(pick(all(), Some("b/llama")).unwrap().namespace_id, 2);
        assert_eq!(pick(all(), Some("2")).unwrap().namespace_id, 2);
        assert_eq!(pick(all(), Some("1")).unwrap().namespace_id, 3, "a name wins over a number");
        assert_eq!(pick(all(), Some("llama")).unwrap_err().code, 2);
        assert_eq!(pick(all(), Some("x")).unwrap_err().code, 1);
        assert_eq!(pick(all(), None).unwrap_err().code, 2);
        assert_eq!(pick(all()[..1].to_vec(), None).unwrap().namespace_id, 1);
        assert_eq!(super::pick(all(), Some("llama"), "b").unwrap().namespace_id, 2, "the own tenant is preferred");
        let system = proto::NamespaceInfo { namespace_id: 4, name: "system/sessions".into(), ..Default::default() };
        let one = vec![all()[0].clone(), system];
        assert_eq!(pick(one.clone(), None).unwrap().namespace_id, 1, "internal namespaces are never chosen");
        assert_eq!(pick(one, Some("4")).unwrap_err().code, 1);
        assert_eq!(pick(Vec::new(), None).unwrap_err().code, 1);
    }
}
