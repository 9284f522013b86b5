//! Rows that every request needs: those of teams and of tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use crate::store::transfer::Store;

/// A change holds on all hosts after this time.
pub const CACHE_TIME: Duration = Duration::from_secs(1);

pub struct CachedRows<T> {
    store: Store,
    prefix: &'static str,
    /// Each row with the time before its reading.
    known: Mutex<HashMap<String, (Instant, Arc<T>)>>,
}

impl<T: Serialize + DeserializeOwned> CachedRows<T> {
    pub(super) fn new(store: Store, prefix: &'static str) -> Self {
        let known = Mutex::default();
        Self {
            store,
            prefix,
            known,
        }
    }

    fn name_row(&self, name: &str) -> String {
        format!("{}{name}/", self.prefix)
    }

    pub(crate) async fn find(&self, name: &str) -> Result<Option<Arc<T>>> {
        if let Some((since, row)) = self.known.lock().get(name)
            && since.elapsed() < CACHE_TIME
        {
            return Ok(Some(row.clone()));
        }
        let since = Instant::now();
        let found = self.store.find_domain_row(&self.name_row(name)).await?;
        let found = found.map(|(_, row)| Arc::new(row));
        let mut known = self.known.lock();
        known.retain(|_, (since, _)| since.elapsed() < CACHE_TIME);
        known.extend(found.clone().map(|row| (name.to_owned(), (since, row))));
        Ok(found)
    }

    pub async fn list(&self) -> Result<Vec<T>> {
        self.store.open_rows(None, self.prefix).await
    }

    /// Fails with a conflict if the row has this version already, or a later one.
    pub async fn save(&self, name: &str, version: u64, row: &T) -> Result<()> {
        self.store
            .save_domain_row(self.name_row(name), version, row)
            .await
    }

    pub async fn remove(&self, name: &str) -> Result<()> {
        self.store.remove_domain_row(self.name_row(name)).await
    }
}
