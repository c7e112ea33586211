//! Decides with whose rights a gRPC call runs, and to which instance and tenant it belongs.
//!
//! gRPC libraries and proxies send the calls of several clients over one connection, so a call should say in its metadata who makes it:
//! its token, its *instance* (the process that owns its leases), and the tenant if it acts for another one than that of its token.
//! Clients of the releases up to 0.4 may say this only once, in the message of a `Hello`. For their sake a hello can *tie* the connection
//! to its client, and later calls can rely on it as long as nothing suggests that somebody else uses the connection:
//!
//! ```text
//! calls on one TCP connection              result
//! 1. Lookup without a token                hello_required: the client may have reconnected without noticing
//! 2. Hello, token A only in its message    ties the connection to A and to the hello's instance
//! 3. Lookup without a token                inherits the rights of A, and continues as the hello's instance
//! 4. Lookup with token B                   runs as B, and reveals that the connection is shared
//! 5. Lookup without a token                unauthenticated, like all further ones: it could come from either client
//! ```
//!
//! Three pure functions decide this, and [`ArrivedCall`] gathers their facts and acts on their answers:
//!
//! | question | function |
//! |---|---|
//! | Whose rights does the call have? | [`rights_source`] |
//! | Does it take its instance and tenant from the hello? | [`continues_hello`] |
//! | Does a hello tie the connection? | [`ties_connection`] |
//!
//! Invariants:
//!
//! - A call with a token never has the rights of another token, whatever has happened on its connection.
//! - A call continues only a hello with the same credentials as its own.
//! - What a connection has revealed is never forgotten, so once it looks shared, no call on it inherits rights again.
//! - The user agent, which any client can choose, has no part in [`rights_source`].

use std::time::Duration;

use kvkeep_core::catalogue::NO_TENANT;
use kvkeep_core::{Error, ErrorKind, InstanceId, Result, Role, TenantId};
use kvkeep_proto::v1;
use kvkeep_wire::convert;
use tonic::{Code, Status};

use super::headers::CallHeaders;
use crate::api::hello::role_to_act_for;
use crate::api::{Api, roles};
use crate::clients::auth::{Identity, is_unauthenticated, unauthenticated};
use crate::clients::callers::{SeenCallers, TokenUse};
use crate::clients::connection::{ClientHello, Connection, Via};

/// What is known about a call before its token is looked up.
#[derive(Clone, Copy, Debug)]
struct CallFacts {
    /// The server has a tokens file.
    server_has_tokens: bool,
    /// `auth.require_call_tokens`, with which an operator says that there may be a proxy that the server cannot recognize.
    requires_call_tokens: bool,
    is_unix_socket: bool,
    /// An earlier hello has tied the connection.
    is_tied: bool,
    /// What the calls on the connection have revealed, including this one. It *looks shared* (`may_be_stranger`) after a second token, a
    /// header that proxies add, or a hello of [`HelloStyle::Named`], whose client would not send a call without its token.
    seen: SeenCallers,
    /// The metadata has a token, whether valid or not.
    has_token: bool,
    /// The metadata has a well-formed instance.
    names_instance: bool,
    /// Judging by its user agent, the call may come from an SDK up to 0.4, which can name its instance and tenant only in a hello.
    may_be_old_sdk: bool,
}

/// Where the rights of a call come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RightsSource {
    /// The call is authenticated by itself: by its token, as the user of the Unix socket, or as anybody on a server without tokens.
    Own,
    /// It inherits the token of the connection's hello, provided that this token and its tenant still exist.
    Hello,
    /// It could inherit, but there was no hello. It fails with `hello_required`, after which an old client repeats its hello.
    AskForHello,
    /// It fails as unauthenticated.
    Refused,
}

fn rights_source(call: CallFacts) -> RightsSource {
    if call.has_token || !call.server_has_tokens || is_by_socket_user(call) {
        RightsSource::Own
    } else if call.requires_call_tokens || call.seen.may_be_stranger() {
        RightsSource::Refused
    } else if call.is_tied {
        RightsSource::Hello
    } else {
        RightsSource::AskForHello
    }
}

/// Whether a call without a token runs as the user of the Unix socket, although the server has tokens.
///
/// That user may be an administrator. Neither the clients of a proxy may become that user, nor a client that relies on the token in its
/// hello and has just reconnected. So the call needs a sign that it lacks a token on purpose.
fn is_by_socket_user(call: CallFacts) -> bool {
    let has_seen_nobody_else = call.seen.token.is_none() && !call.seen.has_proxy;
    let lacks_token_on_purpose = call.requires_call_tokens || call.is_tied || call.names_instance;
    call.is_unix_socket && has_seen_nobody_else && lacks_token_on_purpose
}

/// Whether a call takes its instance and tenant from the connection's hello, given that both have the same credentials.
/// `runs_under_token` also counts an inherited token.
fn continues_hello(call: CallFacts, runs_under_token: bool, names_tenant: bool) -> bool {
    if call.names_instance || names_tenant {
        return false;
    }
    // Two clients can have the same token. A call in another style than the hello must not get the leases of the hello's client.
    let is_other_style = call.seen.has_named_hello || (call.seen.has_inheriting_hello && call.has_token);
    !is_other_style && may_rely_on_connection(call, runs_under_token)
}

/// Whether a client can expect its later calls to arrive on this connection. Behind a proxy it cannot, and its instance and tenant would
/// change with the connection that a call happens to get. An old SDK has no other way, so it is asked for a hello on each connection.
///
/// If that SDK sends a token, [`rights_source`] does not ask for the hello. The call is admitted as untied, and `check` in the parent
/// module then answers it with [`hello_required`].
fn may_rely_on_connection(call: CallFacts, runs_under_token: bool) -> bool {
    let may_have_proxy = call.seen.has_proxy || (runs_under_token && call.requires_call_tokens);
    call.may_be_old_sdk || !may_have_proxy
}

/// What the message of a hello adds to the facts of its call. Where it lacks a token or a tenant, that of the metadata stands in.
#[derive(Clone, Copy, Debug)]
struct HelloFacts {
    has_instance: bool,
    /// It has a token, and the server has a tokens file.
    has_token: bool,
    /// It names the same tenant as the metadata, or both name none.
    has_tenant_of_metadata: bool,
}

/// How much the later calls of a client depend on its hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HelloStyle {
    /// The token is only in the message, so they must inherit it.
    Inheriting,
    /// They need no inherited token, but the instance is only in the message.
    Unnamed,
    /// They name their instance too, and need nothing of the hello.
    Named,
}

fn hello_style(call: CallFacts, hello: HelloFacts) -> HelloStyle {
    if hello.has_token && !call.has_token {
        HelloStyle::Inheriting
    } else if call.names_instance {
        HelloStyle::Named
    } else {
        HelloStyle::Unnamed
    }
}

/// Whether a hello claims the connection for its instance. Otherwise it is only answered.
///
/// A connection is tied at most once. A later claim succeeds if it repeats the first, and fails with `conflict` if it has another instance
/// or tenant, so only a client that cannot work without the tie makes one.
///
/// For example, two stock clients share a connection, and each sends its own token with every call, but its instance only in its hello.
/// The first hello ties the connection. The second is only answered, since a claim would fail and that client can work without one.
fn ties_connection(call: CallFacts, hello: HelloFacts) -> bool {
    if !hello.has_instance {
        return false;
    }
    let can_share = call.has_token && hello.has_tenant_of_metadata && !call.may_be_old_sdk;
    match hello_style(call, hello) {
        // The tie only serves to end the client's leases soon after its connection, which says nothing behind a proxy.
        HelloStyle::Named => !call.is_tied && !call.seen.has_proxy,
        // Its later calls would be refused.
        HelloStyle::Inheriting if !call.is_tied && call.seen.may_be_stranger() => false,
        // Its later calls have the right token and tenant without a tie.
        HelloStyle::Unnamed if call.is_tied && can_share => false,
        HelloStyle::Inheriting | HelloStyle::Unnamed => may_rely_on_connection(call, hello.has_token),
    }
}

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

/// Returns the status after which an SDK up to 0.4 says hello again, with advice for other clients.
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

    fn facts(&self) -> CallFacts {
        let auth = &self.api.config.auth;
        // A hello notes its style before it ties the connection, so in this order no call sees the tie without the style.
        let is_tied = self.connection.hello().is_some();
        let seen = self.connection.callers.seen();
        CallFacts {
            server_has_tokens: auth.tokens_file.is_some(),
            requires_call_tokens: auth.require_call_tokens,
            is_unix_socket: matches!(self.connection.via, Via::Unix { .. }),
            is_tied,
            seen,
            has_token: !self.headers.token().is_empty(),
            names_instance: matches!(self.headers.instance(), Ok(Some(_))),
            may_be_old_sdk: self.headers.fit_released_sdk(),
        }
    }

    /// Finds out who makes the call, and checks that they have the role `needed`.
    fn identity(&self, needed: Role) -> Result<Identity, Status> {
        let Self { api, connection, headers, name } = *self;
        let inherited = match rights_source(self.facts()) {
            RightsSource::Own => {
                return api.authenticate(connection.via, headers.token(), name, needed).map_err(refusal);
            }
            RightsSource::AskForHello => {
                let advice = "the call has no token: send `authorization: Bearer TOKEN` with every call";
                return Err(hello_required(api, advice));
            }
            RightsSource::Hello => self.inherited_identity(needed),
            RightsSource::Refused => Err(unauthenticated()),
        };
        inherited.inspect_err(|error| api.refused(connection.via, None, name, error)).map_err(refusal)
    }

    fn inherited_identity(&self, needed: Role) -> Result<Identity> {
        debug_assert!(self.headers.token().is_empty(), "a call with a token inherits nothing");
        let hello = self.connection.hello().ok_or_else(unauthenticated)?;
        let token = self.connection.token().ok_or_else(unauthenticated)?;
        if token.revoked.is_cancelled() || self.api.catalogue.is_removed_tenant(hello.tenant) {
            return Err(unauthenticated());
        }
        roles::check(hello.role, needed)?;
        let tenant = self.api.catalogue.tenant_name(hello.tenant);
        Ok(Identity { tenant, role: hello.role, token: Some(token.clone()) })
    }

    /// Returns the connection's hello if it has the same credentials as the call: the same valid token, or none.
    fn hello_of(&self, identity: &Identity) -> Option<ClientHello> {
        let hello = self.connection.hello()?;
        let has_same_credentials = match (self.connection.token(), &identity.token) {
            (Some(of_hello), Some(of_call)) => of_hello.hash == of_call.hash && !of_hello.revoked.is_cancelled(),
            (None, None) => true,
            _ => false,
        };
        has_same_credentials.then_some(*hello)
    }

    /// Finds the instance and the tenant of an authenticated call. `named_tenant` is empty if it acts for that of its token.
    async fn client(&self, identity: &Identity, named_tenant: &str) -> Result<ClientHello> {
        let named_instance = self.headers.instance()?;
        let names_tenant = !named_tenant.is_empty();
        let own_hello = self.hello_of(identity);
        if let Some(hello) = own_hello
            && continues_hello(self.facts(), identity.token.is_some(), names_tenant)
        {
            return Ok(hello);
        }
        let hello_of_instance = own_hello.filter(|hello| named_instance == Some(hello.instance));
        let tenant = match hello_of_instance {
            // An administrator gets `NO_TENANT` if the catalogue is full. It may have room by now, but an instance cannot change its tenant.
            Some(hello) if hello.tenant == NO_TENANT && !names_tenant => NO_TENANT,
            _ => self.api.acting_tenant(identity, named_tenant).await?,
        };
        match hello_of_instance {
            // The call itself names the client of the hello, as those of current SDKs do.
            Some(hello) if hello.tenant == tenant => Ok(hello),
            _ => self.untied_client(identity, tenant, named_instance).await,
        }
    }

    /// Admits a call that stands alone. If it names no instance, it belongs to the one that all such calls of its tenant share.
    async fn untied_client(
        &self,
        identity: &Identity,
        tenant: TenantId,
        named_instance: Option<InstanceId>,
    ) -> Result<ClientHello> {
        let Self { api, connection, .. } = *self;
        if let Some(cluster) = &api.cluster
            && !connection.callers.has_accepted()
        {
            // Has the connections to the other nodes opened in advance, since this tenant's lookups will need them.
            cluster.connections.expect_tenant(tenant);
        }
        connection.accept_call(tenant, identity.role, identity.token.as_ref())?;
        let instance = named_instance.unwrap_or_else(|| api.clients.instances.live.of_tenant(tenant));
        // No connection keeps this instance alive, so it is held until the call and whatever it may take have ended.
        let limits = &api.config.limits;
        let longest_ms =
            u64::from(limits.max_deadline_ms) + u64::from(limits.max_lease_ttl_ms.max(limits.reservation_ms));
        api.clients.instances.live.hold(instance, tenant, identity.role, Duration::from_millis(longest_ms)).await?;
        Ok(ClientHello { instance, tenant, role: identity.role, is_node: false, is_untied: true, via: connection.via })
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
        // A malformed instance is an error, even where it would not matter.
        headers.instance()?;
        let call = self.facts();
        let hello = HelloFacts {
            has_instance: !request.instance_id.is_empty(),
            has_token: !request.token.is_empty() && call.server_has_tokens,
            has_tenant_of_metadata: request.tenant == headers.tenant(),
        };
        let style = hello_style(call, hello);
        if ties_connection(call, hello) {
            if connection.hello().is_none() {
                connection.callers.note(|seen| {
                    seen.has_named_hello |= style == HelloStyle::Named;
                    // This flag keeps calls with a token from continuing the hello. It stays unset if the hello names a tenant, because
                    // such calls would then lose that tenant, and act for the one of their token.
                    seen.has_inheriting_hello |= style == HelloStyle::Inheriting && request.tenant.is_empty();
                });
            }
            return api.hello(connection, &request).await;
        }
        // Without a tie, the hello fails if later calls would act for another tenant than its reply names.
        let (identity, tenant) = api.check_hello(connection.via, &request).await?;
        let is_overruled = match style {
            // Such a client cannot use this connection, so its hello does not authenticate it. Unless another call does, the server
            // closes it after the timeout for hellos, and the client or its proxy opens a new one.
            HelloStyle::Inheriting => false,
            HelloStyle::Unnamed | HelloStyle::Named => self.client(&identity, &request.tenant).await?.tenant != tenant,
        };
        if is_overruled || !hello.has_tenant_of_metadata {
            let message =
                "this hello cannot set the tenant of later calls: send the metadata `kvkeep-tenant` with every call";
            return Err(Error::new(ErrorKind::InvalidArgument, message));
        }
        Ok(api.hello_reply(connection.via, tenant))
    }
}

#[cfg(test)]
mod tests;
