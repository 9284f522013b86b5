//! Finds the sandbox that has signed a URL, which itself names none. `envd/caller.rs` asks.
//!
//! Anybody can send a wrong signature, so all searches share one update of the index a second.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::error::{Code, Result};
use crate::index::{Directory, Signer};

const UPDATE_PAUSE: Duration = Duration::from_secs(1);

/// The start of the last update of the recent records, and that of all records.
#[derive(Default)]
pub(crate) struct Signers([Mutex<Option<Instant>>; 2]);

impl Signers {
    /// If no known sandbox fits, another gateway may just have made it, or it is an old one.
    pub(crate) async fn find(
        &self,
        directory: &dyn Directory,
        has_signed: impl Fn(&Signer) -> bool,
    ) -> Result<Option<Signer>> {
        let asked = Instant::now();
        let search = || (directory.index().list_signers().into_iter()).find(&has_signed);
        for (last, needs_all) in self.0.iter().zip([false, true]) {
            if let Some(signer) = search() {
                return Ok(Some(signer));
            }
            let mut last = last.lock().await;
            if last.is_some_and(|began| began >= asked) {
                continue;
            }
            tokio::time::sleep_until(last.map_or(asked, |began| began + UPDATE_PAUSE)).await;
            let began = Instant::now();
            if directory.update_index(needs_all).await.is_err() {
                return Err(Code::Unavailable.because("the sandboxes cannot be listed; try again"));
            }
            *last = Some(began);
        }
        Ok(search())
    }
}
