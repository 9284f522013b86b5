//! The rules and the ledger of a sandbox, for the API, creations, forks and restores.

use tidepool_egress::{
    Authority, Book, Entry, LedgerMark, Rules, Start, check_endpoint, name_placeholder,
    select_inherited,
};
use tidepool_proto::api::egress::{
    EgressPolicy, ResolveWrites, TransactionWrites, WriteInfo, WriteMode,
};
use tidepool_proto::api::egress_change::merge_spellings;
use tidepool_proto::api::{ForkRequest, SandboxInfo, SandboxState};
use tidepool_proto::{Epoch, ErrorKind, SandboxId, needs};
use tidepool_runtime::Network;

use crate::egress::trust::list_variables;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::sandbox::record::{EgressRecord, SandboxRecord};
use crate::sandbox::{MAX_WAITING_WRITES, Sandbox};

/// Beyond this number, the secrets that a sandbox may no longer use lose their variables.
const MAX_LATER_SECRETS: usize = 64;

/// Checks a policy, and that the secrets exist which it has beyond the `old` one.
async fn check_policy(
    host: &Host,
    sandbox: &str,
    policy: &EgressPolicy,
    old: Option<&EgressRecord>,
) -> Result<Rules> {
    let rules = Rules::parse(policy).map_err(HostError::invalid)?;
    let is_new = |endpoint: &&String| old.is_none_or(|old| !old.policy.reads.contains(endpoint));
    for endpoint in policy.reads.iter().filter(is_new).chain(&policy.repeatable) {
        check_endpoint(endpoint).map_err(HostError::invalid)?;
    }
    let old = old.and_then(|old| Rules::parse(&old.policy).ok());
    let known = old.as_ref().map(Rules::list_secrets).unwrap_or_default();
    for name in rules.list_secrets() {
        if !known.contains(&name) && host.store.find_secret_for(sandbox, name).await?.is_none() {
            return Err(HostError::not_found(format!(
                "there is no secret {name}; store it with `tidepool secret set`"
            )));
        }
    }
    Ok(rules)
}

/// Gives a record a filtered network. With `has_run`, its processes may be older than the rules.
pub(crate) async fn apply_policy(
    host: &Host,
    record: &mut SandboxRecord,
    mut policy: EgressPolicy,
    has_run: bool,
) -> Result<()> {
    merge_spellings(&mut policy);
    check_policy(host, &record.name, &policy, record.egress.as_ref()).await?;
    let spec = &mut record.spec;
    // The image's and the user's own roots come later, and so count.
    let roots = list_variables()
        .into_iter()
        .filter(|variable| !spec.env.contains(variable));
    spec.env = roots.chain(spec.env.iter().cloned()).collect();
    for name in &policy.secrets {
        spec.env
            .retain(|variable| !variable.starts_with(&format!("{name}=")));
        spec.env.push(format!("{name}={}", name_placeholder(name)));
    }
    spec.filtered = true;
    spec.validate()?;
    // Clients tell a filtered sandbox by this need.
    record.add_need(needs::EGRESS);
    record.egress = Some(match record.egress.take() {
        Some(inherited) => EgressRecord {
            policy,
            ..inherited
        },
        None => EgressRecord {
            policy,
            authority: Authority::generate().map_err(HostError::caused_by)?,
            later_secrets: Vec::new(),
            is_late: has_run,
        },
    });
    Ok(())
}

/// Gives a fork the present rules of its parent, with the changes that its request asks for.
pub(crate) async fn inherit_policy(
    host: &Host,
    parent: &Sandbox,
    request: &ForkRequest,
    fork: &mut SandboxRecord,
) -> Result<()> {
    if parent.settings.is_filtered() {
        fork.egress = parent.in_store(&host.store).load_record().await?.1.egress;
    }
    let has_network = fork.spec.network != Network::None;
    let watches_writes = request.writes.is_some_and(|mode| mode != WriteMode::Allow);
    let needs_filter = watches_writes || !fork.model_at.is_empty();
    let inherited = fork.egress.as_ref().map(|egress| egress.policy.clone());
    let mut policy = match request.egress.clone().or(inherited) {
        Some(_) if !has_network => {
            return Err(HostError::invalid(
                "the parent has no network, so its fork cannot have rules",
            ));
        }
        Some(policy) => policy,
        None if has_network && needs_filter => EgressPolicy {
            allow_others: true,
            ..EgressPolicy::default()
        },
        None => return Ok(()),
    };
    // The fork has no transaction whose commit could send its writes.
    if request.egress.is_none() && holds_writes_back(host, parent).await? {
        policy.writes = WriteMode::Reject;
    }
    policy.writes = request.writes.unwrap_or(policy.writes);
    apply_policy(host, fork, policy, true).await
}

async fn holds_writes_back(host: &Host, sandbox: &Sandbox) -> Result<bool> {
    let transaction = host.store.find_transaction(sandbox.id).await?;
    let holding = transaction.filter(|open| open.info.writes != TransactionWrites::Allow);
    Ok(holding.is_some_and(|open| open.treatment().is_some()))
}

/// Copies the entries that guard a fork whose checkpoint has `mark`.
pub(crate) async fn inherit_ledger(
    host: &Host,
    parent: &Sandbox,
    mark: &LedgerMark,
    fork: (SandboxId, Epoch),
) -> Result<()> {
    for mut entry in select_inherited(list_entries(host, parent).await?, mark) {
        (entry.delivered_in, entry.info.unseen, entry.info.waiting) = (0, false, None);
        let attachment = host
            .store
            .read_attachment(parent.id, entry.info.number)
            .await?;
        host.store.save_entry(fork, &entry, &attachment).await?;
    }
    Ok(())
}

pub(crate) fn describe_unfiltered(sandbox: &Sandbox) -> HostError {
    HostError::conflict(format!(
        "{} was created without rules; create it with --allow or --writes, or fork it with \
         --writes once",
        sandbox.record.name
    ))
}

pub(crate) async fn show_policy(host: &Host, sandbox: &Sandbox) -> Result<EgressPolicy> {
    let egress = sandbox.in_store(&host.store).load_record().await?.1.egress;
    Ok(egress.ok_or_else(|| describe_unfiltered(sandbox))?.policy)
}

/// Gives a variable to each secret that the sandbox did not have at its creation.
fn note_later_secrets(egress: &mut EgressRecord, env: &[String]) {
    let (later, granted) = (&mut egress.later_secrets, &egress.policy.secrets);
    for name in granted {
        if !later.contains(name) && !env.contains(&format!("{name}={}", name_placeholder(name))) {
            later.push(name.clone());
        }
    }
    if later.len() > MAX_LATER_SECRETS {
        later.retain(|name| granted.contains(name));
    }
}

/// Stores the rules that `apply` makes of the present ones, and returns them.
pub(crate) async fn change_policy(
    host: &Host,
    sandbox: &Sandbox,
    apply: impl Fn(&EgressPolicy) -> Result<EgressPolicy>,
) -> Result<EgressPolicy> {
    // A start reads the rules under this lock.
    let state = sandbox.lock_turn_state().await;
    let running = state.running.as_ref().and_then(|r| r.egress.as_ref());
    let (rules, later_secrets) = loop {
        let (mut stored, mut record) = sandbox.in_store(&host.store).load_record().await?;
        let egress = record
            .egress
            .as_mut()
            .ok_or_else(|| describe_unfiltered(sandbox))?;
        let mut policy = apply(&egress.policy).inspect_err(|_| {
            // An earlier try of a revocation may have reached only the store.
            if let (Some(running), Ok(rules)) = (running, Rules::parse(&egress.policy)) {
                running.proxy.set_rules(rules);
            }
        })?;
        merge_spellings(&mut policy);
        let rules = check_policy(host, &sandbox.record.name, &policy, Some(egress)).await?;
        egress.policy = policy;
        note_later_secrets(egress, &record.spec.env);
        let later_secrets = egress.later_secrets.clone();
        if running.is_some() {
            stored.epoch = state.epoch;
        }
        match host
            .store
            .client
            .swap_sandbox_meta(&stored, record.seal(&host.store))
            .await
        {
            // A client has replaced the annotation meanwhile.
            Err(e) if e.kind() == ErrorKind::Conflict => {}
            swapped => break swapped.map(|()| (rules, later_secrets))?,
        }
    };
    let policy = rules.policy.clone();
    if let Some(running) = running {
        running.proxy.set_rules(rules);
        *running.later_secrets.lock() = later_secrets;
    } else if host.membership.is_some() && host.claims.is_wanted(sandbox.id).await? {
        let text = "the rules are stored, but another host may have started the sandbox with the \
                    old ones; repeat the request once it runs";
        return Err(HostError::new(ErrorKind::Unavailable, text));
    }
    Ok(policy)
}

pub(crate) async fn list_entries(host: &Host, sandbox: &Sandbox) -> Result<Vec<Entry>> {
    match sandbox.egress() {
        Some(proxy) => Ok(proxy.ledger.list_entries()),
        None if sandbox.settings.is_filtered() => {
            Ok(load_book(host, sandbox).await?.list_entries())
        }
        None => Ok(Vec::new()),
    }
}

/// Opens the ledger of a sandbox that does not run here, as its next instance will find it.
async fn load_book(host: &Host, sandbox: &Sandbox) -> Result<Book> {
    let store = &host.store;
    let (entries, head) = tokio::try_join!(store.list_entries(sandbox.id), store.head(sandbox.id))?;
    let notes = head.map(|(_, manifest, _)| store.open_notes(&manifest));
    let start = Start {
        epoch: u64::MAX,
        mark: notes.transpose()?.unwrap_or_default().ledger,
        ..Start::default()
    };
    Ok(Book::new(entries, start))
}

/// Completes the description of a sandbox that runs nowhere. `tidepool write list` shows a failure.
pub(crate) async fn add_waiting_writes(host: &Host, info: &mut SandboxInfo) {
    if info.state == SandboxState::Dead
        && let Some(sandbox) = host.sandboxes.get(info.id)
        && sandbox.settings.is_filtered()
    {
        match load_book(host, &sandbox).await {
            Ok(book) => {
                info.waiting_writes = book.list_waiting().take(MAX_WAITING_WRITES).collect()
            }
            Err(error) => tracing::warn!(sandbox = %info.name, %error, "cannot read a ledger"),
        }
    }
}

/// Lists the writes of a running sandbox that have left, and that a checkpoint has not seen.
pub(crate) fn list_writes_after(sandbox: &Sandbox, mark: &LedgerMark) -> Vec<WriteInfo> {
    let entries = sandbox
        .egress()
        .into_iter()
        .flat_map(|proxy| proxy.ledger.list_entries());
    let left = entries.filter(|e| e.may_have_left() && !mark.has_seen(e));
    left.map(|entry| entry.info).collect()
}

pub(crate) async fn resolve_writes(
    sandbox: &Sandbox,
    request: &ResolveWrites,
) -> Result<Vec<WriteInfo>> {
    let proxy = sandbox.egress().ok_or_else(|| {
        if sandbox.settings.is_filtered() {
            return sandbox.describe_absence();
        }
        describe_unfiltered(sandbox)
    })?;
    let (mut entries, numbers) = (proxy.ledger.list_entries(), &request.numbers);
    entries.retain(|e| e.may_have_left() && !proxy.ledger.is_open(e.info.number));
    if let Some(number) = numbers
        .iter()
        .find(|n| entries.iter().all(|e| e.info.number != **n))
    {
        return Err(HostError::not_found(format!(
            "no write {number} has left and ended; see `tidepool write list`"
        )));
    }
    let mut resolved = Vec::new();
    for entry in entries {
        let number = entry.info.number;
        let blocks = entry.is_in_doubt() || entry.info.unseen || entry.info.waiting.is_some();
        if numbers.contains(&number) || numbers.is_empty() && blocks {
            let done = proxy.ledger.resolve(number, request.resolution).await;
            resolved.push(done.context(format!("resolving {}", entry.info))?);
        }
    }
    Ok(resolved)
}
