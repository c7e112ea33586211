//! The time to live of the [branches](kvkeep_lifecycle::branches) of a session.

use kvkeep_core::Result;
use kvkeep_core::session::{Declared, SessionChange, SessionCommand, SessionName, SessionOutcome};
use kvkeep_lifecycle::branches::{is_emptied, stored};

use super::group::SessionGroup;

/// Gives the branches of a session its time to live. Otherwise they would expire after the one that they have inherited.
pub(super) async fn share_ttl(group: &SessionGroup, session: &SessionName, ttl_ms: u64) -> Result<()> {
    let (branches, since) = {
        let table = group.stored();
        (stored(&table, session), table.last_departure())
    };
    for (name, branch) in
        branches.into_iter().filter(|(name, branch)| branch.ttl_ms != ttl_ms && !is_emptied(name, branch))
    {
        let open = SessionCommand::Open {
            name: name.clone(),
            tenant: branch.tenant,
            weights_version: branch.weights_version,
            uid: rand::random::<u64>().max(1),
            declared: Declared { ttl_ms, ..Declared::default() },
            from: None,
        };
        if group.change(&open.entering_since(since)).await? != SessionOutcome::Moved && !branch.open {
            group.change(&SessionCommand::Set { name, change: SessionChange::Open(false) }).await?;
        }
    }
    Ok(())
}
