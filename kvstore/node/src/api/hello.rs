//! Hello: authenticates a connection, and returns properties and limits of the server.

use kvkeep_core::catalogue::NO_TENANT;
use kvkeep_core::{Error, ErrorKind, Result, Role, TenantId};
use kvkeep_proto::{PROTOCOL_MAJOR, PROTOCOL_MINOR, v1};
use kvkeep_store::failpoint;
use kvkeep_wire::convert;

use super::Api;
use crate::clients::auth::Identity;
use crate::clients::connection::{ClientHello, Connection, Via};

/// The endpoints of the block protocol. Every reply to a hello names them.
#[derive(Clone, Debug, Default)]
pub struct Endpoints {
    /// The TCP port; 0: none.
    pub block_port: u16,
    /// The absolute path of the Unix socket; empty: none.
    pub unix_socket: String,
}

/// Returns the role that a client needs to name this tenant. An empty name stands for its own.
pub fn role_to_act_for(tenant: &str) -> Role {
    if tenant.is_empty() { Role::Read } else { Role::Admin }
}

impl Api {
    /// Answers a hello, and ties its instance to the connection.
    pub async fn hello(&self, connection: &Connection, request: &v1::HelloRequest) -> Result<v1::HelloReply> {
        let (Identity { role, token, .. }, tenant) = self.check_hello(connection.via, request).await?;
        let instance = convert::instance_from_proto(&request.instance_id)?;
        let hello = ClientHello { instance, tenant, role, is_node: false, is_untied: false, via: connection.via };
        connection.say_hello(hello, token).await?;
        let reply = self.hello_reply(connection.via, tenant);
        tracing::debug!(client = %request.client, %instance, tenant = %reply.tenant, via = %connection.via, "hello");
        if let Some(cluster) = &self.cluster {
            cluster.connections.expect_tenant(tenant);
        }
        failpoint::at("hello.said");
        Ok(reply)
    }

    /// Returns the client of a hello, and the tenant for which it acts.
    pub async fn check_hello(&self, via: Via, request: &v1::HelloRequest) -> Result<(Identity, TenantId)> {
        if request.major != PROTOCOL_MAJOR {
            let message = "this server speaks another major version of the protocol";
            return Err(Error::new(ErrorKind::InvalidArgument, message)
                .with("client", request.major)
                .with("server", PROTOCOL_MAJOR));
        }
        crate::clients::old_clients::check_hello(request)?;
        let identity = self.authenticate(via, &request.token, "Hello", role_to_act_for(&request.tenant))?;
        let tenant = self.acting_tenant(&identity, &request.tenant).await?;
        Ok((identity, tenant))
    }

    /// Returns the tenant that a client has named, or its own if `named` is empty. The client must have [`role_to_act_for`] it.
    /// An administrator whose own tenant does not fit into the catalogue gets [`NO_TENANT`], which is enough for an operator's calls.
    pub async fn acting_tenant(&self, identity: &Identity, named: &str) -> Result<TenantId> {
        if named.is_empty() {
            return match self.namespaces.tenant(&identity.tenant).await {
                Err(error) if error.kind() == ErrorKind::TooLarge && identity.role == Role::Admin => Ok(NO_TENANT),
                tenant => tenant,
            };
        }
        self.catalogue.catch_up_if(self.catalogue.tenant_id(named).is_none()).await?;
        self.catalogue.tenant_id(named).ok_or_else(|| {
            let message = "there is no such tenant: `kvkeep tenant list` shows all of them. A tenant exists after the first \
                           client with its token has connected, or after `kvkeep tenant set-quota`";
            Error::new(ErrorKind::InvalidArgument, message).with("tenant", named)
        })
    }

    /// Describes this server to a client.
    pub fn hello_reply(&self, via: Via, tenant: TenantId) -> v1::HelloReply {
        let endpoints = self.endpoints.get().cloned().unwrap_or_default();
        v1::HelloReply {
            major: PROTOCOL_MAJOR,
            minor: PROTOCOL_MINOR,
            features: [
                ("blocks", true),
                ("whole_put", true),
                ("packed_keys", true),
                ("locate", true),
                ("grpc_put", true),
                ("save", true),
                ("backup", true),
                (kvkeep_wire::sessions::REVISIONS_FEATURE, true),
                ("loans", true),
                ("loans_in_any_file", true),
                ("unique_region_ids", true),
                (kvkeep_memory::values::FEATURE, true),
                (kvkeep_wire::session_kind::PERSISTENT_FEATURE, true),
                ("plain_blocks", self.config.listen.plain_blocks && self.config.listen.tls_cert.is_some()),
                ("archive", self.archive.is_some()),
                ("encryption", self.namespaces.keys.is_some()),
            ]
            .into_iter()
            .filter(|(_, is_on)| *is_on)
            .map(|(feature, _)| feature.into())
            .collect(),
            server: concat!("kvkeepd ", env!("CARGO_PKG_VERSION")).into(),
            server_epoch: self.inspect_api.epoch,
            limits: Some(self.limits()),
            tenant: self.catalogue.tenant_name(tenant),
            node: self.config.node_name.clone(),
            block_port: u32::from(endpoints.block_port),
            unix_socket: endpoints.unix_socket,
            may_map: via.may_map(&self.config.auth),
            may_register: matches!(via, Via::Unix { .. }),
            cluster_id: self.cluster.as_ref().map_or(0, |_| self.catalogue.first_cluster_id()),
            connection_id: 0,
            out_of_service: self.inspect_api.readiness.is_out_of_service(),
        }
    }

    fn limits(&self) -> v1::Limits {
        let l = &self.config.limits;
        v1::Limits {
            max_batch_keys: l.max_batch_keys,
            max_prompt_keys: l.longest_prompt(),
            max_lookup_queries: l.max_lookup_queries,
            max_part_bytes: l.max_part_bytes.0,
            max_chunk_bytes: l.max_chunk_bytes,
            max_reserve_bytes: l.max_reserve_bytes.0,
            max_leases_per_instance: l.max_leases_per_instance,
            max_leased_blocks_per_instance: l.max_leased_blocks_per_instance,
            max_lease_ttl_ms: l.max_lease_ttl_ms,
            max_lease_life_ms: l.max_lease_life_ms,
            max_deadline_ms: l.max_deadline_ms,
            reservation_ms: l.reservation_ms,
            max_region_bytes: l.max_region_bytes.0,
            max_regions: l.max_regions,
            max_runs: l.max_runs,
            max_mapped_bytes: l.max_mapped_bytes.0,
            max_calls_per_connection: l.max_calls_per_connection,
            max_envelope_bytes: l.max_envelope_bytes,
        }
    }
}
