//! Sends the events to the URLs of `--webhook`, in their order and at least once, signed as the
//! Standard Webhooks specification says. `daemon/startup.rs` starts them.
//!
//! The store keeps a cursor for each URL. Only the host that holds it sends.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::{StatusCode, Url};
use tidepool_basics::tasks;
use tidepool_outbound::{Outbound, read_retry_after};
use tidepool_proto::HostId;
use tidepool_proto::api::events::LoggedEvent;
use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::events::{ClaimCursor, matches_kind};

use super::webhook_secrets::Secrets;
use super::{EventLog, NewEvent, PageRequest};
use crate::clock::now_ms;
use crate::config::WebhookOptions;
use crate::error::{HostError, Result, chain};
use crate::metrics::METRICS;

const MAX_WEBHOOKS: usize = 8;
/// No request begins later than this after a claim. With `REQUEST_TIME`, it is within the claim.
const ROUND: Duration = Duration::from_secs(10);
const REQUEST_TIME: Duration = Duration::from_secs(10);
/// The pause while another host holds the cursor, or the store is away.
const CLAIM_PAUSE: Duration = Duration::from_secs(5);
/// The start of the daemon waits so long for the first claim.
const FIRST_CLAIM_TIME: Duration = Duration::from_secs(2);
const PAGE: u32 = 100;
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// So many failures in a row are a condition.
const LASTING_FAILURES: u32 = 3;

/// One failed request.
#[derive(Clone, Default)]
struct Failure {
    cause: String,
    /// The pause that the receiver asks for.
    retry_after: Duration,
    /// The receiver wants no more events.
    is_gone: bool,
}

/// The failures since the last delivery.
#[derive(Clone)]
struct Failures {
    count: u32,
    last: Failure,
    next_try: Instant,
}

pub struct Webhook {
    url: Url,
    /// The URL without its path and its password, which may be secret.
    origin: String,
    secrets: Secrets,
    kinds: Vec<String>,
    client: reqwest::Client,
    failures: Mutex<Option<Failures>>,
}

fn build_client(outbound: &Outbound) -> Result<reqwest::Client> {
    let builder = outbound
        .prepare_client()
        .redirect(reqwest::redirect::Policy::none())
        .timeout(REQUEST_TIME);
    let client = builder.build().map_err(HostError::caused_by);
    client.map_err(|e| e.context("preparing a webhook"))
}

impl Webhook {
    /// Checks the options, and reads the secret.
    pub fn prepare_all(options: &WebhookOptions, outbound: &Outbound) -> Result<Vec<Arc<Self>>> {
        let secret = options.webhook_secret.as_ref();
        let Some(path) = secret.filter(|_| !options.webhook.is_empty()) else {
            return Ok(Vec::new());
        };
        if options.webhook.len() > MAX_WEBHOOKS {
            let text = format!("a host has at most {MAX_WEBHOOKS} of --webhook");
            return Err(HostError::invalid(text));
        }
        let (client, mut all) = (build_client(outbound)?, Vec::<Arc<Self>>::new());
        for (number, text) in (1..).zip(&options.webhook) {
            let url = Url::parse(text).ok();
            let Some(url) = url.filter(|url| matches!(url.scheme(), "http" | "https")) else {
                let text = format!("--webhook number {number} is no http:// or https:// URL");
                return Err(HostError::invalid(text));
            };
            if all.iter().all(|other| other.url != url) {
                all.push(Arc::new(Self {
                    origin: url.origin().ascii_serialization(),
                    secrets: Secrets::read(path, &url)?,
                    kinds: options.webhook_kind.clone(),
                    client: client.clone(),
                    failures: Mutex::default(),
                    url,
                }));
            }
        }
        Ok(all)
    }

    /// Starts to send. A new URL gets the events from now on.
    pub async fn start(self: Arc<Self>, log: Arc<EventLog>, host: HostId) {
        let purpose = "tidepool v1 cursor of a webhook";
        let name = log.store.key.derive(purpose, self.url.as_str().as_bytes());
        let mut claim = ClaimCursor {
            name: name[..16].to_vec().into(),
            holder: host.0.to_vec().into(),
            ..ClaimCursor::default()
        };
        let first = log.store.client.claim_cursor(claim.clone());
        let _ = tokio::time::timeout(FIRST_CLAIM_TIME, first).await;
        tasks::spawn(async move {
            loop {
                if let Err(e) = self.run_round(&log, &mut claim).await {
                    tracing::debug!(webhook = self.origin, error = %e, "cannot read the events");
                    tokio::time::sleep(CLAIM_PAUSE).await;
                }
            }
        });
    }

    pub fn describe_failures(&self, host: &str) -> Option<Condition> {
        let Failures { count, last, .. } = self.failures.lock().clone()?;
        let remedy = if last.is_gone {
            "remove it from `webhook`, or repair the receiver; then restart the daemon"
        } else {
            "repair the receiver; it then gets the events that it has missed"
        };
        (count >= LASTING_FAILURES || last.is_gone || last.retry_after > LONGEST_PAUSE).then(|| {
            ConditionKind::WebhookFailing.raise(
                &self.origin,
                format!(
                    "host {host} cannot send to the webhook at {}: {}",
                    self.origin, last.cause
                ),
                remedy,
            )
        })
    }

    /// Saves the progress in `claim` and renews it, then sends events for a while.
    async fn run_round(&self, log: &EventLog, claim: &mut ClaimCursor) -> Result<()> {
        let end = Instant::now() + ROUND;
        let cursor = log.store.client.claim_cursor(claim.clone()).await?;
        if cursor.holder != claim.holder {
            *self.failures.lock() = None;
            tokio::time::sleep(CLAIM_PAUSE).await;
            return Ok(());
        }
        claim.after = cursor.after;
        log.wait_for_news(claim.after, ROUND / 2).await;
        let request = PageRequest {
            after: Some(claim.after),
            limit: PAGE,
            for_operators: true,
            ..PageRequest::default()
        };
        let page = log.read_page(&request).await?;
        let mut missed = page.missed;
        for event in &page.events {
            let is_wanted = self.kinds.is_empty()
                || (self.kinds.iter()).any(|wanted| matches_kind(&event.kind, wanted));
            if is_wanted && !self.deliver(event, end).await {
                return Ok(());
            }
            // Not earlier: in a full log each note pushes out an event, which is then missed too.
            if missed > 0 {
                let message = format!("events left the log before {} got them", self.origin);
                let note = NewEvent::new("webhook.missed", message);
                log.note(note.with("count", take(&mut missed)).for_operators());
            }
            claim.after = event.seq;
        }
        claim.after = page.next_after;
        Ok(())
    }

    /// Tries to send an event until `end`. Returns whether the receiver has accepted it.
    async fn deliver(&self, event: &LoggedEvent, end: Instant) -> bool {
        loop {
            let earlier = self.failures.lock().clone();
            if let Some(earlier) = &earlier {
                let next_try = if earlier.last.is_gone {
                    end
                } else {
                    earlier.next_try
                };
                tokio::time::sleep_until(next_try.min(end).into()).await;
            }
            if Instant::now() >= end {
                return false;
            }
            let sent = self.send(event).await;
            METRICS.count_delivery(sent.is_ok());
            let Err(last) = sent else {
                *self.failures.lock() = None;
                return true;
            };
            let before = earlier.map_or(0, |earlier| earlier.count);
            if before == 0 {
                tracing::warn!(
                    webhook = self.origin,
                    error = last.cause,
                    "cannot send an event yet"
                );
            }
            let pause = (FIRST_PAUSE * (1 << before.min(8))).min(LONGEST_PAUSE);
            let pause = last.retry_after.clamp(pause, LONGEST_RETRY_AFTER);
            *self.failures.lock() = Some(Failures {
                count: before.saturating_add(1),
                next_try: Instant::now() + pause,
                last,
            });
        }
    }

    async fn send(&self, event: &LoggedEvent) -> Result<(), Failure> {
        let body = serde_json::to_string(event).expect("an event has only text keys");
        let (id, seconds) = (format!("evt_{}_{}", event.seq, event.id), now_ms() / 1000);
        let signatures = self.secrets.sign(&format!("{id}.{seconds}.{body}"));
        let request = (self.client.post(self.url.clone()))
            .header("content-type", "application/json")
            .header("webhook-id", id)
            .header("webhook-timestamp", seconds)
            .header("webhook-signature", signatures)
            .body(body);
        let response = request.send().await.map_err(|e| Failure {
            cause: chain(&e.without_url()),
            ..Failure::default()
        })?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(Failure {
                cause: format!("it answered with status {status}"),
                retry_after: read_retry_after(response.headers()).unwrap_or_default(),
                is_gone: status == StatusCode::GONE,
            }),
        }
    }
}
