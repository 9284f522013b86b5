//! Finds the sandbox that has signed a URL, which itself names none. `envd/caller.rs` asks.
//!
//! Anybody can send a wrong signature, so all searches share few updates of the index.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::{Code, Result};
use crate::index::{Directory, Signer};

const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// A pause is this many times as long as the update before it.
const PAUSE_FACTOR: u32 = 20;

/// The last update of the recent records, and that of all records: its start and its pause.
#[derive(Default)]
pub(crate) struct Signers([Mutex<Option<(Instant, Duration)>>; 2]);

impl Signers {
    /// If no known sandbox fits, another gateway may just have made it, or it is an old one.
    pub(crate) async fn find(
        &self,
        directory: &dyn Directory,
        has_signed: impl Fn(&Signer) -> bool,
    ) -> Result<Option<Signer>> {
        let asked = Instant::now();
        let search = || {
            let (signers, is_complete) = directory.index().list_signers();
            (signers.into_iter().find(&has_signed), is_complete)
        };
        let unavailable = || Code::Unavailable.because("the sandboxes cannot be listed; try again");
        for (last, needs_all) in self.0.iter().zip([false, true]) {
            if let (Some(signer), _) = search() {
                return Ok(Some(signer));
            }
            let mut last = last.lock().await;
            if last.is_some_and(|(began, _)| began >= asked) {
                continue;
            }
            tokio::time::sleep_until(last.map_or(asked, |(began, pause)| began + pause)).await;
            let began = Instant::now();
            (directory.update_index(needs_all).await).map_err(|_| unavailable())?;
            let pause = (began.elapsed() * PAUSE_FACTOR).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            *last = Some((began, pause));
        }
        match search() {
            (None, false) => Err(unavailable()),
            (found, _) => Ok(found),
        }
    }
}
