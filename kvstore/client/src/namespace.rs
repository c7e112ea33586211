//! A namespace and the simple calls on its blocks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvkeep_core::confidential::may_travel_plain;
use kvkeep_core::ids::LeaseId;
use kvkeep_core::{Handle, KvLayout, NamespaceId, PartStatus, RequestId, Tier};
use kvkeep_proto::v1;

use crate::call::Call;
use crate::client::Client;
use crate::convert;
use crate::error::Result;
use crate::process::fresh_instance;
use crate::started_call::StartedCall;

/// A registered namespace with the weights version at the time of its registration. Clones are cheap.
#[derive(Clone)]
pub struct Namespace {
    /// Number and weights version of the namespace. Every call contains it.
    pub handle: Handle,
    /// Whether the registration created the namespace.
    pub created: bool,
    /// Whether the stored KV cache was computed with the same weights. If not, call [`Self::update_weights`] or use
    /// another namespace.
    pub weights_current: bool,
    /// Weights id of the stored KV cache.
    pub weights_id: String,
    pub(crate) client: Client,
    /// Whether puts may bypass TLS. They never do if the layout is unknown.
    pub(crate) may_travel_plain: bool,
    /// The only start of the server that may store blocks under this handle. `None`: any.
    pub(crate) only_epoch: Option<u64>,
}

/// A granted lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    /// Id of the lease.
    pub id: LeaseId,
    /// Time after which the lease ends, counted from the answer of the server.
    pub ttl: Duration,
    /// Number of leased blocks.
    pub blocks: u32,
}

impl Lease {
    pub(crate) fn from_proto(lease: v1::GrantedLease) -> Option<Self> {
        Some(Self {
            id: convert::lease_from_proto(lease.lease_id)?,
            ttl: Duration::from_millis(u64::from(lease.ttl_ms)),
            blocks: lease.blocks,
        })
    }
}

impl Namespace {
    /// Returns the client of this namespace.
    pub fn client(&self) -> &Client {
        &self.client
    }

    pub(crate) fn wire_handle(&self) -> Option<v1::Handle> {
        Some(convert::handle_to_proto(self.handle))
    }

    /// Returns the handle for a put. After a restart from an older copy of the catalogue, it can belong to another namespace, which must
    /// not get these bytes. `None` makes the server refuse the put.
    pub(crate) fn handle_for_put(&self) -> Option<v1::Handle> {
        self.wire_handle().filter(|_| self.only_epoch.is_none_or(|epoch| epoch == self.client.server_epoch()))
    }

    /// Switches the namespace to new weights and returns it with its new weights version. Fails if another client
    /// switched it first. Calls with the old handle return misses from then on.
    pub async fn update_weights(&self, weights_id: &str, call: &Call) -> Result<Namespace> {
        let request = |ctx| v1::UpdateWeightsRequest {
            ctx: Some(ctx),
            from: self.wire_handle(),
            weights_id: weights_id.to_owned(),
        };
        let reply = self.client.shared.unary(call, request).await?;
        Ok(Namespace {
            handle: convert::handle_from_proto(reply.handle)?,
            created: false,
            weights_current: true,
            weights_id: weights_id.to_owned(),
            ..self.clone()
        })
    }

    /// Stores `value` as a note of the namespace unless the note exists, and returns the stored value. Without a value, or with the
    /// role `read`, it only reads. A note is durable, and lasts until the weights change or the namespace is removed.
    ///
    /// # Errors
    /// `invalid_argument` unless the name has 1 to 64 bytes; `too_large` for a value above 960 bytes or the 65th note;
    /// `stale_weights`; `version` if the server does not support notes.
    pub async fn note(&self, name: &str, value: Option<&str>, call: &Call) -> Result<Option<String>> {
        let request = |ctx| v1::NoteRequest {
            ctx: Some(ctx),
            handle: self.wire_handle(),
            name: name.to_owned(),
            value: value.map(str::to_owned),
            list: false,
        };
        Ok(self.client.shared.unary(call, request).await?.value)
    }

    /// Returns all notes of the namespace. Fails unless the server has the feature `backup`.
    pub async fn notes(&self, call: &Call) -> Result<BTreeMap<String, String>> {
        let request =
            |ctx| v1::NoteRequest { ctx: Some(ctx), handle: self.wire_handle(), list: true, ..Default::default() };
        Ok(self.client.shared.unary(call, request).await?.notes.into_iter().collect())
    }

    /// Leases blocks, or extends the lease of the same request id. Without `ttl`, the server's default applies. Returns
    /// the status of each block, and the lease if at least one block is leased.
    pub async fn lease(
        &self,
        keys: &[Bytes],
        ttl: Option<Duration>,
        call: &Call,
    ) -> Result<(Option<Lease>, Vec<PartStatus>)> {
        if keys.len() <= self.batch() {
            return self.lease_call(0, keys, ttl, call).await;
        }
        let mut call = call.clone();
        if call.request_id.as_bytes().is_empty() {
            // The calls of one request extend the same lease.
            call.request_id = RequestId::new(&fresh_instance().0)?;
        }
        let started = StartedCall::with_default(&call, self.client.config().deadline);
        let (mut all, mut statuses) = (None::<Lease>, Vec::with_capacity(keys.len()));
        for keys in keys.chunks(self.batch()) {
            let (lease, some) = match self.lease_call(0, keys, ttl, &started.rest()).await {
                Ok(leased) => leased,
                // The caller must get the lease of the first blocks, to release it.
                Err(_) if all.is_some() => break,
                Err(e) => return Err(e),
            };
            if let Some(lease) = lease {
                if all.is_some_and(|before| before.id != lease.id) {
                    // The lease of the first blocks has ended in between.
                    (all, statuses) = (None, vec![PartStatus::Miss; statuses.len()]);
                }
                all = Some(Lease { blocks: lease.blocks + all.map_or(0, |before| before.blocks), ..lease });
            }
            statuses.extend(some);
        }
        statuses.resize(keys.len(), PartStatus::Miss);
        Ok((all, statuses))
    }

    /// Renews a lease. Fails with `expired` if it has ended.
    pub async fn renew(&self, lease: LeaseId, ttl: Option<Duration>, call: &Call) -> Result<Option<Lease>> {
        Ok(self.lease_call(lease.0, &[], ttl, call).await?.0)
    }

    async fn lease_call(
        &self,
        lease_id: u64,
        keys: &[Bytes],
        ttl: Option<Duration>,
        call: &Call,
    ) -> Result<(Option<Lease>, Vec<PartStatus>)> {
        let request = |ctx| v1::LeaseRequest {
            ctx: Some(ctx),
            lease_id,
            handle: self.wire_handle(),
            keys: keys.to_vec(),
            ttl_ms: ttl.map_or(0, convert::millis_to_proto),
        };
        match self.client.shared.call(call, request).await {
            Ok(reply) => Ok((reply.lease.and_then(Lease::from_proto), convert::statuses_from_proto(&reply.statuses))),
            Err(e) => self.client.shared.miss(e).map(|_| (None, vec![PartStatus::Miss; keys.len()])),
        }
    }

    /// Ends leases of this client. Can be repeated safely.
    pub async fn release(&self, leases: &[LeaseId], requests: &[RequestId], call: &Call) -> Result<u32> {
        self.client.release(leases, requests, call).await
    }

    /// Counts as an access to each block without reading it. Returns the number of cached blocks.
    pub async fn touch(&self, keys: &[Bytes], call: &Call) -> Result<u32> {
        let started = StartedCall::with_default(call, self.client.config().deadline);
        let (mut touched, mut rest) = (0, keys);
        while !rest.is_empty() {
            let keys = self.client.shared.hello().fitting(rest);
            rest = &rest[keys.len()..];
            let request = |ctx| v1::TouchRequest { ctx: Some(ctx), handle: self.wire_handle(), keys: keys.to_vec() };
            let reply = self.client.shared.call(&started.rest(), request).await;
            match reply {
                Ok(reply) => touched += reply.touched,
                Err(e) => drop(self.client.shared.miss(e)?),
            }
        }
        Ok(touched)
    }

    /// Loads blocks into a faster tier in the background. Returns at once how many were started, already there, or
    /// refused.
    pub async fn prefetch(&self, keys: &[Bytes], to: Tier, call: &Call) -> Result<v1::PrefetchReply> {
        let started = StartedCall::new(call);
        let mut sum = v1::PrefetchReply::default();
        for keys in keys.chunks(self.batch()) {
            let request = |ctx| v1::PrefetchRequest {
                ctx: Some(ctx),
                handle: self.wire_handle(),
                keys: keys.to_vec(),
                to: convert::tier_to_proto(to),
            };
            let reply = self.client.shared.unary(&started.rest(), request).await?;
            sum.started += reply.started;
            sum.already += reply.already;
            sum.refused += reply.refused;
        }
        Ok(sum)
    }

    /// Deletes blocks. They cannot be read any more. If a block is leased or being read, its memory is freed later.
    pub async fn remove(&self, keys: &[Bytes], call: &Call) -> Result<v1::RemoveReply> {
        let started = StartedCall::new(call);
        let mut sum = v1::RemoveReply::default();
        for keys in keys.chunks(self.batch()) {
            let request = |ctx| v1::RemoveRequest { ctx: Some(ctx), handle: self.wire_handle(), keys: keys.to_vec() };
            let reply = self.client.shared.unary(&started.rest(), request).await?;
            sum.removed += reply.removed;
            sum.absent += reply.absent;
            sum.held += reply.held;
        }
        Ok(sum)
    }

    /// Returns one page of the blocks whose key starts with `prefix`. `page_token` is empty for the first page, and
    /// then the `next_page_token` of the previous one, until that is empty. With `page_size` 0, the server chooses the
    /// size.
    pub async fn list_page(
        &self,
        prefix: &Bytes,
        page_token: &Bytes,
        page_size: u32,
        call: &Call,
    ) -> Result<v1::ListReply> {
        let request = |ctx| v1::ListRequest {
            ctx: Some(ctx),
            handle: self.wire_handle(),
            key_prefix: prefix.clone(),
            page_token: page_token.clone(),
            page_size,
        };
        self.client.shared.unary(call, request).await
    }

    /// Returns the first `limit` blocks whose key starts with `prefix`, and whether there are more.
    pub async fn list(&self, prefix: &Bytes, limit: usize, call: &Call) -> Result<(Vec<v1::BlockInfo>, bool)> {
        let started = StartedCall::new(call);
        let (mut blocks, mut keys, mut token) = (Vec::new(), std::collections::HashSet::new(), Bytes::new());
        loop {
            let want = u32::try_from(limit - blocks.len()).unwrap_or(u32::MAX);
            let page = self.list_page(prefix, &token, want, &started.rest()).await?;
            // The server can list a block more than once.
            blocks.extend(page.blocks.into_iter().filter(|block| keys.insert(block.key.clone())));
            token = page.next_page_token;
            let more = !token.is_empty() || blocks.len() > limit;
            blocks.truncate(limit);
            if blocks.len() == limit || !more {
                return Ok((blocks, more));
            }
        }
    }

    /// Explains why a block is cached or not.
    pub async fn explain(&self, key: &Bytes, call: &Call) -> Result<v1::ExplainReply> {
        let request = |ctx| v1::ExplainRequest {
            ctx: Some(ctx),
            handle: self.wire_handle(),
            key: key.clone(),
            request_id: Bytes::new(),
        };
        self.client.shared.unary(call, request).await
    }

    /// Returns the maximum number of keys per call, at least 1.
    pub(crate) fn batch(&self) -> usize {
        self.client.hello().limits.max_batch_keys.max(1)
    }
}

impl Client {
    /// Registers a namespace, and creates it if it is new. Fails with `layout_mismatch` if the name exists with another
    /// layout. Check [`Namespace::weights_current`] before reading or writing.
    pub async fn register_namespace(&self, name: &str, layout: &KvLayout, weights_id: &str) -> Result<Namespace> {
        self.register_as(name, layout, weights_id, false).await
    }

    /// As [`Self::register_namespace`], for a namespace from a backup. An administrator can also create that of a private session.
    pub async fn restore_namespace(&self, name: &str, layout: &KvLayout, weights_id: &str) -> Result<Namespace> {
        self.register_as(name, layout, weights_id, true).await
    }

    async fn register_as(
        &self,
        name: &str,
        layout: &KvLayout,
        weights_id: &str,
        from_backup: bool,
    ) -> Result<Namespace> {
        let wire_format = convert::layout_to_proto(layout);
        let request = |ctx| v1::RegisterNamespaceRequest {
            ctx: Some(ctx),
            name: name.to_owned(),
            layout: Some(wire_format.clone()),
            from_backup,
            weights_id: weights_id.to_owned(),
        };
        let reply = self.shared.unary(&Call::default(), request).await?;
        Ok(Namespace {
            handle: convert::handle_from_proto(reply.handle)?,
            created: reply.created,
            weights_current: reply.weights_current,
            weights_id: reply.weights_id,
            client: self.clone(),
            may_travel_plain: may_travel_plain(name, layout),
            only_epoch: None,
        })
    }

    /// Removes a namespace of this tenant, or of any tenant with the admin right. Its blocks and sessions are deleted
    /// in the background. An engine that still uses it registers a new, empty one.
    ///
    /// Fails with `conflict` if the namespace has durable blocks or sessions, unless `force` is set.
    pub async fn remove_namespace(&self, id: NamespaceId, force: bool, call: &Call) -> Result<()> {
        self.shared.unary(call, |ctx| v1::RemoveNamespaceRequest { ctx: Some(ctx), namespace_id: id.0, force }).await?;
        Ok(())
    }

    /// Returns a namespace for a handle from another source, such as another process of the engine. This does not
    /// contact the server, so the first call fails if the handle is invalid.
    pub fn attach(&self, handle: Handle) -> Namespace {
        Namespace {
            handle,
            created: false,
            weights_current: true,
            weights_id: String::new(),
            client: self.clone(),
            may_travel_plain: false,
            only_epoch: None,
        }
    }
}
