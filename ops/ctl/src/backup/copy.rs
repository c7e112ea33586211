//! Writes a session and its branches into a backup.

use kvkeep_client::Sessions;
use kvkeep_client::convert::layout_from_proto;
use kvkeep_client::proto::NamespaceInfo;
use kvkeep_core::{Durability, MissReason};

use super::block_reader::BlockReader;
use super::folder::BackupFolder;
use super::index::SessionEntry;
use super::listing::unless_gone;
use super::report::{BackupProgress, CopiedSession};
use crate::failure::{Failure, Outcome};
use crate::key::KeyArg;
use crate::server::Server;
use crate::sessions::bar::Bar;
use crate::sessions::file::export::{describe, write_tokens};
use crate::sessions::file::import::verified_content;
use crate::sessions::file::snapshot::{MAX_CHANGES, SessionSnapshot, keeps_changing, revision};
use crate::sessions::file::tar_file::{Block, Manifest, Writer};

/// Writes sessions of one namespace.
pub struct SessionCopier<'a> {
    pub server: &'a Server,
    pub folder: &'a BackupFolder,
    pub progress: &'a BackupProgress,
    pub namespace: &'a NamespaceInfo,
    pub sessions: Sessions,
    pub allow_missing: bool,
}

/// A file in the backup.
struct CopiedFile {
    entry: SessionEntry,
    copied: CopiedSession,
    /// The branches that the session had in the state of the file.
    branches: Vec<String>,
}

impl SessionCopier<'_> {
    /// Returns `None` if the session was deleted.
    pub async fn copy(&self, id: &str) -> Outcome<Option<(SessionEntry, Vec<CopiedSession>)>> {
        'session: for _ in 0..MAX_CHANGES {
            let Some(mut session) = unless_gone(self.copy_one(id).await)? else { return Ok(None) };
            let mut copied = vec![session.copied];
            for id in &session.branches {
                // The session may have absorbed a branch that is gone, and then only its new state has that conversation.
                let Some(branch) = unless_gone(self.copy_one(id).await)? else { continue 'session };
                session.entry.branches.push(branch.entry);
                copied.push(branch.copied);
            }
            return Ok(Some((session.entry, copied)));
        }
        Err(keeps_changing())
    }

    async fn copy_one(&self, id: &str) -> Outcome<CopiedFile> {
        let snapshot = SessionSnapshot::take(&self.sessions, id, &self.server.call).await?;
        let entry = entry_of(&snapshot);
        if let Some(copied) = self.earlier_file(&entry, &snapshot) {
            return Ok(CopiedFile { entry, copied, branches: snapshot.branches });
        }
        let NamespaceInfo { tenant, name, layout, weights_id, .. } = self.namespace.clone();
        let mut manifest = Manifest::new(name, layout_from_proto(layout)?, weights_id, describe(&snapshot.info));
        let (file, mut writer) = self.folder.new_file()?;
        let snapshot = self.follow(snapshot, &mut manifest, &mut writer).await?;
        let readable = snapshot.tokens.ids.len() as u64;
        if readable < snapshot.info.tokens && !self.allow_missing {
            return Err(Failure::damaged(format!("no node that answers has the token ids of {id} from {readable} on")));
        }
        let entry = entry_of(&snapshot);
        manifest.session = describe(&snapshot.info);
        manifest.revision.clone_from(&entry.revision);
        write_tokens(snapshot.tokens, &mut manifest, &mut writer)?;
        writer.finish(&manifest)?;
        self.folder.keep(file, &tenant, &manifest)?;
        Ok(CopiedFile { entry, copied: CopiedSession::of(&manifest, manifest.usable()), branches: snapshot.branches })
    }

    /// Counts the file of an earlier attempt, if it is intact and holds all of this state.
    fn earlier_file(&self, entry: &SessionEntry, snapshot: &SessionSnapshot) -> Option<CopiedSession> {
        let file = self.folder.session(&self.namespace.tenant, &self.namespace.name, entry).ok()?;
        let mut copied = CopiedSession::of(&file.manifest, file.manifest.usable());
        copied.totals.continued_sessions = 1;
        let is_reusable = self.has_valid_blocks(snapshot)
            && file.manifest.session == describe(&snapshot.info)
            && copied.totals.missing_blocks + copied.totals.lost_tokens == 0
            && verified_content(&file, false, &Bar::hidden()).is_ok();
        is_reusable.then_some(copied)
    }

    fn has_valid_blocks(&self, snapshot: &SessionSnapshot) -> bool {
        snapshot.info.weights_current && snapshot.info.handle == self.sessions.namespace().handle
    }

    /// Writes the blocks, and returns the state to which they belong. If a client replaces the end of the session meanwhile, this
    /// continues where the two states part, so that a long session is finished even if every turn edits it.
    async fn follow(
        &self,
        mut snapshot: SessionSnapshot,
        manifest: &mut Manifest,
        writer: &mut Writer,
    ) -> Outcome<SessionSnapshot> {
        let missing = |reason: MissReason| Block { missing: Some(reason.word().to_owned()), ..Block::default() };
        for _ in 0..MAX_CHANGES {
            if !self.has_valid_blocks(&snapshot) {
                manifest.blocks = vec![missing(MissReason::Weights); snapshot.digests.len()];
                return Ok(snapshot);
            }
            let miss = self.write_blocks(&snapshot, manifest, writer).await?;
            let written = manifest.blocks.len();
            if written == snapshot.digests.len() {
                return Ok(snapshot);
            }
            let id = &snapshot.info.id;
            let newer = SessionSnapshot::take(&self.sessions, id, &self.server.call).await?;
            let common = newer.digests.iter().zip(&snapshot.digests).take_while(|(new, old)| new == old).count();
            if let Some(reason) = miss.filter(|_| common > written && self.has_valid_blocks(&newer)) {
                if snapshot.info.durability == Durability::Durable && !self.allow_missing {
                    return Err(Failure::damaged(format!("no node that answers has block {written} of {id}")));
                }
                manifest.blocks.resize(snapshot.digests.len(), missing(reason));
                return Ok(snapshot);
            }
            manifest.blocks.truncate(common);
            snapshot = newer;
        }
        Err(keeps_changing())
    }

    /// Adds blocks until the session differs from the snapshot, or one is missing, for which this returns the reason.
    async fn write_blocks(
        &self,
        snapshot: &SessionSnapshot,
        manifest: &mut Manifest,
        writer: &mut Writer,
    ) -> Outcome<Option<MissReason>> {
        let rest = manifest.blocks.len() as u32..snapshot.digests.len() as u32;
        let mut reader =
            BlockReader::new(self.server, &self.sessions, &snapshot.info.id, &manifest.layout, rest.clone());
        for index in rest {
            let expected = snapshot.digests[index as usize];
            let Some(block) = reader.next_block().await?.filter(|block| block.listed.digest == expected) else { break };
            if !block.is_usable {
                return Ok(Some(block.listed.reason.unwrap_or(MissReason::Incomplete)));
            }
            let mut entry = Block { key: block.listed.key.map(KeyArg), ..Block::default() };
            for (group, rank, data) in &block.parts {
                entry.parts.push(writer.part(index, *group, *rank, data)?);
            }
            if entry.parts.len() < manifest.layout.parts_at(index).count() {
                entry.missing = Some(MissReason::Incomplete.word().to_owned());
            }
            self.progress.add_bytes(entry.bytes());
            manifest.blocks.push(entry);
        }
        Ok(None)
    }
}

fn entry_of(snapshot: &SessionSnapshot) -> SessionEntry {
    SessionEntry { id: snapshot.info.id.clone(), revision: revision(&snapshot.info), branches: Vec::new() }
}
