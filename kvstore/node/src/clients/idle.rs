//! Stops a server that no client uses: a private server runs for some time after the last program that used it, and then ends.

use std::time::{Duration, Instant};

use crate::clients::connection::Instances;

/// Waits until no connection has been open for the time `after`, counted from this call at the earliest. Returns the idle time.
pub async fn idle(instances: &Instances, after: Duration) -> Duration {
    let start = Instant::now();
    loop {
        let now = Instant::now();
        let idle = instances.idle_for(now).unwrap_or_default().min(now - start);
        match after.saturating_sub(idle) {
            Duration::ZERO => return idle,
            // If a connection opens and closes in the meantime, the next turn of the loop waits longer.
            left => tokio::time::sleep(left).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::connection::Via;

    /// This test uses real time. Its limits also hold on a busy machine.
    #[tokio::test]
    async fn a_node_is_idle_only_when_the_last_connection_has_been_closed_for_so_long() {
        let all = Instances::new(8, Duration::ZERO);
        let after = Duration::from_millis(60);
        let connection = all.admit(Via::Unix { uid: 0, pid: 0 }).unwrap();
        assert!(
            tokio::time::timeout(after * 3, idle(&all, after)).await.is_err(),
            "it returned although a connection is open"
        );
        let waiting = tokio::spawn({
            let all = std::sync::Arc::clone(&all);
            async move { idle(&all, after).await }
        });
        tokio::time::sleep(after / 2).await;
        let closed = Instant::now();
        drop(connection);
        assert!(waiting.await.unwrap() >= after);
        assert!(closed.elapsed() >= after, "{:?}", closed.elapsed());
    }

    #[tokio::test]
    async fn the_time_before_the_wait_does_not_count() {
        let all = Instances::new(8, Duration::ZERO);
        std::thread::sleep(Duration::from_millis(50));
        let start = Instant::now();
        idle(&all, Duration::from_millis(40)).await;
        assert!(start.elapsed() >= Duration::from_millis(40));
    }
}
