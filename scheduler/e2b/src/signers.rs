//! The ids of the sandboxes that may have signed a URL, which itself names none. `envd/caller.rs`
//! searches them.
//!
//! They come from the listing that `enforce_timeouts` makes anyway, so a request with a wrong
//! signature costs the store nothing.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::error::{Code, Result};

/// The longest wait for the next listing. Listings are at most 10 s apart.
const LISTING_TIME: Duration = Duration::from_secs(30);

/// The id of a sandbox, and that of a team's token or an empty text.
pub(crate) type Signer = (String, String);

#[derive(Clone, Default)]
struct Listing {
    /// It has all sandboxes that existed then. `None` before the first listing.
    began: Option<Instant>,
    ids: Arc<Vec<Signer>>,
}

#[derive(Default)]
pub(crate) struct Signers(watch::Sender<Listing>);

impl Signers {
    pub(crate) fn replace(&self, began: Instant, ids: Vec<Signer>) {
        self.0.send_replace(Listing {
            began: Some(began),
            ids: ids.into(),
        });
    }

    /// Adds a new sandbox, so that its URLs need not wait for the next listing.
    pub(crate) fn add(&self, signer: Signer) {
        self.0.send_if_modified(|listing| {
            Arc::make_mut(&mut listing.ids).push(signer);
            false
        });
    }

    /// Finds a sandbox. If none fits, waits for the next listing: another gateway may just have
    /// made it.
    pub(crate) async fn find(
        &self,
        has_signed: impl Fn(&Signer) -> bool,
    ) -> Result<Option<Signer>> {
        let (asked, mut listings) = (Instant::now(), self.0.subscribe());
        let search = |ids: &[Signer]| ids.iter().find(|id| has_signed(id)).cloned();
        let known = listings.borrow().ids.clone();
        if let Some(id) = search(&known) {
            return Ok(Some(id));
        }
        let next = listings.wait_for(|listing| listing.began >= Some(asked));
        let ids = match tokio::time::timeout(LISTING_TIME, next).await {
            Ok(Ok(listing)) => listing.ids.clone(),
            _ => return Err(Code::Unavailable.because("the sandboxes cannot be listed; try again")),
        };
        Ok(search(&ids))
    }
}
