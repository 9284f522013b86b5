//! The images and the entries of the cache that a running build rests on. The build renews their
//! use, so that no retention rule removes them during a long step.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_builder::Layer;
use tidepool_proto::api::ImageInfo;

use crate::host::Host;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
const RENEWALS_PER_LIFETIME: u32 = 4;

#[derive(Default)]
pub(super) struct UsedImages(Mutex<BTreeSet<String>>);

impl UsedImages {
    /// Returns an image as a layer for the builder, which may need it until the build ends.
    pub(super) fn lend_layer(&self, info: &ImageInfo) -> Layer {
        self.0.lock().insert(info.name.clone());
        Layer {
            image: info.name.clone(),
            tree: info.tree,
        }
    }

    pub(super) async fn keep_renewing(&self, host: &Host) -> ! {
        let mut renewed = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let lifetime = *host.image_lifetime.lock();
            if lifetime.is_none_or(|time| renewed.elapsed() < time / RENEWALS_PER_LIFETIME) {
                continue;
            }
            renewed = Instant::now();
            let names = self.0.lock().clone();
            for name in names {
                // Reading its record is the use. The build itself reports an image that is gone.
                if let Err(error) = host.images.find_image(&name).await {
                    tracing::debug!(image = name, %error, "cannot renew the use of an image");
                }
            }
        }
    }
}
