//! Sealed rows in the store: secrets, ledgers, transactions, teams.
//! Layout: `docs/reference/formats.md`.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tidepool_egress::{Entry, Secret, Treatment};
use tidepool_proto::api::egress::{TransactionInfo, TransactionState, TransactionWrites};
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::teams::{find_team, qualify};
use tidepool_proto::wire::request::WriteRow;
use tidepool_proto::{Epoch, ErrorKind, SandboxId};

use crate::error::Result;
use crate::store::records::describe_damage;
use crate::store::transfer::Store;

const SECRETS: &str = "secret/";
const WRITES: &str = "write/";
const TRANSACTION: &str = "transaction";

type Holder = (SandboxId, Epoch);

/// The newest transaction of a sandbox. It stays after its end, for repeated requests.
#[derive(Serialize, Deserialize)]
pub struct Transaction {
    pub info: TransactionInfo,
    pub version: u64,
    /// The newest entry of the ledger at its end.
    pub last_write: Option<u64>,
}

impl Transaction {
    /// Returns the number of its first write, if it may still send deferred ones.
    pub(crate) fn find_first_deferred(&self) -> Option<u64> {
        let may_commit = matches!(
            self.info.state,
            TransactionState::Open | TransactionState::Committing
        );
        (may_commit && self.info.writes == TransactionWrites::Defer)
            .then_some(self.info.first_write)
    }

    /// Returns `None` once it has ended.
    pub fn treatment(&self) -> Option<Treatment> {
        match (self.info.state, self.info.writes) {
            (TransactionState::Committed | TransactionState::Aborted, _) => None,
            (TransactionState::Open, TransactionWrites::Allow) => Some(Treatment::Record),
            (TransactionState::Open, TransactionWrites::Defer) => Some(Treatment::Defer),
            _ => Some(Treatment::Reject),
        }
    }
}

fn name_entry(number: u64) -> String {
    format!("{WRITES}{number:020}")
}

fn name_secret(name: &str) -> String {
    format!("{SECRETS}{name}/")
}

fn build_removal(key: String, version: u64) -> WriteRow {
    WriteRow {
        key,
        version: version + 1,
        ..WriteRow::default()
    }
}

impl Store {
    pub(crate) fn seal_row(&self, key: String, version: u64, value: &impl Serialize) -> WriteRow {
        WriteRow {
            key,
            version,
            value: self.seal_record(value).into(),
            ..WriteRow::default()
        }
    }

    pub(crate) fn open_row<T: DeserializeOwned>(&self, row: &WriteRow) -> Result<T> {
        let value = self.open_record(&row.key, &row.value)?;
        value.ok_or_else(|| describe_damage(&row.key, "this domain has not sealed it"))
    }

    /// Returns a row of the domain with its version.
    pub(crate) async fn find_domain_row<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<(u64, T)>> {
        let row = self.client.read_row(None, key).await?;
        row.map(|row| Ok((row.version, self.open_row(&row)?)))
            .transpose()
    }

    pub(crate) async fn save_domain_row(
        &self,
        key: String,
        version: u64,
        value: &impl Serialize,
    ) -> Result<()> {
        Ok(self
            .client
            .write_row(None, self.seal_row(key, version, value))
            .await?)
    }

    /// Removes a row of any version.
    pub(crate) async fn remove_domain_row(&self, key: String) -> Result<()> {
        Ok(self
            .client
            .write_row(None, build_removal(key, u64::MAX - 1))
            .await?)
    }

    /// Changes a row atomically. `change` runs again if another host was faster.
    pub async fn update_domain_row<T, R>(
        &self,
        key: String,
        change: impl Fn(&mut T) -> R,
    ) -> Result<R>
    where
        T: Serialize + DeserializeOwned + Default + Clone + PartialEq,
    {
        loop {
            let (version, old): (u64, T) = self.find_domain_row(&key).await?.unwrap_or_default();
            let mut new = old.clone();
            let result = change(&mut new);
            if new == old {
                return Ok(result);
            }
            match self.save_domain_row(key.clone(), version + 1, &new).await {
                Err(e) if e.kind == ErrorKind::Conflict => {}
                saved => return saved.map(|()| result),
            }
        }
    }

    pub(crate) async fn open_rows<T: DeserializeOwned>(
        &self,
        sandbox: Option<SandboxId>,
        prefix: &str,
    ) -> Result<Vec<T>> {
        self.client
            .read_rows(sandbox, prefix, false)
            .await?
            .iter()
            .map(|row| self.open_row(row))
            .collect()
    }

    /// Lists the secrets of a team, or all.
    pub async fn list_secrets(&self, team: Option<&str>) -> Result<Vec<Secret>> {
        self.open_rows(None, &format!("{SECRETS}{}", qualify(team, "")))
            .await
    }

    /// Finds a secret of a sandbox's team, under the short name by which its rules know it.
    pub async fn find_secret_for(&self, sandbox: &str, name: &str) -> Result<Option<Secret>> {
        if find_team(name).is_some() {
            return Ok(None);
        }
        let mut found = self.find_secret(&qualify(find_team(sandbox), name)).await?;
        if let Some(secret) = &mut found {
            secret.info.name = name.to_owned();
        }
        Ok(found)
    }

    pub async fn find_secret(&self, name: &str) -> Result<Option<Secret>> {
        let found: Vec<Secret> = self.open_rows(None, &name_secret(name)).await?;
        Ok(found.into_iter().find(|secret| secret.info.name == name))
    }

    pub async fn save_secret(&self, secret: &Secret) -> Result<()> {
        self.save_domain_row(name_secret(&secret.info.name), secret.info.version, secret)
            .await
    }

    pub async fn remove_secret(&self, secret: &Secret) -> Result<()> {
        let row = build_removal(name_secret(&secret.info.name), secret.info.version);
        Ok(self.client.write_row(None, row).await?)
    }

    pub async fn list_entries(&self, id: SandboxId) -> Result<Vec<Entry>> {
        self.open_rows(Some(id), WRITES).await
    }

    pub async fn save_entry(&self, holder: Holder, entry: &Entry, attachment: &[u8]) -> Result<()> {
        let mut row = self.seal_row(name_entry(entry.info.number), entry.version, entry);
        if !attachment.is_empty() {
            let sealed =
                SealedRecord::seal(self.domain.clone(), &self.key, attachment, rand::random());
            row.attachment = sealed.encode().into();
        }
        Ok(self.client.write_row(Some(holder), row).await?)
    }

    /// Returns no bytes for an entry without an attachment.
    pub async fn read_attachment(&self, id: SandboxId, number: u64) -> Result<Vec<u8>> {
        match self.client.read_row(Some(id), &name_entry(number)).await? {
            Some(row) if !row.attachment.is_empty() => {
                Ok(SealedRecord::decode(&row.attachment)?.open(&self.key)?)
            }
            _ => Ok(Vec::new()),
        }
    }

    pub(crate) async fn remove_entry(&self, holder: Holder, entry: &Entry) -> Result<()> {
        let row = build_removal(name_entry(entry.info.number), entry.version);
        Ok(self.client.write_row(Some(holder), row).await?)
    }

    pub async fn find_transaction(&self, id: SandboxId) -> Result<Option<Transaction>> {
        Ok(self.open_rows(Some(id), TRANSACTION).await?.pop())
    }

    /// Keeps the transaction's checkpoint from retention until it has ended.
    pub async fn save_transaction(&self, holder: Holder, transaction: &Transaction) -> Result<()> {
        let mut row = self.seal_row(TRANSACTION.into(), transaction.version, transaction);
        if transaction.treatment().is_some() {
            row.checkpoint = transaction.info.checkpoint.0.to_vec().into();
        }
        Ok(self.client.write_row(Some(holder), row).await?)
    }
}
