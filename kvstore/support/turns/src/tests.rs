use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::*;

const A: TenantId = TenantId(1);
const B: TenantId = TenantId(2);
const C: TenantId = TenantId(3);

fn take_all(queue: &Arc<FairQueue>, tenant: TenantId) -> Vec<Turn> {
    std::iter::from_fn(|| queue.take(tenant, 1).now_or_never()).collect()
}

fn wait(queue: &Arc<FairQueue>, tenant: TenantId, amount: u64) -> BoxFuture<'_, Turn> {
    let mut waiter = queue.take(tenant, amount).boxed();
    assert!((&mut waiter).now_or_never().is_none());
    waiter
}

#[test]
fn greedy_tenants_leave_room_for_a_further_one() {
    let queue = FairQueue::keeping_room(128);
    let first = take_all(&queue, A);
    let _backlog = wait(&queue, A, 1);
    let second = take_all(&queue, B);
    let _other_backlog = wait(&queue, B, 1);
    let third = take_all(&queue, C);
    assert_eq!([first.len(), second.len(), third.len()], [96, 24, 6]);
    assert!(queue.is_wanted_from(A) && queue.is_wanted_from(B) && !queue.is_wanted_from(C));
}

#[test]
fn a_tenant_does_not_wait_behind_the_backlog_of_another() {
    let queue = FairQueue::without_room(1);
    let running = take_all(&queue, A);
    let mut backlog = Vec::from_iter((0..10).map(|_| wait(&queue, A, 1)));
    let other = wait(&queue, B, 1);
    drop(running);
    drop(backlog.remove(0).now_or_never().unwrap());
    let turn = other.now_or_never().unwrap();
    assert!((&mut backlog[0]).now_or_never().is_none());
    drop(turn);
    assert!((&mut backlog[0]).now_or_never().is_some());
}

#[test]
fn a_large_amount_is_not_overtaken_by_a_tenant_that_holds_more() {
    let queue = FairQueue::without_room(8);
    let mut running = take_all(&queue, A);
    let mut small = wait(&queue, A, 1);
    let large = wait(&queue, B, 3);
    running.truncate(5);
    assert!((&mut small).now_or_never().is_none());
    assert!(large.now_or_never().is_some());
}

#[test]
fn an_amount_above_the_share_is_served_alone() {
    let queue = FairQueue::keeping_room(8);
    let _all = queue.try_take(A, 100).unwrap();
    assert!(queue.try_take(A, 1).is_none() && queue.try_take(B, 2).is_some());
}

#[test]
fn waiters_that_leave_before_or_after_their_grant_hold_nothing() {
    let queue = FairQueue::without_room(2);
    let running = take_all(&queue, A);
    let granted = wait(&queue, B, 2);
    drop(wait(&queue, C, 1));
    drop(running);
    drop(granted);
    let state = queue.state.lock();
    assert_eq!((state.free, state.waiting, state.lines.len()), (2, 0, 0));
}
