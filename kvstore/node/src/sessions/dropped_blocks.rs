//! The record that the blocks of a namespace were dropped. The archive knows blocks by their weights id and not by its version, so it
//! would return them when the same weights id returns. The record is an internal session, which all nodes have.

use kvkeep_core::session::{Declared, SessionCommand, SessionId, SessionName, SessionTable};
use kvkeep_core::{Handle, NamespaceId, Result, TenantId, WeightsVersion};

use super::group::SessionGroup;

const UNTIL_MS: &str = "until_ms";
const BEFORE_VERSION: &str = "before_weights_version";

/// The last drop of the blocks of a namespace. Without one, both fields are 0.
#[derive(Clone, Copy)]
pub(crate) struct DroppedBlocks {
    /// The blocks of all objects that were written until this time, in milliseconds since 1970.
    pub(crate) until_ms: u64,
    /// The blocks of all older weights, which a running upload may still have.
    pub(crate) before: WeightsVersion,
}

impl DroppedBlocks {
    /// Reads the record of a namespace.
    pub(crate) fn of(sessions: &SessionTable, namespace: NamespaceId) -> Self {
        let record = sessions.get(&name(namespace));
        let number = |field| record.and_then(|record| record.attributes.get(field)?.parse().ok()).unwrap_or(0u64);
        Self { until_ms: number(UNTIL_MS), before: WeightsVersion(number(BEFORE_VERSION) as u32) }
    }

    /// Records a drop. `retired` is the handle after it.
    pub(crate) async fn record(
        sessions: &SessionGroup,
        tenant: TenantId,
        retired: Handle,
        until_ms: u64,
    ) -> Result<()> {
        let until_ms = until_ms.max(Self::of(&sessions.stored(), retired.namespace).until_ms);
        let fields = [(UNTIL_MS, until_ms), (BEFORE_VERSION, retired.weights_version.0.into())];
        let attributes = fields.map(|(field, number)| (field.to_owned(), number.to_string())).into();
        let open = SessionCommand::Open {
            name: name(retired.namespace),
            tenant,
            weights_version: retired.weights_version,
            uid: rand::random::<u64>().max(1),
            declared: Declared { attributes, ..Declared::default() },
            from: None,
        };
        sessions.change(&open).await.map(|_| ())
    }
}

fn name(namespace: NamespaceId) -> SessionName {
    SessionName { namespace, id: SessionId::internal("dropped blocks") }
}
