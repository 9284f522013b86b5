//! Transactions: a checkpoint to return to, and a treatment of writes until the end.
//!
//! Each step is in the store before it takes effect, so any holder can finish a repeated request.

use std::sync::Arc;

use tidepool_egress::send_deferred;
use tidepool_proto::api::RestoreRequest;
use tidepool_proto::api::egress::TransactionState::{
    Aborted, Aborting, Committed, Committing, Open,
};
use tidepool_proto::api::egress::*;
use tidepool_runtime::Network;

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::key::checked_key;
use crate::operations::checkpoint::{checkpoint_now, take_checkpoint};
use crate::operations::egress::{describe_unfiltered, list_entries};
use crate::operations::restore::Restore;
use crate::progress::Reporter;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::rows::Transaction;

pub(crate) async fn show_transaction(host: &Host, sandbox: &Sandbox) -> Result<TransactionInfo> {
    let Transaction {
        mut info,
        last_write,
        ..
    } = load_transaction(host, sandbox).await?;
    let own = info.first_write..=last_write.unwrap_or(u64::MAX);
    let writes = list_entries(host, sandbox)
        .await?
        .into_iter()
        .map(|entry| entry.info);
    info.ledger = writes.filter(|write| own.contains(&write.number)).collect();
    Ok(info)
}

pub(crate) async fn begin_transaction(
    host: &Host,
    sandbox: &Sandbox,
    request: BeginTransaction,
) -> Result<TransactionInfo> {
    let (record, key) = (&sandbox.record, checked_key(request.key, "transaction")?);
    if !sandbox.settings.is_filtered()
        && record.spec.network != Network::None
        && request.writes != TransactionWrites::Allow
    {
        return Err(describe_unfiltered(sandbox));
    }
    let _alone = sandbox.lock_transaction().await;
    let old = host.store.find_transaction(sandbox.id).await?;
    let version = old.as_ref().map_or(0, |old| old.version);
    match old {
        Some(mut old) if old.info.key == key && old.info.writes == request.writes => {
            // The first try may have lost the store's response, and not told the proxy.
            let state = old.info.state;
            advance(host, sandbox, &mut old, state).await?;
            return show_transaction(host, sandbox).await;
        }
        Some(old) if old.treatment().is_some() => return Err(describe_conflict(sandbox, &old)),
        _ => {}
    }
    let mut state = sandbox.begin_turn().await;
    sandbox.running_here(&mut state)?;
    let turn = take_checkpoint(host, sandbox, &mut state).await?;
    let notes = state
        .previous
        .as_ref()
        .map(|(_, manifest)| host.store.open_notes(manifest));
    let info = TransactionInfo {
        key,
        checkpoint: turn.checkpoint,
        turn: turn.turn,
        writes: request.writes,
        state: Open,
        first_write: notes.transpose()?.unwrap_or_default().ledger.last + 1,
        ledger: Vec::new(),
    };
    let mut transaction = Transaction {
        info,
        version,
        last_write: None,
    };
    save_transaction(host, sandbox, &mut state, &mut transaction).await?;
    Ok(transaction.info)
}

pub(crate) async fn commit_transaction(host: &Host, sandbox: &Sandbox) -> Result<TransactionInfo> {
    let _alone = sandbox.lock_transaction().await;
    let mut transaction = load_transaction(host, sandbox).await?;
    if matches!(transaction.info.state, Aborting | Aborted) {
        return Err(describe_conflict(sandbox, &transaction));
    }
    let has_queue =
        transaction.info.writes == TransactionWrites::Defer && sandbox.settings.is_filtered();
    if has_queue && transaction.info.state != Committed {
        advance(host, sandbox, &mut transaction, Committing).await?;
        // A restore drops the deferred writes that its checkpoint has not seen.
        checkpoint_now(host, sandbox).await?;
        let proxy = sandbox.egress().ok_or_else(|| sandbox.describe_absence())?;
        send_deferred(&proxy, transaction.info.first_write)
            .await
            .map_err(|e| {
                HostError::conflict(format!(
                    "the commit has stopped: {e}; then repeat it, or abort"
                ))
            })?;
    }
    advance(host, sandbox, &mut transaction, Committed).await?;
    show_transaction(host, sandbox).await
}

pub(crate) async fn abort_transaction(
    host: &Host,
    sandbox: &Arc<Sandbox>,
    report: Reporter,
) -> Result<TransactionInfo> {
    let _alone = sandbox.lock_transaction().await;
    let mut transaction = load_transaction(host, sandbox).await?;
    if transaction.info.state == Committed {
        return Err(describe_conflict(sandbox, &transaction));
    }
    // Only a running sandbox can note this, and an abort that was cut short may have ended it.
    if matches!(transaction.info.state, Open | Committing) {
        advance(host, sandbox, &mut transaction, Aborting).await?;
    }
    if transaction.info.state == Aborting {
        let request = RestoreRequest {
            checkpoint: Some(transaction.info.checkpoint.to_string()),
            key: format!("abort-to-turn-{}", transaction.info.turn),
            ..RestoreRequest::default()
        };
        Restore::new(host, sandbox, report)
            .roll_back(request)
            .await?;
    }
    advance(host, sandbox, &mut transaction, Aborted).await?;
    show_transaction(host, sandbox).await
}

async fn load_transaction(host: &Host, sandbox: &Sandbox) -> Result<Transaction> {
    let name = &sandbox.record.name;
    let absent = || {
        HostError::not_found(format!(
            "{name} has no transaction; see `tidepool transaction begin`"
        ))
    };
    host.store
        .find_transaction(sandbox.id)
        .await?
        .ok_or_else(absent)
}

fn describe_conflict(sandbox: &Sandbox, transaction: &Transaction) -> HostError {
    let state = match transaction.info.state {
        Open | Committing => "has not ended; commit or abort it",
        Aborting => "is half aborted; repeat the abort",
        Committed => "is committed",
        Aborted => "is aborted",
    };
    HostError::conflict(format!(
        "the transaction of {} {state}",
        sandbox.record.name
    ))
}

async fn advance(
    host: &Host,
    sandbox: &Sandbox,
    transaction: &mut Transaction,
    to: TransactionState,
) -> Result<()> {
    transaction.info.state = to;
    if transaction.treatment().is_none() && transaction.last_write.is_none() {
        let entries = list_entries(host, sandbox).await?;
        transaction.last_write = Some(entries.last().map_or(0, |entry| entry.info.number));
    }
    let mut state = sandbox.lock_turn_state().await;
    save_transaction(host, sandbox, &mut state, transaction).await
}

async fn save_transaction(
    host: &Host,
    sandbox: &Sandbox,
    state: &mut TurnState,
    transaction: &mut Transaction,
) -> Result<()> {
    let holder = (sandbox.id, state.epoch);
    let running = sandbox.running_here(state)?;
    transaction.version += 1;
    host.store.save_transaction(holder, transaction).await?;
    if let Some(egress) = &running.egress {
        egress.proxy.set_transaction(transaction.treatment());
    }
    Ok(())
}
