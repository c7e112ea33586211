//! `session restore`.

use std::time::{Duration, Instant};

use kvkeep_client::Sessions;
use kvkeep_client::sessions::{MissingRun, Restore, Restored};
use kvkeep_core::MissReason;

use crate::failure::{Failure, Outcome};
use crate::output::fields;
use crate::server::Server;
use crate::sessions::args::RestoreArgs;
use crate::sessions::bar::Bar;
use crate::show;
use crate::units::counted;

/// Pause between two calls of a long restore.
const PAUSE: Duration = Duration::from_millis(100);
/// Shortest deadline of a call, which leaves the server time to say what it has loaded.
const MIN_CALL: Duration = Duration::from_secs(1);

/// `session restore`
pub async fn run(server: &Server, sessions: &Sessions, args: &RestoreArgs) -> Outcome {
    let (id, tier) = (&args.session.id, args.tier);
    let began = Instant::now();
    let until = began + args.wait_s;
    let bar = Bar::new(server.out);
    let restored = loop {
        // The server limits the time of a call. Another call loads the blocks that are left.
        let left = until.saturating_duration_since(Instant::now()).max(MIN_CALL);
        let call = server.call.clone().within(left);
        let mut restoring = sessions.restore(id, &Restore { tier, lease: None }, &call).await?;
        while let Some(p) = restoring.progress().await? {
            bar.at("restore", p.blocks, p.total_blocks, p.bytes);
        }
        let restored = restoring.finish().await?;
        if !restored.late || Instant::now() + PAUSE >= until {
            break restored;
        }
        tokio::time::sleep(PAUSE).await;
    };
    drop(bar);
    let p = restored.progress;
    let run = |run: &MissingRun| fields!(run => first_block, blocks: run.count, reason: run.reason.map(MissReason::word), why);
    let result = fields!(restored =>
        session_id: id,
        tier: tier,
        blocks: p.blocks,
        total_blocks: p.total_blocks,
        bytes: p.bytes,
        total_bytes: p.total_bytes,
        usable_blocks, compute_from_token, tokens, weights_current, late,
        whole: restored.is_whole(),
        missing: show::list(&restored.missing, run),
        ms: began.elapsed().as_millis() as u64,
    );
    server.out.print("session_restore", result)?;
    match verdict(&restored) {
        None => Ok(()),
        Some(why) => Err(Failure::failed(why).advise("`kvkeep session explain ID` shows the reasons")),
    }
}

/// Returns the reason if the session was not restored completely.
fn verdict(r: &Restored) -> Option<String> {
    let p = r.progress;
    let missing: u64 = r.missing.iter().map(|run| run.count).sum();
    if r.is_whole() {
        None
    } else if !r.weights_current {
        Some("the model weights have changed since: the blocks cannot be used, but the token ids can".to_owned())
    } else if missing > 0 {
        let missing = counted(missing, "block is", "blocks are");
        Some(format!("{missing} missing: compute from token {}", r.compute_from_token))
    } else if r.late {
        let (up, all) = (p.blocks, p.total_blocks);
        Some(format!("only {up} of {all} blocks were loaded in time: repeat the command, or increase --wait-s"))
    } else {
        let (up, all) = (p.blocks, p.total_blocks);
        Some(format!(
            "DRAM is full: it has {up} of {all} blocks, and gets read the others from NVMe. Raise dram.bytes to load all"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvkeep_client::sessions::Progress;

    #[test]
    fn the_verdict_names_what_stands_in_the_way() {
        let whole = Restored {
            progress: Progress { blocks: 4, total_blocks: 4, bytes: 40, total_bytes: 40 },
            usable_blocks: 4,
            compute_from_token: 64,
            tokens: 64,
            missing: Vec::new(),
            weights_current: true,
            late: false,
            lease: None,
        };
        assert_eq!(verdict(&whole), None);
        let run = MissingRun { first_block: 2, count: 2, reason: Some(MissReason::Evicted), why: "evicted".into() };
        let progress = Progress { blocks: 2, ..whole.progress };
        let holed = Restored { missing: vec![run], compute_from_token: 32, progress, ..whole.clone() };
        assert_eq!(verdict(&holed).as_deref(), Some("2 blocks are missing: compute from token 32"));
        let late = Restored { late: true, progress, ..whole.clone() };
        assert!(verdict(&late).is_some_and(|v| v.starts_with("only 2 of 4 blocks were loaded in time")));
        let stale = Restored { weights_current: false, ..whole };
        assert!(verdict(&stale).is_some_and(|v| v.contains("weights have changed")));
    }
}
