//! The servers of one image. A request goes to each in turn, and is repeated while a failure may
//! pass.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::RegistryCredentials;

use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::error::{RegistryError, Result, Retry};
use crate::manifest;
use crate::reference::ImageReference;
use crate::settings::RegistrySettings;

/// The pauses between the tries of a request. Together they outlast a rate limit by the minute.
const PAUSES_MS: [u64; 8] = [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000];
/// A server that asks for a longer pause ends the pull.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// The mirrors and the registry of one image, for one pull.
pub struct Repository {
    endpoints: Vec<Endpoint>,
    /// The endpoint that answered last. It is asked first.
    preferred: AtomicUsize,
    was_reached: AtomicBool,
    on_pause: Box<dyn Fn(&RegistryError) + Send + Sync>,
}

impl Repository {
    /// Contacts nobody yet. `credentials` go only to the registry itself. `on_pause` learns the
    /// reason whenever a request waits for its next try.
    pub fn new(
        settings: &Arc<RegistrySettings>,
        image: &ImageReference,
        credentials: Option<RegistryCredentials>,
        on_pause: impl Fn(&RegistryError) + Send + Sync + 'static,
    ) -> Result<Self> {
        let registry = image.registry();
        let mirrors = settings.mirrors.iter().filter(|m| m.serves(registry));
        let mirrors = mirrors.map(|m| Endpoint::of_mirror(settings.clone(), m, &image.0));
        let mut endpoints = Vec::from_iter(mirrors);
        if settings.allows(registry) {
            let (settings, reference) = (settings.clone(), image.0.clone());
            endpoints.push(Endpoint::of_registry(settings, reference, credentials));
        }
        if endpoints.is_empty() {
            let text = format!("the host's option `registries` does not allow {registry}");
            return Err(RegistryError::new(ErrorKind::Denied, text));
        }
        Ok(Self {
            endpoints,
            preferred: AtomicUsize::new(0),
            was_reached: AtomicBool::new(false),
            on_pause: Box::new(on_pause),
        })
    }

    /// Returns the digest that the image's name has now, by a request that rate limits spare.
    /// It is not repeated: without a response, the caller fetches the manifest.
    pub async fn find_digest(&self) -> Option<String> {
        self.ask_each(&manifest::find_digest).await.ok()
    }

    /// Returns the manifest or index with `digest`, or else that of the image's name, and its
    /// verified digest.
    pub async fn fetch_manifest(&self, digest: Option<&str>) -> Result<(Bytes, String)> {
        let request = |connection| manifest::fetch_manifest(connection, digest);
        self.ask(&request, || false).await
    }

    /// Repeats a request until it succeeds or fails for good. If `has_advanced` after a failure,
    /// the count of tries begins anew.
    pub(crate) async fn ask<T, F: Future<Output = Result<T>>>(
        &self,
        request: &impl Fn(Connection) -> F,
        mut has_advanced: impl FnMut() -> bool,
    ) -> Result<T> {
        let mut failures = 0;
        loop {
            let error = match self.ask_each(request).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if has_advanced() {
                failures = 0;
            }
            let pause = PAUSES_MS.get(failures).filter(|_| self.may_pass(&error));
            let Some(&pause_ms) = pause else {
                return Err(error);
            };
            tracing::info!(%error, pause_ms, "a request to a registry failed, trying again");
            (self.on_pause)(&error);
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
            if let Retry::At(time) = error.retry {
                tokio::time::sleep_until(time.into()).await;
            }
            failures += 1;
        }
    }

    fn may_pass(&self, error: &RegistryError) -> bool {
        match error.retry {
            Retry::Never => false,
            Retry::IfReachedBefore => self.was_reached.load(Relaxed),
            Retry::Soon => true,
            Retry::At(time) => time <= Instant::now() + LONGEST_PAUSE,
        }
    }

    /// Asks each endpoint once. The error names all failures, and has the kind of the last
    /// endpoint's: a mirror that is down must not hide that the registry lacks the image.
    async fn ask_each<T, F: Future<Output = Result<T>>>(
        &self,
        request: &impl Fn(Connection) -> F,
    ) -> Result<T> {
        let (first, count) = (self.preferred.load(Relaxed), self.endpoints.len());
        let (mut error, mut causes) = (RegistryError::passing(""), Vec::new());
        for step in 0..count {
            let position = (first + step) % count;
            let endpoint = &self.endpoints[position];
            let asked = async {
                let connection = endpoint.connect().await?;
                let tls_failure = connection.tls_failure.clone();
                let tls_failure = tls_failure.filter(|_| !self.was_reached.load(Relaxed));
                let result = request(connection).await;
                result.map_err(|e| e.after_tls_failure(tls_failure))
            };
            let failure = match asked.await {
                Ok(result) => {
                    self.preferred.store(position, Relaxed);
                    self.was_reached.store(true, Relaxed);
                    return Ok(result);
                }
                Err(failure) => failure,
            };
            endpoint.note_failure(&failure).await;
            causes.push(format!("{}: {failure}", endpoint.host()));
            if position == count - 1 {
                error = failure;
            }
        }
        error.message = causes.join("; ");
        Err(error)
    }
}
