//! The moment at which moves stop waiting, because this machine will be taken away. Evacuations
//! announce it, and `cluster/departure.rs` obeys it.

use tokio::sync::watch;
use tokio::time::Instant;

/// The last calls of all evacuations under way. The earliest one counts.
#[derive(Default)]
pub struct LastCall(watch::Sender<Vec<Instant>>);

impl LastCall {
    /// Announces a last call, until the returned value is dropped.
    pub fn announce(&self, at: Instant) -> Announcement<'_> {
        self.0.send_modify(|calls| calls.push(at));
        Announcement(self, at)
    }

    pub fn is_announced(&self) -> bool {
        !self.0.borrow().is_empty()
    }

    /// Waits until sandboxes must leave at once.
    pub async fn wait(&self) {
        let mut calls = self.0.subscribe();
        loop {
            let earliest = calls.borrow_and_update().iter().min().copied();
            let changed = calls.changed();
            match earliest {
                None => drop(changed.await),
                Some(at) => tokio::select! {
                    () = tokio::time::sleep_until(at) => return,
                    _ = changed => {}
                },
            }
        }
    }
}

/// The last call of one evacuation.
pub struct Announcement<'a>(&'a LastCall, Instant);

impl Drop for Announcement<'_> {
    fn drop(&mut self) {
        let Self(LastCall(calls), own) = self;
        calls.send_modify(|calls| {
            if let Some(index) = calls.iter().position(|at| at == own) {
                calls.swap_remove(index);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn last_call_outlives_an_overlapping_evacuation() {
        let last_call = LastCall::default();
        let first = last_call.announce(Instant::now());
        let second = last_call.announce(Instant::now() + Duration::from_secs(3600));
        let heard = tokio::time::timeout(Duration::from_secs(60), last_call.wait());
        heard.await.expect("the earlier call counts");
        drop(first);
        assert!(last_call.is_announced());
        drop(second);
        assert!(!last_call.is_announced());
    }
}
