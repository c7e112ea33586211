//! [`Gate`]: authenticates each call before its message is read, and ends it at its deadline or when its token is revoked.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Frame;
use kvkeep_core::{Error, ErrorKind, Role};
use kvkeep_proto::SERVER_EPOCH_KEY;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::service::Routes;
use tower::Service as _;

use super::headers::CallHeaders;
use super::replies::ChargedReplies;
use super::requests;
use super::rights::{ArrivedCall, refusal};
use crate::api::Api;
use crate::api::grants::confirm_when_sent;
use crate::clients::auth::unauthenticated;
use crate::clients::callers::TokenUse;
use crate::clients::connection::{Connection, HELLO_TIMEOUT};
use crate::clients::memory::{CallMemory, Payer};
use crate::net::listener::MAX_UNAUTHENTICATED_BYTES;

/// The beginning of the paths of health checks and reflection.
const STANDARD_SERVICES: &str = "/grpc.";
/// This call can have its token in its message.
const HELLO: &str = "/kvkeep.v1.Blocks/Hello";
const ADMIN_SERVICE: &str = "/kvkeep.v1.Admin/";
/// Longest name of a method in the audit log, in bytes.
const MAX_NAME_BYTES: usize = 64;

/// Stands before all services.
#[derive(Clone)]
pub struct Gate {
    pub api: Arc<Api>,
    pub routes: Routes,
}

impl Gate {
    /// Serves a call.
    pub fn serve(self, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
        let deadline = CallHeaders(request.headers()).timeout().map(tokio::time::sleep);
        Box::pin(async move {
            let result = tokio::select! {
                biased;
                result = self.admit(request) => result,
                () = if_any(deadline) => Err(failure(ErrorKind::Late, "the deadline has passed; a change may still be made")),
            };
            result.unwrap_or_else(Status::into_http)
        })
    }

    async fn admit(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (mut head, body) = request.into_parts();
        let connection: Arc<Connection> = super::extension(&head.extensions)?;
        let path = head.uri.path();
        let name = path.strip_prefix("/kvkeep.v1.").unwrap_or(path);
        let name = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
        let call = ArrivedCall::new(&self.api, &connection, CallHeaders(&head.headers), name);
        // The connection has the same limits, but only until any of its callers has authenticated.
        let limited = |body| Limited::new(body, MAX_UNAUTHENTICATED_BYTES);
        if path == HELLO {
            let body = requests::charge(&self.api, &mut head, body, Payer::Unknown)?;
            let invalid =
                || failure(ErrorKind::InvalidArgument, "a hello must arrive within 2 s, and have at most 256 KiB");
            let message = tokio::time::timeout(HELLO_TIMEOUT, limited(body).collect()).await.map_err(|_| invalid())?;
            let message =
                message.map_err(|error| error.downcast::<Status>().map_or_else(|_| invalid(), |status| *status))?;
            return self.run(Request::from_parts(head, Body::new(message)), std::future::pending().boxed()).await;
        }
        if path.starts_with(STANDARD_SERVICES) {
            let revoked = revocation(call.optional_token().await?);
            let body = requests::charge(&self.api, &mut head, body, Payer::Unknown)?;
            let stopping = self.api.blocks.stopping().clone();
            // Their streams have no end of their own, and would delay the stop of the server.
            let end = async move {
                stopping
                    .run_until_cancelled(revoked)
                    .await
                    .unwrap_or_else(|| failure(ErrorKind::Unavailable, "this server is stopping"))
            };
            return self.run(Request::from_parts(head, Body::new(limited(body))), end.boxed()).await;
        }
        let rights = call.rights().await?;
        let revoked = revocation(rights.token.clone());
        let payer = match rights.client.role {
            Role::Admin if path.starts_with(ADMIN_SERVICE) => Payer::Administrator(rights.client.tenant),
            _ => Payer::Tenant(rights.client.tenant),
        };
        let body = requests::charge(&self.api, &mut head, body, payer)?;
        head.extensions.insert(rights);
        let epoch = self.api.inspect_api.epoch;
        let mut response = self.run(Request::from_parts(head, body), revoked.boxed()).await?;
        response.headers_mut().insert(SERVER_EPOCH_KEY, epoch.into());
        Ok(response)
    }

    /// Runs a call and sends its replies, until `end` returns.
    async fn run(
        mut self,
        request: Request<Body>,
        mut end: BoxFuture<'static, Status>,
    ) -> Result<Response<Body>, Status> {
        let memory: CallMemory = super::extension(request.extensions())?;
        let budget = (request.uri().path() != requests::GET).then(|| Arc::clone(&self.api.clients.memory));
        tokio::select! {
            biased;
            status = &mut end => Err(status),
            Ok(response) = self.routes.call(request) => {
                Ok(confirm_when_sent(response).map(|body| Body::new(EndingBody(Some((ChargedReplies::new(body, memory, budget), end))))))
            }
        }
    }
}

fn failure(kind: ErrorKind, message: &'static str) -> Status {
    refusal(Error::new(kind, message))
}

async fn if_any(event: Option<impl Future<Output = ()>>) {
    match event {
        Some(event) => event.await,
        None => std::future::pending().await,
    }
}

async fn revocation(token: Option<TokenUse>) -> Status {
    if_any(token.map(|token| token.revoked.cancelled_owned())).await;
    refusal(unauthenticated())
}

/// The replies of a call, and what can end them early. `None`: that has happened.
struct EndingBody(Option<(ChargedReplies, BoxFuture<'static, Status>)>);

impl hyper::body::Body for EndingBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some((body, end)) = &mut self.0 else { return Poll::Ready(None) };
        let Poll::Ready(status) = end.poll_unpin(cx) else { return Pin::new(body).poll_frame(cx) };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|(body, _)| body.is_end_stream())
    }
}
