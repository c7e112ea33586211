//! Decides with whose rights a gRPC call runs, and to which instance it belongs.
//!
//! The rights are those of the call's own token. Clients of the releases up to 0.4 may send it only in their hello, so a call without
//! one inherits that token, as long as nothing suggests that somebody else uses the connection.

use std::time::Duration;

use kvkeep_core::catalogue::NO_TENANT;
use kvkeep_core::{Error, ErrorKind, Result, Role, TenantId};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tonic::{Code, Status};

use super::headers::CallHeaders;
use crate::api::hello::role_to_act_for;
use crate::api::{Api, roles};
use crate::clients::auth::{Identity, is_unauthenticated, unauthenticated};
use crate::clients::callers::TokenUse;
use crate::clients::connection::{ClientHello, Connection, Via};

/// The client of one call.
#[derive(Clone)]
pub struct CallRights {
    pub client: ClientHello,
    pub token: Option<TokenUse>,
}

/// A call whose headers have arrived.
pub struct ArrivedCall<'a> {
    api: &'a Api,
    connection: &'a Connection,
    headers: CallHeaders<'a>,
    /// Its name in the audit log.
    name: &'a str,
}

/// Returns the status of a call that has failed.
pub fn refusal(error: Error) -> Status {
    let status = convert::status_from_error(&error);
    match is_unauthenticated(&error) {
        true => Status::with_metadata(Code::Unauthenticated, status.message(), status.metadata().clone()),
        false => status,
    }
}

/// Returns the status after which a released client says hello again, with advice for other clients.
pub fn hello_required(api: &Api, advice: &str) -> Status {
    api.telemetry.counters.denied_calls.one();
    convert::status_from_detail(&v1::ErrorDetail { message: advice.to_owned(), ..convert::hello_required() })
}

impl<'a> ArrivedCall<'a> {
    /// Notes what the call reveals about its connection.
    pub fn new(api: &'a Api, connection: &'a Connection, headers: CallHeaders<'a>, name: &'a str) -> Self {
        connection.callers.note_token(headers.token());
        if headers.show_proxy() {
            connection.callers.note(|seen| seen.has_proxy = true);
        }
        Self { api, connection, headers, name }
    }

    /// Authenticates a call of KVKeep's services.
    pub async fn rights(&self) -> Result<CallRights, Status> {
        let named_tenant = self.headers.tenant();
        let identity = self.identity(role_to_act_for(&named_tenant))?;
        let client = self.client(&identity, &named_tenant).await.map_err(refusal)?;
        Ok(CallRights { client, token: identity.token })
    }

    /// Checks the token of a health check or of reflection, which need none. A valid one keeps the connection open.
    pub async fn optional_token(&self) -> Result<Option<TokenUse>, Status> {
        let token = self.headers.token();
        if token.is_empty() {
            return Ok(None);
        }
        match self.api.clients.auth.identify(self.connection.via, token) {
            Ok(Identity { role: Role::Metrics, token, .. }) => Ok(token),
            _ => Ok(self.rights().await?.token),
        }
    }

    fn identity(&self, needed: Role) -> Result<Identity, Status> {
        let Self { api, connection, headers, name } = *self;
        let auth = &api.config.auth;
        if !headers.token().is_empty() || auth.tokens_file.is_none() || self.is_by_socket_user() {
            return api.authenticate(connection.via, headers.token(), name, needed).map_err(refusal);
        }
        let may_inherit = !auth.require_call_tokens && !connection.callers.seen().may_be_stranger();
        let inherited = match (connection.hello(), connection.token()) {
            (None, _) if may_inherit => {
                return Err(hello_required(
                    api,
                    "the call has no token: send `authorization: Bearer TOKEN` with every call",
                ));
            }
            (Some(hello), _) if api.catalogue.is_removed_tenant(hello.tenant) => Err(unauthenticated()),
            (Some(hello), Some(token)) if may_inherit && !token.revoked.is_cancelled() => {
                let tenant = api.catalogue.tenant_name(hello.tenant);
                roles::check(hello.role, needed).map(|()| Identity {
                    tenant,
                    role: hello.role,
                    token: Some(token.clone()),
                })
            }
            _ => Err(unauthenticated()),
        };
        inherited.inspect_err(|error| api.refused(connection.via, None, name, error)).map_err(refusal)
    }

    /// Whether a call without a token runs as the user of the Unix socket, although the server has tokens. A client that relies on
    /// the token in its hello must not become that user after a reconnection.
    fn is_by_socket_user(&self) -> bool {
        let seen = self.connection.callers.seen();
        let expects_no_token = self.api.config.auth.require_call_tokens
            || self.connection.hello().is_some()
            || matches!(self.headers.instance(), Ok(Some(_)));
        matches!(self.connection.via, Via::Unix { .. }) && seen.token.is_none() && !seen.has_proxy && expects_no_token
    }

    /// Whether a hello sets the instance and the tenant of later calls with the same token. Behind a proxy, those would change with
    /// the connection that a call happens to get.
    fn follows_hello(&self, has_token: bool) -> bool {
        let may_have_proxy =
            self.connection.callers.seen().has_proxy || has_token && self.api.config.auth.require_call_tokens;
        self.headers.fit_released_sdk() || !may_have_proxy
    }

    async fn client(&self, identity: &Identity, named_tenant: &str) -> Result<ClientHello> {
        let Self { api, connection, .. } = *self;
        let named_instance = self.headers.instance()?;
        let own_hello = connection.hello().filter(|_| match (connection.token(), &identity.token) {
            (Some(said), Some(own)) => said.hash == own.hash && !said.revoked.is_cancelled(),
            (said, own) => said.is_none() && own.is_none(),
        });
        let seen = connection.callers.seen();
        let is_other_client = seen.has_named_hello || seen.has_inheriting_hello && !self.headers.token().is_empty();
        if let Some(hello) = own_hello
            && named_instance.is_none()
            && named_tenant.is_empty()
            && !is_other_client
            && self.follows_hello(identity.token.is_some())
        {
            return Ok(*hello);
        }
        let tenant = match own_hello {
            // Its instance could not move to the tenant for which the catalogue may have room by now.
            Some(hello)
                if hello.tenant == NO_TENANT && named_instance == Some(hello.instance) && named_tenant.is_empty() =>
            {
                NO_TENANT
            }
            _ => api.acting_tenant(identity, named_tenant).await?,
        };
        if let Some(hello) = own_hello.filter(|hello| Some(hello.instance) == named_instance && hello.tenant == tenant)
        {
            return Ok(*hello);
        }
        self.accept(identity, tenant)?;
        let instance = named_instance.unwrap_or_else(|| api.clients.instances.live.of_tenant(tenant));
        let limits = &api.config.limits;
        let longest_ms =
            u64::from(limits.max_deadline_ms) + u64::from(limits.max_lease_ttl_ms.max(limits.reservation_ms));
        api.clients.instances.live.hold(instance, tenant, identity.role, Duration::from_millis(longest_ms)).await?;
        Ok(ClientHello { instance, tenant, role: identity.role, is_node: false, is_untied: true, via: connection.via })
    }

    fn accept(&self, identity: &Identity, tenant: TenantId) -> Result<()> {
        if let Some(cluster) = self.api.cluster.as_ref().filter(|_| !self.connection.callers.has_accepted()) {
            cluster.connections.expect_tenant(tenant);
        }
        self.connection.accept_call(tenant, identity.role, identity.token.as_ref())
    }

    /// Answers a hello, which ties its instance to the connection if later calls can rely on that.
    pub async fn hello(&self, mut request: v1::HelloRequest) -> Result<v1::HelloReply> {
        let Self { api, connection, headers, .. } = *self;
        connection.callers.note_token(&request.token);
        if request.token.is_empty() {
            request.token = headers.token().to_owned();
        }
        if request.tenant.is_empty() {
            request.tenant = headers.tenant();
        }
        let has_token = !request.token.is_empty() && api.config.auth.tokens_file.is_some();
        let needs_inheriting = has_token && headers.token().is_empty();
        let is_named = headers.instance()?.is_some() && !needs_inheriting;
        let seen = connection.callers.seen();
        let ties = match connection.hello() {
            _ if request.instance_id.is_empty() => false,
            None if is_named => !seen.has_proxy,
            None if needs_inheriting && seen.may_be_stranger() => false,
            // Whoever says in each call who it is can share the connection.
            Some(_) if is_named => false,
            Some(_)
                if !headers.token().is_empty() && request.tenant == headers.tenant() && !headers.fit_released_sdk() =>
            {
                false
            }
            _ => self.follows_hello(has_token),
        };
        if ties {
            if connection.hello().is_none() {
                connection.callers.note(|seen| {
                    seen.has_named_hello |= is_named;
                    seen.has_inheriting_hello |= needs_inheriting && request.tenant.is_empty();
                });
            }
            return api.hello(connection, &request).await;
        }
        let (identity, tenant) = api.check_hello(connection.via, &request).await?;
        // A client that would have to inherit cannot use this connection, which therefore stays unauthenticated and is soon replaced.
        let is_overruled = !needs_inheriting && self.client(&identity, &request.tenant).await?.tenant != tenant;
        if is_overruled || request.tenant != headers.tenant() {
            let message =
                "this hello cannot set the tenant of later calls: send the metadata `kvkeep-tenant` with every call";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        Ok(api.hello_reply(connection.via, tenant))
    }
}
