//! Opens the images of this host, for the daemon's start.

use std::sync::Arc;

use tidepool_image_registry::RegistrySettings;
use tidepool_runtime::Shortcuts;

use crate::config::ImageFetch;
use crate::disks::Disks;
use crate::error::Result;
use crate::images::Images;
use crate::images::builder::ImageBuilder;
use crate::images::dirs::ImageDirs;
use crate::images::local::LocalImages;
use crate::images::room::ImageRoom;
use crate::images::trial::choose_image_form;
use crate::state::state_dir::StateDir;
use crate::store::transfer::Store;
use crate::teams::Teams;

/// Opens the images of this host, in the best form that works here.
pub fn open_images(
    (registries, fetch): (RegistrySettings, ImageFetch),
    shortcuts: &Shortcuts,
    state: &StateDir,
    (store, teams): (&Store, &Arc<Teams>),
    disks: &Disks,
) -> Result<Images> {
    let dirs = ImageDirs::open(state.images(), &disks.trash)?;
    let form = choose_image_form(shortcuts);
    // An image stays on the host, so its chunks would only crowd the cache.
    let uncached = Store {
        cache: None,
        ..store.clone()
    };
    let builder = ImageBuilder {
        store: uncached,
        dirs,
        form,
        is_on_demand: fetch == ImageFetch::Used && form.is_lazy(),
    };
    let room = ImageRoom::new(state.images(), disks.space.clone(), state.has_image_volume);
    let local = LocalImages::new(builder, room, disks.computed.supplier.clone());
    let downloads = state.root().join("downloads");
    Ok(Images::new(
        store.clone(),
        teams.clone(),
        local,
        registries,
        downloads,
    ))
}
