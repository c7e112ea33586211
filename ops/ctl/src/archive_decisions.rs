//! `archive accept-loss` and `archive take-over`: the decisions that a server leaves to its operator.

use serde_json::json;

use crate::confirm::{Consent, report_dry_run};
use crate::failure::{Failure, Outcome};
use crate::server::Server;
use crate::units::counted;

pub async fn accept_loss(server: &Server, id: Option<&str>, consent: Consent) -> Outcome {
    let admin = server.client.admin();
    let mut continued = 0;
    let mut deleted = 0;
    if id == Some("") {
        return Err(Failure::usage("the id is empty: name a session, or pass --all"));
    }
    let action = async {
        let lost = counted(admin.archive(&server.call).await?.lost_sessions, "archived session", "archived sessions");
        let all = format!("{lost}, and of the damaged ones that `kvkeep fsck` lists");
        Ok(format!("give up the lost data of {}", id.map_or(all, |id| format!("the session {id:?}"))))
    };
    if !consent.allows(server.out, action).await? {
        return Ok(());
    }
    loop {
        let reply = admin.accept_loss(id, &server.long_call()).await?;
        continued += reply.continued_sessions;
        deleted += reply.deleted_sessions;
        if !reply.more {
            if continued + deleted == 0 && !server.out.json {
                eprintln!("nothing was given up: `kvkeep archive fsck` shows the ids or folders of lost sessions");
            }
            return server
                .out
                .print("archive_accept_loss", json!({ "continued_sessions": continued, "deleted_sessions": deleted }));
        }
    }
}

pub async fn take_over(server: &Server, consent: Consent) -> Outcome {
    let admin = server.client.admin();
    let status = admin.archive(&server.call).await?;
    let action = async {
        let sessions = counted(status.sessions, "session", "sessions");
        Ok(format!("take the archive with {sessions} from its owner, whose pending changes are then never uploaded"))
    };
    if status.ownership != "owner" && !consent.allows(server.out, action).await? {
        return Ok(());
    }
    if consent.dry_run {
        return report_dry_run(server.out, "lose nothing, because this cluster owns the archive already");
    }
    admin.take_over_archive(&server.long_call()).await?;
    server.out.print("archive_take_over", json!({ "ownership": admin.archive(&server.call).await?.ownership }))
}

/// Fails if sessions have vanished from the archive, which no list of it shows.
pub async fn check_nothing_lost(server: &Server) -> Outcome {
    match server.client.admin().archive(&server.call).await?.lost_sessions {
        0 => Ok(()),
        lost => Err(Failure::damaged(format!("{} lost or diverged", counted(lost, "session is", "sessions are")))
            .advise("`kvkeep archive fsck` shows more")),
    }
}
