//! Calls to the nodes that store the durable blocks of sessions.

use std::time::Duration;

use kvkeep_cluster::Patience;
use kvkeep_cluster::sessions::{Members, NotStored, PartList, ReplicaNode};
use kvkeep_core::catalogue::MemberRecord;
use kvkeep_core::session::{Session, SessionId, SessionName};
use kvkeep_core::{Digest, Error, ErrorKind, GroupId, MemberId, NamespaceId, PartId, RankId, Result, TenantId};
use kvkeep_proto::v1;
use kvkeep_proto::v1::envelope::Message;
use kvkeep_wire::convert;
use rand::seq::SliceRandom as _;

use super::Cluster;

/// Longest time in which a replica must store the blocks of an append. After it, the node goes on, but the append does not wait.
const REPLICATE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of parts that a replica must store within that time. With parts of 2 MiB, a link of 1 Gbit/s suffices.
const MAX_REPLICATED_PARTS: usize = 1024;
/// Size of a part in a message: its digest, group and rank.
const PART_BYTES: usize = 20;

pub(super) fn parts_to_proto(list: &PartList) -> v1::ReplicatedParts {
    let mut parts = Vec::with_capacity(list.ids.len() * PART_BYTES);
    for id in &list.ids {
        parts.extend(id.digest.as_bytes());
        parts.extend(id.group.0.to_le_bytes());
        parts.extend(id.rank.0.to_le_bytes());
    }
    v1::ReplicatedParts { handle: Some(convert::handle_to_proto(list.handle)), parts: parts.into() }
}

pub(crate) fn parts_from_proto(list: &v1::ReplicatedParts) -> Result<PartList> {
    let (parts, rest) = list.parts.as_chunks::<PART_BYTES>();
    if !rest.is_empty() {
        return Err(Error::new(ErrorKind::InvalidArgument, "a part has 20 bytes").with("bytes", list.parts.len()));
    }
    let id = |part: &[u8; PART_BYTES]| {
        let number = |at: usize| u16::from_le_bytes([part[at], part[at + 1]]);
        let digest = Digest::from_slice(&part[..16])?;
        Ok(PartId { digest, group: GroupId(number(16)), rank: RankId(number(18)) })
    };
    let ids = parts.iter().map(id).collect::<Result<_>>()?;
    Ok(PartList { handle: convert::handle_from_proto(list.handle)?, ids })
}

pub(crate) fn session_from_proto(session: &v1::ReplicatedSession) -> Result<SessionName> {
    let text = &session.session_id;
    let id = if session.internal { SessionId::internal(text) } else { SessionId::new(text)? };
    Ok(SessionName { namespace: NamespaceId(session.namespace_id), id })
}

impl Cluster {
    /// Lets another node store parts for a session. Returns the epoch for its acknowledgement.
    pub(crate) async fn replicate(
        &self,
        node: MemberId,
        tenant: TenantId,
        parts: &[PartList],
        patience: Patience,
    ) -> Result<u64, NotStored> {
        let is_small = parts.iter().map(|list| list.ids.len()).sum::<usize>() <= MAX_REPLICATED_PARTS;
        let mut requests: Vec<Vec<_>> = Vec::new();
        if is_small {
            requests.push(parts.iter().map(parts_to_proto).collect());
        }
        for PartList { handle, ids } in parts.iter().filter(|_| !is_small) {
            for ids in ids.chunks(MAX_REPLICATED_PARTS) {
                requests.push(vec![parts_to_proto(&PartList { handle: *handle, ids: ids.to_vec() })]);
            }
        }
        // A collection after the first request can have removed its parts, so the oldest epoch counts.
        let mut gc_epoch = u64::MAX;
        for parts in requests {
            let request = v1::ReplicateRequest { parts, source: self.member().0, session: None };
            gc_epoch = gc_epoch.min(self.ask_replica(node, tenant, request, patience).await?.gc_epoch);
        }
        Ok(gc_epoch)
    }

    /// Lets another node become a complete replica of a session. `false`: it does not know this request.
    pub(crate) async fn complete(
        &self,
        node: MemberId,
        name: &SessionName,
        session: &Session,
        patience: Patience,
    ) -> Result<bool, NotStored> {
        let internal = name.id.as_internal();
        let named = v1::ReplicatedSession {
            namespace_id: name.namespace.0,
            session_id: internal.unwrap_or(name.id.as_str()).to_owned(),
            internal: internal.is_some(),
            uid: session.uid,
        };
        let request = v1::ReplicateRequest { parts: Vec::new(), source: self.member().0, session: Some(named) };
        Ok(self.ask_replica(node, session.tenant, request, patience).await?.complete)
    }

    async fn ask_replica(
        &self,
        member: MemberId,
        tenant: TenantId,
        request: v1::ReplicateRequest,
        patience: Patience,
    ) -> Result<v1::ReplicateReply, NotStored> {
        let node = self.node(member).ok_or(NotStored::Silent)?;
        let asking = node.exchange(self, tenant, Message::Replicate(request), patience);
        let refusal = match tokio::time::timeout(REPLICATE_TIMEOUT, asking).await {
            Ok(Ok(Ok(Message::ReplicateReply(reply)))) => return Ok(reply),
            Ok(Ok(Ok(_))) => Error::new(ErrorKind::Unavailable, "its answer has the wrong type"),
            Ok(Ok(Err(refusal))) => refusal,
            Ok(Err(error)) => {
                tracing::warn!(node = %member, %error, "another node did not store a copy of durable blocks");
                return Err(NotStored::Silent);
            }
            Err(_) => Error::new(ErrorKind::Late, "it is still copying the blocks"),
        };
        tracing::warn!(node = %member, error = %refusal, "another node did not store a copy of durable blocks");
        Err(NotStored::Refused(refusal))
    }

    /// The members among these records of the catalogue, as this node sees them, in random order.
    pub(crate) fn members(&self, records: &[MemberRecord]) -> Members {
        let (now, own) = (self.now(), self.member());
        let other = |record: &MemberRecord| {
            let health = self.node(record.id).map(|node| *node.health.lock()).unwrap_or_default();
            ReplicaNode::other(record.id, record.draining, &health, now)
        };
        let mut members: Vec<_> = records.iter().filter(|r| !r.removed && r.id != own).map(other).collect();
        let leaves = records.iter().any(|record| record.id == own && (record.draining || record.removed));
        members.push(ReplicaNode::own(own, leaves, *self.status.lock()));
        members.shuffle(&mut rand::rng());
        Members(members)
    }

    /// Time since the last heartbeat of a node. `None`: it has sent none since the start of this node.
    pub(crate) fn silent_for(&self, member: MemberId) -> Option<Duration> {
        self.node(member)?.health.lock().silent_for(self.now())
    }

    /// This node has reported all durable blocks that it has lost.
    pub(crate) fn set_checked(&self) {
        self.status.lock().checked = true;
        // This sends the next heartbeat at once.
        self.advertised.send_modify(|_| {});
    }
}

#[cfg(test)]
mod tests {
    use kvkeep_core::{Handle, NamespaceId, WeightsVersion};

    use super::*;

    #[test]
    fn a_list_of_parts_reads_back_as_it_was_sent() {
        let handle = Handle { namespace: NamespaceId(3), weights_version: WeightsVersion(4) };
        let id = |n: u8| PartId {
            digest: Digest::from_slice(&[n; 16]).unwrap(),
            group: GroupId(300),
            rank: RankId(n.into()),
        };
        let list = PartList { handle, ids: vec![id(1), id(2)] };
        let mut sent = parts_to_proto(&list);
        let read = parts_from_proto(&sent).unwrap();
        assert_eq!((read.handle, read.ids), (list.handle, list.ids));
        sent.parts.truncate(39);
        assert!(parts_from_proto(&sent).is_err());
    }
}
