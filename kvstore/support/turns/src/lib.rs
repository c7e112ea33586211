//! [`FairQueue`]: a semaphore for something that all tenants share, and that a call holds while it waits for a disk, an archive or a client.
//!
//! With a plain semaphore, one tenant's backlog stands before the calls of all others. Here each tenant has a line of its own, and the
//! one that holds the least is served next. A queue can also keep room free, so that a further tenant need not wait at all.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use kvkeep_core::TenantId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Returns whether a tenant that holds `held` may take `amount` of what is `free`.
///
/// Apart from its first amount, it gets at most [`TenantId::max_share`] of what the others leave. One greedy tenant thus settles at 3/4
/// of the whole, two at 6/7, and `n` at `3n / (3n + 1)`.
pub fn is_within_share(held: u64, amount: u64, free: u64) -> bool {
    amount <= free && (held == 0 || held + amount <= TenantId::max_share(held + free))
}

/// Hands out parts of a capacity to tenants.
#[derive(Debug)]
pub struct FairQueue {
    largest_amount: u64,
    state: Mutex<QueueState>,
}

/// A part of the capacity, which is returned when this value is dropped.
#[derive(Debug)]
pub struct Turn {
    queue: Arc<FairQueue>,
    tenant: TenantId,
    amount: u64,
    /// Its place in the tenant's line, if it had to wait.
    ticket: Option<u64>,
}

#[derive(Debug)]
struct QueueState {
    keeps_room: bool,
    free: u64,
    /// The tenants that hold something or wait.
    lines: BTreeMap<TenantId, TenantLine>,
    waiting: usize,
    /// Counts arrivals and grants.
    step: u64,
}

#[derive(Debug, Default)]
struct TenantLine {
    held: u64,
    /// The step at which the first waiter became the first. Tenants that hold the same take turns by it.
    since: u64,
    /// The amount of each waiter, by its ticket.
    waiters: BTreeMap<u64, (u64, oneshot::Sender<()>)>,
}

impl FairQueue {
    /// Makes a queue that always keeps room for a further tenant, see [`is_within_share`].
    pub fn keeping_room(capacity: u64) -> Arc<Self> {
        Self::new(capacity, true)
    }

    /// Makes a queue that one tenant can fill. Another one then waits for the next turn that ends.
    pub fn without_room(capacity: u64) -> Arc<Self> {
        Self::new(capacity, false)
    }

    fn new(capacity: u64, keeps_room: bool) -> Arc<Self> {
        let largest_amount = if keeps_room { TenantId::max_share(capacity) } else { capacity }.max(1);
        let state = QueueState { keeps_room, free: capacity, lines: BTreeMap::new(), waiting: 0, step: 0 };
        Arc::new(Self { largest_amount, state: Mutex::new(state) })
    }

    /// Waits for a turn. An amount that no tenant could get counts as the largest one that it can. Dropping the future leaves the line.
    pub async fn take(self: &Arc<Self>, tenant: TenantId, amount: u64) -> Turn {
        let amount = amount.clamp(1, self.largest_amount);
        let waiting = {
            let mut state = self.state.lock();
            let is_granted = state.waiting == 0 && state.grant(tenant, amount);
            (!is_granted).then(|| state.enqueue(tenant, amount))
        };
        let (ticket, granted) = waiting.unzip();
        let turn = Turn { queue: Arc::clone(self), tenant, amount, ticket };
        if let Some(granted) = granted {
            granted.await.expect("only the grant or this turn removes its waiter");
        }
        turn
    }

    /// Returns a turn if the tenant can have it at once, and nobody waits.
    pub fn try_take(self: &Arc<Self>, tenant: TenantId, amount: u64) -> Option<Turn> {
        let amount = amount.clamp(1, self.largest_amount);
        let mut state = self.state.lock();
        let is_granted = state.waiting == 0 && state.grant(tenant, amount);
        is_granted.then(|| Turn { queue: Arc::clone(self), tenant, amount, ticket: None })
    }

    /// Returns whether this tenant, or one that holds less, waits for a turn.
    pub fn is_wanted_from(&self, tenant: TenantId) -> bool {
        let state = self.state.lock();
        let held = state.held_by(tenant);
        state.lines.values().any(|line| !line.waiters.is_empty() && line.held <= held)
    }
}

impl QueueState {
    fn held_by(&self, tenant: TenantId) -> u64 {
        self.lines.get(&tenant).map_or(0, |line| line.held)
    }

    fn fits(&self, held: u64, amount: u64) -> bool {
        if self.keeps_room { is_within_share(held, amount, self.free) } else { amount <= self.free }
    }

    fn grant(&mut self, tenant: TenantId, amount: u64) -> bool {
        let fits = self.fits(self.held_by(tenant), amount);
        if fits {
            self.free -= amount;
            self.lines.entry(tenant).or_default().held += amount;
        }
        fits
    }

    fn enqueue(&mut self, tenant: TenantId, amount: u64) -> (u64, oneshot::Receiver<()>) {
        let (grant, granted) = oneshot::channel();
        self.step += 1;
        let ticket = self.step;
        let line = self.lines.entry(tenant).or_default();
        if line.waiters.is_empty() {
            line.since = ticket;
        }
        line.waiters.insert(ticket, (amount, grant));
        self.waiting += 1;
        self.serve();
        (ticket, granted)
    }

    /// Returns the tenant whose first waiter gets the next turn.
    fn next_tenant(&self) -> Option<TenantId> {
        let first_waiters =
            || self.lines.iter().filter_map(|(tenant, line)| Some((*tenant, line, line.waiters.values().next()?.0)));
        // A large amount must not wait for ever while a tenant that has more takes every small amount that becomes free.
        let least_after_turn = first_waiters().map(|(_, line, amount)| line.held + amount).min()?;
        first_waiters()
            .filter(|(_, line, amount)| line.held < least_after_turn && self.fits(line.held, *amount))
            .min_by_key(|(_, line, _)| (line.held, line.since))
            .map(|(tenant, ..)| tenant)
    }

    fn serve(&mut self) {
        while self.waiting > 0
            && let Some(tenant) = self.next_tenant()
            && let Some(line) = self.lines.get_mut(&tenant)
            && let Some((_, (amount, grant))) = line.waiters.pop_first()
        {
            self.step += 1;
            self.waiting -= 1;
            self.free -= amount;
            line.held += amount;
            line.since = self.step;
            // If the caller has just gone, its `Turn` returns the amount.
            let _ = grant.send(());
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let state = &mut *self.queue.state.lock();
        let Some(line) = state.lines.get_mut(&self.tenant) else { return };
        if self.ticket.and_then(|ticket| line.waiters.remove(&ticket)).is_some() {
            state.waiting -= 1;
        } else {
            line.held -= self.amount;
            state.free += self.amount;
        }
        if line.held == 0 && line.waiters.is_empty() {
            state.lines.remove(&self.tenant);
        }
        state.serve();
    }
}
