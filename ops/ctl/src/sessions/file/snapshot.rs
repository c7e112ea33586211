//! Reads one state of a session that clients may be changing: everything except the bytes of its blocks.

use kvkeep_client::ErrorKind::Refused;
use kvkeep_client::sessions::{ManifestBlock, Tokens};
use kvkeep_client::{Call, SessionInfo, Sessions};
use kvkeep_core::{Digest, Error, ErrorKind};

use super::tar_file::within_limits;
use crate::failure::{Failure, Outcome};

/// How often a step is repeated because clients have changed the session.
pub const MAX_CHANGES: usize = 32;

pub struct SessionSnapshot {
    pub info: SessionInfo,
    /// Fewer than the session has if some cannot be read.
    pub tokens: Tokens,
    pub digests: Vec<Digest>,
    /// The ids of its branches, the oldest one first.
    pub branches: Vec<String>,
}

impl SessionSnapshot {
    /// Reads again if a client edits the session meanwhile. Appends do not disturb it.
    pub async fn take(sessions: &Sessions, id: &str, call: &Call) -> Outcome<Self> {
        Ok(Self::take_with_blocks(sessions, id, call).await?.0)
    }

    /// Also returns the keys and states of its blocks, unless the server is too old to read them at a revision.
    pub async fn take_with_blocks(
        sessions: &Sessions,
        id: &str,
        call: &Call,
    ) -> Outcome<(Self, Option<Vec<ManifestBlock>>)> {
        for _ in 0..MAX_CHANGES {
            let info = sessions.get(id, call).await?;
            within_limits(info.blocks, info.tokens)?;
            // An edit makes a branch, so the reads that would notice it come afterwards.
            let branches = branch_ids(sessions, id, call).await?;
            let at = sessions.at(id, info.revision());
            let read =
                async { Ok::<_, kvkeep_client::Error>((at.tokens(0, None, call).await?, at.manifest(call).await?)) };
            match read.await {
                Ok((tokens, blocks)) => {
                    let digests = blocks.iter().map(|block| block.digest).collect();
                    return Ok((Self { info, tokens, digests, branches }, Some(blocks)));
                }
                Err(error) if error.kind() == Refused(ErrorKind::Conflict) => {}
                Err(error) if error.kind() == Refused(ErrorKind::Config) => {
                    return Ok((Self::take_from_old_server(sessions, id, call).await?, None));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(keeps_changing())
    }

    /// Servers up to 0.5 have no revisions. A reading is then valid if the session did not change meanwhile, or, since appends may never
    /// pause for that long, if the readings before and after it show that the session only grew.
    async fn take_from_old_server(sessions: &Sessions, id: &str, call: &Call) -> Outcome<Self> {
        let mut info = sessions.get(id, call).await?;
        let mut previous: Option<Self> = None;
        let mut grew_before = false;
        for _ in 0..MAX_CHANGES {
            let reading = Self::read(sessions, info, call).await?;
            info = sessions.get(id, call).await?;
            if revision(&info) == revision(&reading.info) {
                return Ok(reading);
            }
            match previous.filter(|previous| reading.continues(previous)) {
                Some(middle) if grew_before => return Ok(middle),
                continued => grew_before = continued.is_some(),
            }
            previous = Some(reading);
        }
        Err(keeps_changing())
    }

    async fn read(sessions: &Sessions, info: SessionInfo, call: &Call) -> Outcome<Self> {
        within_limits(info.blocks, info.tokens)?;
        let branches = branch_ids(sessions, &info.id, call).await?;
        let mut tokens = sessions.tokens_all(&info.id, call).await?;
        tokens.ids.truncate(info.tokens as usize);
        tokens.content.retain(|part| part.first_token < info.tokens);
        let blocks = sessions.manifest_all(&info.id, call).await?;
        let digests = blocks.iter().take(info.blocks as usize).map(|block| block.digest).collect();
        Ok(Self { info, tokens, digests, branches })
    }

    fn continues(&self, earlier: &Self) -> bool {
        self.info.uid == earlier.info.uid
            && self.info.handle == earlier.info.handle
            && self.digests.len() as u64 == self.info.blocks
            && (self.tokens.ids.len() as u64 == self.info.tokens || self.tokens.damaged)
            && self.branches == earlier.branches
            && self.digests.starts_with(&earlier.digests)
            && self.tokens.ids.starts_with(&earlier.tokens.ids)
            && self.tokens.content.starts_with(&earlier.tokens.content)
    }
}

async fn branch_ids(sessions: &Sessions, id: &str, call: &Call) -> Outcome<Vec<String>> {
    let is_branch = kvkeep_branch_ids::prefix_in(id).is_some();
    let branches = if is_branch { Vec::new() } else { sessions.branches(id, call).await? };
    Ok(branches.into_iter().rev().map(|branch| branch.id).collect())
}

/// Identifies the blocks and token ids of a session, because only an append makes it longer.
pub fn revision(info: &SessionInfo) -> String {
    let SessionInfo { uid, handle, appends, blocks, tokens, .. } = info;
    format!("{uid:016x}-{}-{appends}-{blocks}-{tokens}", handle.weights_version.0)
}

pub fn keeps_changing() -> Failure {
    Error::new(ErrorKind::Conflict, "clients rewrite the session faster than it can be read").into()
}
