//! Requests that register, change and remove namespaces.

use std::sync::Arc;

use bytes::Bytes;
use kvkeep_core::catalogue::NamespaceRecord;
use kvkeep_core::{Error, ErrorKind, NamespaceId, Result, Role};
use kvkeep_proto::v1;
use kvkeep_store::BlockStore;
use kvkeep_store::namespaces::SYSTEM_PREFIX;
use kvkeep_wire::convert;

use super::{ApiCall, check_printable};
use crate::archive::{ArchiveTier, Removals};
use crate::catalogue::Registry;
use crate::catalogue::namespaces::Namespaces;
use crate::clients::auth::Authenticator;
use crate::config::Config;
use crate::sessions::notes::Notes;
use crate::sessions::{Sessions, is_private};

/// Serves the requests about namespaces, tenants and their keys.
pub(crate) struct CatalogueApi {
    pub config: Arc<Config>,
    pub blocks: Arc<BlockStore>,
    pub catalogue: Arc<Registry>,
    pub namespaces: Arc<Namespaces>,
    pub sessions: Arc<Sessions>,
    pub archive: Option<Arc<ArchiveTier>>,
    pub removals: Arc<Removals>,
    pub auth: Arc<Authenticator>,
}

impl CatalogueApi {
    /// Opens a namespace. If it does not exist, it is created, which needs the role `write`.
    pub async fn register_namespace(
        &self,
        call: &ApiCall,
        request: v1::RegisterNamespaceRequest,
    ) -> Result<v1::RegisterNamespaceReply> {
        if request.name.starts_with(SYSTEM_PREFIX) {
            let message = "names that begin with system/ belong to the server: choose another name";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("name", request.name));
        }
        let layout = convert::layout_from_proto(request.layout)?;
        let texts = [&request.name, &request.weights_id, &layout.model, &layout.dtype, &layout.memory_layout];
        check_printable(texts.into_iter().map(String::as_str))?;
        let is_known = |n: &Arc<NamespaceRecord>| n.tenant == call.caller.tenant && n.name == request.name;
        let cannot_create = || !call.role.includes(Role::Write) && !self.blocks.views.all().iter().any(is_known);
        self.catalogue.catch_up_if(cannot_create()).await?;
        if cannot_create() {
            let message = "the namespace does not exist, and creating it needs a token with the role write";
            return Err(Error::new(ErrorKind::Denied, message).with("name", request.name).with("role", call.role));
        }
        let may_be_private = request.from_backup && call.role == Role::Admin && self.namespaces.keys.is_some();
        if is_private(&request.name) && !may_be_private && !self.blocks.views.all().iter().any(is_known) {
            let message = "names of this form belong to private sessions: choose another name";
            return Err(Error::new(ErrorKind::InvalidArgument, message).with("name", request.name));
        }
        let registered =
            self.namespaces.register_namespace(call.caller, request.name, layout, request.weights_id).await?;
        let n = &registered.namespace;
        Ok(v1::RegisterNamespaceReply {
            handle: Some(convert::handle_to_proto(n.handle())),
            created: registered.created,
            fingerprint: Bytes::copy_from_slice(&n.fingerprint.0),
            weights_id: n.weights_id.clone(),
            weights_current: registered.weights_current,
        })
    }

    /// Begins a new weights version of a namespace, because the weights have changed.
    pub async fn update_weights(
        &self,
        call: &ApiCall,
        request: v1::UpdateWeightsRequest,
    ) -> Result<v1::UpdateWeightsReply> {
        check_printable([&*request.weights_id])?;
        let from = convert::handle_from_proto(request.from)?;
        let handle = self.removals.update_weights(call.caller, from, request.weights_id).await?;
        Ok(v1::UpdateWeightsReply { handle: Some(convert::handle_to_proto(handle)) })
    }

    /// Returns a note of a namespace. If it does not exist, a client with the role `write` can set it.
    pub async fn note(&self, call: &ApiCall, request: v1::NoteRequest) -> Result<v1::NoteReply> {
        let handle = convert::handle_from_proto(request.handle)?;
        self.blocks.namespace_of(call.caller, handle)?;
        check_printable([&*request.name])?;
        let value = request.value.as_deref().filter(|_| call.role.includes(Role::Write));
        let notes = Notes { sessions: &self.sessions.group, catalogue: &self.catalogue };
        if request.list {
            return Ok(v1::NoteReply { value: None, notes: notes.list(handle).await?.into_iter().collect() });
        }
        let value = notes.get_or_set(call.caller.tenant, handle, &request.name, value).await?;
        Ok(v1::NoteReply { value, ..Default::default() })
    }

    /// Removes a namespace of the caller. With the role `admin`, it can belong to any tenant.
    pub async fn remove_namespace(
        &self,
        call: &ApiCall,
        request: v1::RemoveNamespaceRequest,
    ) -> Result<v1::RemoveNamespaceReply> {
        let id = NamespaceId(request.namespace_id);
        let any = self.blocks.views.any(id).filter(|_| call.role == Role::Admin);
        let owner = any.map_or(call.caller.tenant, |namespace| namespace.tenant);
        self.removals.remove_namespace(owner, id, request.force).await?;
        Ok(v1::RemoveNamespaceReply {})
    }
}
