//! The store of conversations, in a database. A conversation that is still in a session moves before it is used.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

use super::responses::ResponseRow;
use super::scope::{Database, Scope};
use super::threads::{Thread, session_of};
use super::transaction::Tx;
use super::turns::Plan;
use super::{file_uses, gc, jobs, migration, references, users};
use crate::args::Args;
use crate::cache::Cache;
use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::item::Item;
use crate::store::{
    Access, Change, Continues, ConversationHead, Conversations, EndUsers, Finished, Lineage, Opening, Page, TurnWriter,
    UNREADABLE,
};
use crate::turn::CacheSession;

/// Longest wait of a request that can do without the database.
pub const OPTIONAL_WAIT: Duration = Duration::from_secs(5);

pub struct DatabaseStore {
    database: Database,
    cache: Arc<Cache>,
    response_ttl: Option<Duration>,
    cache_ttl: Option<Duration>,
    max_history_bytes: usize,
}

struct PlannedTurn {
    scope: Scope,
    plan: Arc<Plan>,
    ttl: Option<Duration>,
}

impl DatabaseStore {
    pub fn new(args: &Args, database: &Database, cache: &Arc<Cache>) -> Self {
        Self {
            database: database.clone(),
            cache: Arc::clone(cache),
            response_ttl: args.response_ttl(),
            cache_ttl: args.cache_ttl,
            max_history_bytes: args.limits.max_history_bytes as usize,
        }
    }

    async fn scope(&self, access: &Access, log: Option<LogId>) -> Result<Scope> {
        if let Some(log) = log.filter(|log| !log.is_from_database()) {
            migration::move_log(&self.database, access, log).await?;
        }
        Ok(self.database.of(access))
    }

    async fn delete(
        &self,
        access: &Access,
        log: Option<LogId>,
        delete: impl Fn(&Tx<'_>) -> Result<()> + Send + 'static,
    ) -> Result<()> {
        match (self.scope(access, log).await, log) {
            (Err(error), Some(log)) if error.code == UNREADABLE => {
                self.database.of(access).write_with_reserve(move |tx| migration::discard(tx, log)).await
            }
            (scope, _) => gc::delete(&scope?, delete).await,
        }
    }
}

#[async_trait]
impl Conversations for DatabaseStore {
    fn new_id(&self) -> LogId {
        LogId::for_database()
    }

    async fn create(
        &self,
        access: &Access,
        id: LogId,
        head: ConversationHead,
        items: Vec<Item>,
        users: EndUsers,
    ) -> Result<()> {
        let create = move |tx: &Tx<'_>| {
            let mut thread = Thread::create(tx, id, Some(&head))?;
            join(tx, &mut thread, &users)?;
            record_files(tx, &thread, &items)?;
            thread.append(tx, &items)?;
            thread.save(tx)
        };
        self.database.of(access).write(create).await
    }

    async fn head(&self, access: &Access, id: String) -> Result<ConversationHead> {
        self.scope(access, LogId::of_conversation(&id))
            .await?
            .read(move |tx| Thread::conversation(tx, &id, false)?.head(tx))
            .await
    }

    async fn change(&self, access: &Access, id: String, change: Change, users: EndUsers) -> Result<ConversationHead> {
        let scope = self.scope(access, LogId::of_conversation(&id)).await?;
        let deletes = matches!(change, Change::ItemDeleted(_));
        let change = move |tx: &Tx<'_>| {
            let mut thread = Thread::conversation(tx, &id, true)?;
            join(tx, &mut thread, &users)?;
            thread.change(tx, &change)?;
            match &change {
                Change::ItemDeleted(_) => thread.forget_cache(tx)?,
                Change::Items(items) => record_files(tx, &thread, items)?,
                Change::Metadata(_) => {}
            }
            thread.save(tx)?;
            thread.head(tx)
        };
        if deletes { gc::delete(&scope, change).await } else { scope.write(change).await }
    }

    async fn delete_conversation(&self, access: &Access, id: String) -> Result<()> {
        self.delete(access, LogId::of_conversation(&id), move |tx| Thread::conversation(tx, &id, true)?.delete(tx))
            .await
    }

    async fn item(&self, access: &Access, conversation: String, id: String) -> Result<Item> {
        let scope = self.scope(access, LogId::of_conversation(&conversation)).await?;
        let read = move |tx: &Tx<'_>| {
            let thread = Thread::conversation(tx, &conversation, false)?;
            let ordinal = thread.items().ordinal_of(tx, &id)?;
            thread.span(ordinal..ordinal + 1).all(tx)?.pop().ok_or_else(|| ApiError::not_found("Item", &id))
        };
        scope.read(read).await
    }

    async fn items(&self, access: &Access, of: Continues, page: Page) -> Result<(Vec<Item>, bool)> {
        let scope = self.scope(access, of.log()).await?;
        let read = move |tx: &Tx<'_>| match &of {
            Continues::Conversation(id) => Thread::conversation(tx, id, false)?.items().page(tx, &page),
            Continues::Response(id) => ResponseRow::find(tx, id, false)?.input().page(tx, &page),
            Continues::Nothing => Ok(Default::default()),
        };
        scope.read(read).await
    }

    async fn referenced(&self, access: &Access, ids: Vec<String>) -> Result<(Vec<Item>, Vec<Key>)> {
        for log in ids.iter().map(|id| LogId::of_member(id)).collect::<HashSet<_>>() {
            self.scope(access, log).await?;
        }
        let read = move |tx: &Tx<'_>| {
            let rows = references::find(tx, &ids)?;
            let mut users = Vec::new();
            for thread in rows.iter().map(|(_, thread)| *thread).collect::<BTreeSet<_>>() {
                users.extend(Thread::by_id(tx, thread, false)?.into_iter().flat_map(|thread| thread.state.users));
            }
            Ok((rows.into_iter().map(|(item, _)| item).collect(), users))
        };
        self.database.of(access).read(read).await
    }

    async fn response(&self, access: &Access, id: String) -> Result<Value> {
        self.scope(access, LogId::of_member(&id))
            .await?
            .read(move |tx| ResponseRow::find(tx, &id, false)?.to_json(tx))
            .await
    }

    async fn delete_response(&self, access: &Access, id: String) -> Result<()> {
        self.delete(access, LogId::of_member(&id), move |tx| ResponseRow::find(tx, &id, true)?.delete(tx)).await
    }

    async fn begin(&self, access: &Access, turn: Opening) -> Result<Lineage> {
        let scope = self.scope(access, turn.continues.log()).await?;
        let max_bytes = self.max_history_bytes;
        let writes = turn.writes();
        let turn = Arc::new(turn);
        let shared = Arc::clone(&turn);
        let reading = scope.read(move |tx| Plan::read(tx, &shared, max_bytes));
        let (plan, history) = if writes || !matches!(turn.continues, Continues::Nothing) {
            reading.await?
        } else {
            // Such a request only gains from being recognized, and works without the database.
            let Ok(Ok(read)) = tokio::time::timeout(OPTIONAL_WAIT, reading).await else {
                return Ok(Lineage::new(self.new_id(), Vec::new(), turn.input.clone()));
            };
            read
        };
        let plan = Arc::new(plan);
        let Opening { continues, input, users, .. } = Arc::unwrap_or_clone(turn);

        let ttl = self.response_ttl.filter(|_| !matches!(continues, Continues::Conversation(_)));
        let cache_ttl = ttl.into_iter().chain(self.cache_ttl).min();
        let sessions =
            plan.generations.map(|generation| CacheSession::stored(session_of(plan.name, generation), cache_ttl));
        if plan.has_session {
            self.cache.preload(&access.tenant, &sessions[0]);
        }
        if writes && !plan.joining.is_empty() {
            // The engine saves its session even if the turn is never committed, and an erasure must find it.
            let plan = Arc::clone(&plan);
            let hold = move |tx: &Tx<'_>| {
                users::register(tx, &users)?;
                for (user, _) in &plan.joining {
                    plan.sessions().try_for_each(|session| jobs::hold(tx, *user, &session, cache_ttl).map(drop))?;
                }
                Ok(())
            };
            scope.write(hold).await?;
        }
        let files = file_uses::named_in(&input);
        if !files.is_empty() {
            let thread = if writes { plan.name.key() } else { file_uses::NOBODY };
            let plan = Arc::clone(&plan);
            scope.write(move |tx| file_uses::record(tx, &files, thread, &plan.users)).await?;
        }
        let lineage = Lineage::new(plan.name, history, input);
        let lineage = Lineage {
            cut: plan.cut,
            leading: plan.leading(&lineage.items),
            previous: plan.previous.clone(),
            users: plan.users.clone(),
            ..lineage
        };
        Ok(if writes {
            Lineage { sessions: Some(sessions), writer: Some(Box::new(PlannedTurn { scope, plan, ttl })), ..lineage }
        } else {
            lineage
        })
    }
}

#[async_trait]
impl TurnWriter for PlannedTurn {
    async fn commit(&self, turn: Arc<Finished>) -> Result<String> {
        let plan = Arc::clone(&self.plan);
        let ttl = self.ttl;
        let committed = self.scope.write(move |tx| plan.commit(tx, &turn, ttl)).await;
        // It was deleted during the answer, whose end makes the engine store its session again.
        if committed.as_ref().is_err_and(ApiError::is_not_found) {
            let plan = Arc::clone(&self.plan);
            self.scope
                .write_with_reserve(move |tx| {
                    plan.sessions().try_for_each(|session| jobs::delete_session(tx, &session))
                })
                .await?;
        }
        committed
    }
}

fn record_files(tx: &Tx<'_>, thread: &Thread, items: &[Item]) -> Result<()> {
    let files = file_uses::named_in(items.iter().map(|item| &item.body));
    file_uses::record(tx, &files, thread.name.key(), &thread.state.users)
}

fn join(tx: &Tx<'_>, thread: &mut Thread, users: &EndUsers) -> Result<()> {
    thread.state.scope = users.names.first().map_or(thread.state.scope, |name| tx.user(name));
    users::register(tx, users)?.into_iter().try_for_each(|user| thread.join(tx, user))
}
