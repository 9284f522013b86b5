//! The pause of requests that wait for a host of their sandbox. Each try asks the store, so a large
//! failover must not multiply them.

use std::sync::Arc;
use std::time::Duration;

/// The pause grows by this with each waiting request, which keeps all tries to 100 a second.
const PAUSE_PER_REQUEST: Duration = Duration::from_millis(10);
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// Each request that pauses holds a reference.
#[derive(Default)]
pub struct Pollers(Arc<()>);

impl Pollers {
    /// Waits before the next try: for `shortest` while few requests wait.
    pub async fn pause(&self, shortest: Duration) {
        let waiting = self.0.clone();
        let count = Arc::strong_count(&waiting) as u32 - 1;
        tokio::time::sleep((PAUSE_PER_REQUEST * count).clamp(shortest, MAX_PAUSE)).await;
    }
}
