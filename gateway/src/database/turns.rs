//! The two transactions of a turn: one reads what it continues, and one commits it.
//!
//! | the request continues | the turn goes into |
//! |---|---|
//! | a conversation | that thread |
//! | the last response of a thread, by its id or by resending the history | that thread, unless another turn ends first |
//! | any other response, in the same ways | a branch, which inherits its items |
//! | any other history | a new thread, which shares the texts |

use std::collections::BTreeSet;
use std::time::Duration;

use super::bookmark::{Bookmark, Digests, Excerpt};
use super::items::{self, Span};
use super::responses::{self, ResponseRow};
use super::threads::{Thread, session_of};
use super::transaction::Tx;
use super::{jobs, users};
use crate::error::{ApiError, Result};
use crate::ids::{Key, LogId};
use crate::item::{Item, ItemBody};
use crate::store::{Continues, Finished, Opening, unknown_source};
use crate::truncation;

/// Answers in a resent history at which a stored thread is looked for, from the last one back.
const MAX_CANDIDATES: usize = 4;
const MAX_USERS: usize = 1024;

/// What the first transaction has found.
pub struct Plan {
    pub name: LogId,
    pub previous: Option<String>,
    /// The index of the item at which a resent history was cut in its last turn.
    pub cut: usize,
    /// The generation of the session, and the one after a new cut.
    pub generations: [u64; 2],
    /// Whether a former turn may have filled the session.
    pub has_session: bool,
    /// The users who join the thread, each with the time of their last erasure.
    pub joining: Vec<(Key, i64)>,
    /// Those, and the ones whom the thread has already.
    pub users: Vec<Key>,
    /// The answers in the input that a stored response may have given, each as in `resent`, from the last one back.
    answers: Vec<(usize, Digests)>,
    continues: Continues,
    /// The number of input items that the thread has already, and their digests.
    resent: Option<(usize, Digests)>,
    /// The users of that thread, as in `joining`.
    members: Vec<(Key, i64)>,
    excerpt: Excerpt,
    is_truncated: bool,
    /// The ordinals of the history's items.
    ordinals: Vec<i64>,
    scope: Option<Key>,
    opening: u32,
    is_stored: bool,
}

impl Plan {
    /// Returns the plan for a turn, and the items that precede the input.
    pub fn read(tx: &Tx<'_>, turn: &Opening, max_bytes: usize) -> Result<(Self, Vec<Item>)> {
        let scope = turn.users.names.first().map(|name| tx.user(name));
        let mut users = users::keys(tx, &turn.users);
        let mut previous = None;
        let mut resent = None;
        let mut answers = Vec::new();
        let (thread, source): (_, Option<(Span, Bookmark)>) = match &turn.continues {
            Continues::Conversation(id) => {
                let thread = Thread::conversation(tx, id, false)?;
                let source = (thread.items(), thread.state.bookmark.clone());
                (Some(thread), Some(source))
            }
            Continues::Response(id) => {
                let response = ResponseRow::find(tx, id, false)?;
                let source = (response.history(), response.bookmark.clone());
                previous = Some(id.clone());
                users.extend(&response.thread.state.users);
                ((response.is_last() && turn.is_stored).then_some(response.thread), Some(source))
            }
            Continues::Nothing => {
                let thread;
                answers = last_answers(tx, &turn.input);
                (thread, resent) = recognize(tx, scope.unwrap_or_default(), &answers)?.unzip();
                previous = thread.as_ref().map(|thread| responses::last_of(tx, thread)).transpose()?.flatten();
                (thread, None)
            }
        };
        let (name, state) =
            thread.map_or_else(|| (LogId::for_database(), Default::default()), |thread| (thread.name, thread.state));

        let mut excerpt = Excerpt::default();
        let mut rows = Vec::new();
        let mut is_truncated = false;
        let mut begins_differently = state.bookmark.seen.is_some() && !turn.may_truncate;
        if let Some((span, Bookmark { whole, truncated, .. })) = source {
            let former = truncated.filter(|_| turn.may_truncate).unwrap_or_else(|| whole.clone());
            excerpt.clone_from(&former);
            rows = span.history(tx, &mut excerpt, max_bytes, turn.may_truncate)?;
            is_truncated = turn.may_truncate && excerpt.from != whole.from;
            begins_differently |= excerpt.from != former.from;
        }
        let known = resent.map_or(0, |(known, _)| known);
        let mut counted = (0..known).rev().filter(|index| !turn.input[*index].is_reasoning());
        let mut cut = state
            .bookmark
            .seen
            .filter(|_| turn.may_truncate)
            .and_then(|seen| counted.nth(seen.checked_sub(1)?))
            .unwrap_or(0);
        cut -= turn.input[..cut].iter().rev().take_while(|item| item.is_reasoning()).count();
        if is_truncated {
            cut = rows.partition_point(|row| row.ordinal < excerpt.from);
        }

        let [a, b, c, d, ..] = tx.keys.digest(&[b"opening", turn.preamble.as_bytes()]).0;
        let opening = u32::from_le_bytes([a, b, c, d]);
        begins_differently |= state.opening != Some(opening) || turn.input[known..].iter().any(ItemBody::is_compaction);
        let next = state.generation + u64::from(state.opening.is_some());

        users.sort_unstable();
        users.dedup();
        users.retain(|user| !state.users.contains(user));
        if users.len() + state.users.len() > MAX_USERS {
            return Err(ApiError::invalid(
                "user",
                format!("A conversation can have {MAX_USERS} users. Send the same id for the same person."),
            ));
        }
        let stamped = |users: &[Key]| {
            users.iter().map(|user| Ok((*user, users::erased_at(tx, *user, false)?))).collect::<Result<_>>()
        };
        let plan = Self {
            name,
            previous,
            cut,
            generations: [if begins_differently { next } else { state.generation }, next],
            has_session: state.length > 0,
            joining: stamped(&users)?,
            users: [&users[..], &state.users].concat(),
            answers,
            continues: turn.continues.clone(),
            resent,
            members: stamped(if resent.is_some() { &state.users } else { &[] })?,
            excerpt,
            is_truncated,
            ordinals: rows.iter().map(|row| row.ordinal).collect(),
            scope,
            opening,
            is_stored: turn.is_stored,
        };
        Ok((plan, rows.into_iter().map(|row| row.item).collect()))
    }

    /// Returns the session for the next turn.
    pub fn commit(&self, tx: &Tx<'_>, turn: &Finished, ttl: Option<Duration>) -> Result<String> {
        let (mut thread, known) = self.target(tx).map_err(|error| unknown_source(&self.continues, error))?;
        self.admit_users(tx, &mut thread)?;
        let first_new = thread.next_ordinal();
        thread.append(tx, &turn.items[turn.first_input + known..])?;
        thread.append(tx, &turn.output)?;

        let items: Vec<_> = turn.items.iter().chain(&turn.output).collect();
        let is_compacted = turn.output.iter().any(|item| item.body.is_compaction());
        let is_truncated = !is_compacted && (self.is_truncated || turn.cut > 0);
        let bookmark = &mut thread.state.bookmark;
        let mut cut = turn.cut;
        // Resent items have no ordinals, so the excerpts stay as long as they are until a turn continues by id.
        if known == 0 {
            let ordinals: Vec<_> = self.ordinals.iter().copied().chain(first_new..thread.state.length).collect();
            let excerpt = items::shortened(&self.excerpt, &items, &ordinals, cut);
            cut = ordinals.partition_point(|ordinal| *ordinal < excerpt.from);
            bookmark.truncated = is_truncated.then(|| excerpt.clone());
            if !is_truncated {
                bookmark.whole = excerpt;
            }
        }
        let seen = &items[cut.max(truncation::last_compaction(&items))..];
        bookmark.seen = is_truncated.then(|| seen.iter().filter(|item| !item.body.is_reasoning()).count());
        if self.is_stored {
            responses::insert(tx, &thread, &turn.fields, &turn.settings, turn.output.len())?;
        }

        let generation = self.generations[usize::from(turn.has_new_beginning)];
        if thread.name != self.name {
            jobs::hold(tx, thread.name.key(), &session_of(self.name, generation), ttl)?;
        } else if generation < thread.state.generation {
            jobs::delete_session(tx, &session_of(self.name, generation))?;
        } else {
            let ends_compacted = turn.output.last().is_some_and(|item| item.body.is_compaction());
            thread.leave_sessions(tx, generation + u64::from(ends_compacted))?;
            thread.state.opening = Some(self.opening);
        }
        thread.expires_at = ttl.map(|ttl| tx.after(ttl));
        thread.save(tx)?;
        Ok(session_of(thread.name, thread.state.generation))
    }

    /// See [`items::leading`]. The items are the history and the input.
    pub fn leading(&self, items: &[Item]) -> usize {
        items::leading(&self.excerpt, &items.iter().collect::<Vec<_>>(), &self.ordinals)
    }

    /// Returns the sessions that the engine may write.
    pub fn sessions(&self) -> impl Iterator<Item = String> {
        (self.generations[0]..=self.generations[1]).map(|generation| session_of(self.name, generation))
    }

    /// Locks or creates the thread. Also returns the number of input items that it has.
    fn target(&self, tx: &Tx<'_>) -> Result<(Thread, usize)> {
        let thread = match (&self.continues, self.resent) {
            (Continues::Conversation(id), _) => Thread::conversation(tx, id, true)?,
            (Continues::Response(id), _) => ResponseRow::find(tx, id, true)?.continued(tx, self.name)?,
            (Continues::Nothing, None) => return self.new_thread(tx, self.name),
            (Continues::Nothing, Some((known, digests))) => match Thread::by_name(tx, self.name, true)? {
                Some(mut thread) if thread.state.bookmark.digests.messages == digests.messages => {
                    thread.state.bookmark.adopt(digests, thread.state.length);
                    return Ok((thread, known));
                }
                _ => return self.new_thread(tx, LogId::for_database()),
            },
        };
        Ok((thread, 0))
    }

    /// Inherits the resent items if a thread has them. That one must have the same users, so that sharing changes nothing for an erasure.
    fn new_thread(&self, tx: &Tx<'_>, name: LogId) -> Result<(Thread, usize)> {
        let users = BTreeSet::from_iter(&self.users);
        let suits = |thread: &Thread| {
            !thread.is_conversation()
                && thread.state.scope == self.scope.unwrap_or_default()
                && BTreeSet::from_iter(&thread.state.users) == users
        };
        for (known, digests) in &self.answers {
            if let Some(response) = ResponseRow::by_history(tx, *digests, suits)? {
                return Ok((response.resent(tx, name, *digests)?, *known));
            }
        }
        Ok((Thread::create(tx, name, None)?, 0))
    }

    fn admit_users(&self, tx: &Tx<'_>, thread: &mut Thread) -> Result<()> {
        let members = if thread.name == self.name { &[][..] } else { &self.members };
        for (user, erased_at) in self.joining.iter().chain(members) {
            if users::erased_at(tx, *user, true)? != *erased_at {
                let error =
                    ApiError::invalid("user", "The user was erased during this request, so nothing of it is stored.");
                return Err(ApiError { code: "user_not_found", ..error });
            }
            thread.join(tx, *user)?;
            self.sessions().try_for_each(|session| jobs::release(tx, *user, &session))?;
        }
        thread.state.scope = self.scope.unwrap_or(thread.state.scope);
        Ok(())
    }
}

fn last_answers(tx: &Tx<'_>, input: &[ItemBody]) -> Vec<(usize, Digests)> {
    let mut digests = Digests::default();
    let mut candidates = Vec::new();
    for (index, item) in input.iter().enumerate() {
        digests.add(tx.keys, item);
        if item.is_from_model() && !input.get(index + 1).is_some_and(ItemBody::is_from_model) {
            candidates.push((index + 1, digests));
        }
    }
    candidates.into_iter().rev().take(MAX_CANDIDATES).collect()
}

/// Finds the thread with which an input begins.
fn recognize(tx: &Tx<'_>, scope: Key, answers: &[(usize, Digests)]) -> Result<Option<(Thread, (usize, Digests))>> {
    for &(known, digests) in answers {
        if let Some(thread) = Thread::by_history(tx, scope, digests)? {
            return Ok(Some((thread, (known, digests))));
        }
    }
    Ok(None)
}
