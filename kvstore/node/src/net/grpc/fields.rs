//! [`CommonFields`]: where each request has its context and its namespaces.

use kvkeep_proto::v1;

/// The fields that are checked before a request is served.
pub trait CommonFields {
    /// Takes the context out of the request.
    fn take_context(&mut self) -> Option<v1::CallContext>;

    /// The namespaces that the request names.
    fn handles(&self) -> Vec<v1::Handle>;
}

macro_rules! common_fields {
    ($($($request:ident),+ => |$message:pat_param| $handles:expr;)+) => {
        $($(impl CommonFields for v1::$request {
            fn take_context(&mut self) -> Option<v1::CallContext> {
                self.ctx.take()
            }

            fn handles(&self) -> Vec<v1::Handle> {
                let $message = self;
                Vec::from_iter($handles)
            }
        })+)+
    };
}

common_fields! {
    RegisterNamespaceRequest, CommitRequest, ReleaseRequest, StatsRequest => |_| None;
    UpdateWeightsRequest => |m| m.from;
    RemoveNamespaceRequest => |m| [v1::Handle { namespace_id: m.namespace_id, weights_version: 1 }];
    LookupRequest => |m| m.queries.iter().filter_map(|query| query.handle);
    LeaseRequest, GetRequest, ReserveRequest, TouchRequest, PrefetchRequest, RemoveRequest, ListRequest, ExplainRequest,
    WatchEventsRequest, ListSessionsRequest, NoteRequest => |m| m.handle;
    ForkSessionRequest => |m| m.from.as_ref().and_then(|name| name.handle);
    OpenSessionRequest, AppendSessionRequest, SaveSessionRequest, GetSessionRequest, ManifestRequest, TokensRequest,
    TruncateSessionRequest, PinSessionRequest, UnpinSessionRequest, HintSessionRequest, RestoreSessionRequest, CloseSessionRequest,
    DeleteSessionRequest => |m| m.name.as_ref().and_then(|name| name.handle);
}

impl CommonFields for v1::PutRequest {
    fn take_context(&mut self) -> Option<v1::CallContext> {
        self.reserve.as_mut()?.take_context()
    }

    fn handles(&self) -> Vec<v1::Handle> {
        self.reserve.iter().flat_map(CommonFields::handles).collect()
    }
}

impl CommonFields for tonic::Streaming<v1::WriteRequest> {
    fn take_context(&mut self) -> Option<v1::CallContext> {
        None
    }

    fn handles(&self) -> Vec<v1::Handle> {
        Vec::new()
    }
}
