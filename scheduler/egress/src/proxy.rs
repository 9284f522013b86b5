//! The proxy of one instance: its settings, and the names that its sandbox has looked up.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::sync::{Semaphore, watch};

use crate::authority::{Authority, Certificates};
use crate::book::Book;
use crate::keeper::Keeper;
use crate::ledger::Ledger;
use crate::refusal::Refusal;
use crate::rules::{Dial, Rules, Treatment};
use crate::secrets::Additions;
use crate::target::{Destination, normalize_name};

/// The most bytes of one sandbox's writes that the host holds at a time.
pub(crate) const MAX_SPOOLED_BYTES: usize = 256 << 20;
/// Each look-up takes a thread.
const MAX_LOOKUPS: usize = 8;
const MAX_NAMES: usize = 1024;
const NAME_TIME: Duration = Duration::from_secs(5);
/// Many names share an address at these ports, so a connection there has to say its name.
const WEB_PORTS: [u16; 2] = [80, 443];

pub struct Setup {
    pub keeper: Arc<dyn Keeper>,
    pub rules: Rules,
    pub transaction: Option<Treatment>,
    pub book: Book,
    /// The instance has outlived a daemon, and was not restored.
    pub is_adopted: bool,
    pub authority: Authority,
    /// Verifies servers.
    pub tls: Arc<ClientConfig>,
}

#[derive(Clone)]
pub(crate) struct Settings {
    pub(crate) rules: Arc<Rules>,
    transaction: Option<Treatment>,
}

impl Settings {
    pub(crate) fn treatment(&self) -> Treatment {
        self.rules.choose_treatment(self.transaction)
    }
}

pub struct EgressProxy {
    pub ledger: Arc<Ledger>,
    pub(crate) keeper: Arc<dyn Keeper>,
    pub(crate) settings: watch::Sender<Settings>,
    pub(crate) certificates: Certificates,
    pub(crate) tls: Arc<ClientConfig>,
    pub(crate) spool: Arc<Semaphore>,
    lookups: Semaphore,
    names: Mutex<HashMap<String, (Instant, Vec<Ipv4Addr>)>>,
}

impl EgressProxy {
    pub async fn new(setup: Setup) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            ledger: Ledger::open(setup.keeper.clone(), setup.book, setup.is_adopted).await?,
            keeper: setup.keeper,
            settings: watch::Sender::new(Settings {
                rules: setup.rules.into(),
                transaction: setup.transaction,
            }),
            certificates: Certificates::new(setup.authority),
            tls: setup.tls,
            spool: Semaphore::new(MAX_SPOOLED_BYTES).into(),
            lookups: Semaphore::new(MAX_LOOKUPS),
            names: Mutex::default(),
        }))
    }

    /// Also closes the connections that the new rules forbid.
    pub fn set_rules(&self, rules: Rules) {
        self.settings
            .send_modify(|settings| settings.rules = rules.into());
    }

    pub fn set_transaction(&self, treatment: Option<Treatment>) {
        self.settings
            .send_modify(|settings| settings.transaction = treatment);
    }

    pub fn rules(&self) -> Arc<Rules> {
        self.settings.borrow().rules.clone()
    }

    pub(crate) fn treatment(&self) -> Treatment {
        self.settings.borrow().treatment()
    }

    pub(crate) fn note_refusal(&self, refusal: &Refusal) {
        self.ledger.notes.add(refusal.effect, &refusal.text);
    }

    /// Answers a DNS query of the sandbox. Returns `None` for a forbidden name.
    pub async fn look_up(&self, name: &str) -> Option<Vec<Ipv4Addr>> {
        let (name, rules) = (normalize_name(name)?, self.rules());
        // With `report_only`, the connection that follows is reported.
        if rules.may_look_up(&name) || rules.policy.report_only {
            return Some(self.resolve(&name).await);
        }
        if !name.ends_with(".arpa") {
            self.note_refusal(&forbid(&name));
        }
        None
    }

    pub(crate) async fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        let _slot = self.lookups.acquire().await;
        let known = self.names.lock().get(name).cloned();
        if let Some((_, addresses)) = known.filter(|(at, _)| at.elapsed() < NAME_TIME) {
            return addresses;
        }
        let found = tokio::net::lookup_host((name, 0))
            .await
            .into_iter()
            .flatten();
        let addresses = Vec::from_iter(found.filter_map(|found| match found.ip() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        }));
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES {
            names.clear();
        }
        if !addresses.is_empty() {
            names.insert(name.to_owned(), (Instant::now(), addresses.clone()));
        }
        addresses
    }

    /// Finds an allowed name for the address of a connection that names no server.
    pub(crate) async fn guess_destination(&self, address: SocketAddrV4) -> Destination {
        let (rules, bare) = (
            self.rules(),
            Destination {
                name: None,
                address,
            },
        );
        if rules.judge(&bare).is_some() || WEB_PORTS.contains(&address.port()) {
            return bare;
        }
        let find = || {
            let names = self.names.lock();
            let fitting = names
                .iter()
                .filter(|(_, (_, all))| all.contains(address.ip()));
            let mut named = fitting.map(|(name, _)| Destination {
                name: Some(name.clone()),
                address,
            });
            named.find(|to| rules.judge(to).is_some())
        };
        if find().is_none() {
            // A restored process may have looked the name up on another host.
            join_all(
                rules
                    .list_names(address.port())
                    .into_iter()
                    .map(|name| self.resolve(name)),
            )
            .await;
        }
        find().unwrap_or(bare)
    }

    pub(crate) fn judge(&self, to: &Destination) -> Result<Dial, Refusal> {
        let rules = self.rules();
        match rules.judge(to) {
            Some(dial) => Ok(dial),
            None if rules.policy.report_only => {
                self.ledger.notes.add(
                    "reported",
                    &format!("the sandbox's rules would not allow {to}"),
                );
                Ok(Dial::Address)
            }
            None => Err(forbid(&to.to_string())),
        }
    }

    /// Reads the secrets anew each time, so that a removal reaches every host at once.
    pub(crate) async fn find_additions(&self, to: &Destination) -> Result<Additions, Refusal> {
        let rules = self.rules();
        let reads = rules
            .list_secrets()
            .into_iter()
            .map(|name| self.keeper.read_secret(name));
        let secrets = try_join_all(Vec::from_iter(reads)).await;
        let secrets = secrets
            .map_err(|e| Refusal::failed(format!("cannot read the sandbox's secrets: {e}")))?;
        Ok(Additions {
            secrets: secrets
                .into_iter()
                .flatten()
                .filter(|s| s.is_for(to))
                .collect(),
            granted: rules.policy.secrets.clone(),
            headers: rules.find_headers(to),
        })
    }
}

fn forbid(destination: &str) -> Refusal {
    Refusal::by_rule(format!(
        "the sandbox's rules do not allow {destination}; its owner can add it with \
         `tidepool egress allow`"
    ))
}
