//! Idempotency keys, and the repetition of requests that are safe to repeat.

use std::time::Duration;

use tidepool_proto::ErrorReason;
use tidepool_proto::api::Progress;
use tokio::time::Instant;

use crate::call::Call;
use crate::client::HostClient;
use crate::error::{ClientError, Result};

/// How often a request goes to another daemon after the loss of its own, and how soon.
const MAX_HANDOVERS: u32 = 20;
const HANDOVER_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for the cluster. A failover takes some seconds.
const PATIENCE: Duration = Duration::from_secs(120);
/// A request that was followed for so long had reached its sandbox.
const STEADY_TIME: Duration = Duration::from_secs(10);
/// A daemon that needs longer to show a sandbox does not hold up the request itself.
const LOOKUP_TIME: Duration = Duration::from_secs(2);
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// Makes an idempotency key: 16 bytes in hex that nobody can guess.
pub fn generate_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The pace and the limit of the repetitions of one request. A caller that reads a stream of
/// events has its own loop, and uses this type in it.
pub struct Retry(Limit);

enum Limit {
    Tries(u32),
    Time {
        /// Set by the first failure.
        until: Option<Instant>,
        pause: Duration,
    },
}

impl Retry {
    /// For a request whose daemon is lost. A client of a single daemon has no other to ask.
    pub fn with_other_hosts(client: &HostClient) -> Self {
        let tries = if client.has_others() {
            MAX_HANDOVERS
        } else {
            0
        };
        Self(Limit::Tries(tries))
    }

    /// For a request that waits until the cluster is available again.
    pub fn until_available() -> Self {
        Self(Limit::Time {
            until: None,
            pause: FIRST_PAUSE,
        })
    }

    /// Forgets the earlier failures of [`Self::until_available`] if the last try, which began at
    /// `since`, has lasted. A long command may see any number of failovers.
    pub fn renew_after_success(&mut self, since: std::time::Instant) {
        if since.elapsed() >= STEADY_TIME {
            *self = Self::until_available();
        }
    }

    /// Counts a failure. Returns false if there shall be no further try, and pauses otherwise.
    pub async fn wait_for_next(&mut self) -> bool {
        let Some(pause) = self.count_failure(Instant::now()) else {
            return false;
        };
        tokio::time::sleep(pause).await;
        true
    }

    fn count_failure(&mut self, now: Instant) -> Option<Duration> {
        match &mut self.0 {
            Limit::Tries(left) => {
                *left = left.checked_sub(1)?;
                Some(HANDOVER_PAUSE)
            }
            Limit::Time { until, pause } => {
                let this_pause = std::mem::replace(pause, MAX_PAUSE.min(*pause * 2));
                (now <= *until.get_or_insert(now + PATIENCE)).then_some(this_pause)
            }
        }
    }
}

/// Repeats work that is safe to repeat for two minutes, while a failover or the team's rate of
/// requests holds it up. A dead sandbox is a failure at once.
pub async fn outlast_failover<T, F>(mut attempt: impl FnMut() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut retry = Retry::until_available();
    loop {
        let error = match attempt().await {
            Err(e) if e.ends_with_failover() || e.reason() == Some(ErrorReason::RateLimited) => e,
            done => return done,
        };
        if !retry.wait_for_next().await {
            return Err(error);
        }
    }
}

/// An event during a request with an idempotency key.
pub enum Notice {
    Progress(Progress),
    /// The connection was lost for this reason, and the request goes to a daemon again.
    Repeated(String),
}

impl HostClient {
    /// Returns whether another daemon can take over a request.
    pub fn has_others(&self) -> bool {
        self.endpoints().len() > 1
    }

    /// Returns the key for [`Self::follow_keyed`]: the caller's, or a new one if this client may
    /// repeat the request. Otherwise returns the empty string, which means no key.
    pub fn choose_key(&self, given: Option<String>) -> String {
        let key = given.or_else(|| self.has_others().then(generate_key));
        key.unwrap_or_default()
    }

    /// Returns the form in which a call is repeated at another daemon, if the call names a sandbox.
    /// That form has the id: another sandbox may have the name by then, and would not know the key.
    pub async fn prepare_repetition<T>(&self, call: &Call<T>) -> Option<Call<T>> {
        let lookup = call.show_own_sandbox().filter(|_| self.has_others())?;
        let shown = tokio::time::timeout(LOOKUP_TIME, self.ask(&lookup)).await;
        call.with_sandbox_id(shown.ok()?.ok()?.id)
    }

    /// As [`Self::follow`], for a call with an idempotency key. If its daemon is lost, another one
    /// is asked.
    pub async fn follow_keyed<T>(
        &self,
        call: &Call<T>,
        mut on_notice: impl FnMut(Notice) + Send,
    ) -> Result<T> {
        let mut retry = Retry::with_other_hosts(self);
        let (repetition, mut call) = (self.prepare_repetition(call).await, call);
        loop {
            let on_progress = |progress| on_notice(Notice::Progress(progress));
            let why = match self.follow(call, on_progress).await {
                Err(ClientError::Lost(why)) => why,
                done => return done,
            };
            if !retry.wait_for_next().await {
                return Err(ClientError::Lost(why));
            }
            on_notice(Notice::Repeated(why));
            call = repetition.as_ref().unwrap_or(call);
        }
    }

    /// As [`Self::ask`], with the repetitions of [`outlast_failover`].
    pub async fn ask_through_failover<T>(&self, call: &Call<T>) -> Result<T> {
        outlast_failover(|| self.ask(call)).await
    }

    /// As [`Self::ask`], for a call that is safe to repeat. Repeats the call for two minutes while
    /// the daemon or its cluster is unavailable.
    pub async fn ask_patiently<T>(&self, call: &Call<T>) -> Result<T> {
        let mut retry = Retry::until_available();
        loop {
            let error = match self.ask(call).await {
                Err(error) if error.may_pass() => error,
                done => return done,
            };
            if !retry.wait_for_next().await {
                return Err(error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::{Certificate, Endpoint};

    fn make_client(daemons: usize) -> HostClient {
        let endpoints = (0..daemons).map(|_| Endpoint::Socket("unused".into()));
        HostClient::new(endpoints.collect(), Certificate::None)
    }

    #[test]
    fn only_a_client_with_other_daemons_makes_keys_and_repeats() {
        let count_repeats = |client: &HostClient| {
            let mut retry = Retry::with_other_hosts(client);
            std::iter::from_fn(|| retry.count_failure(Instant::now())).count()
        };
        let (one, two) = (make_client(1), make_client(2));
        assert_eq!((count_repeats(&one), count_repeats(&two)), (0, 20));
        assert_eq!(one.choose_key(None), "");
        assert_eq!(two.choose_key(Some("own".into())), "own");
        let key = two.choose_key(None);
        assert!(key.len() == 32 && key.bytes().all(|b| b.is_ascii_hexdigit()));
        assert_ne!(key, two.choose_key(None));
    }

    #[test]
    fn patience_begins_at_the_first_failure_and_pauses_grow_to_a_limit() {
        let (mut retry, first) = (Retry::until_available(), Instant::now() + 10 * PATIENCE);
        let pauses = [(); 8].map(|()| retry.count_failure(first).map(|p| p.as_millis()));
        assert_eq!(pauses, [10, 20, 40, 80, 160, 320, 500, 500].map(Some));
        assert!(retry.count_failure(first + PATIENCE).is_some());
        assert_eq!(retry.count_failure(first + PATIENCE + FIRST_PAUSE), None);
    }
}
