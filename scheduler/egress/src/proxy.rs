//! The proxy of one instance: its settings, and the names that its sandbox has looked up.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Instant;

use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use rustls::ClientConfig;
use tidepool_model_proxy::{Contact, Interceptor, ModelServer, ServerWatch};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};

use crate::authority::{Authority, Certificates};
use crate::book::Book;
use crate::keeper::Keeper;
use crate::ledger::Ledger;
use crate::model_servers::{ModelServers, Reach};
use crate::names::{KnownNames, Names, list_stems};
use crate::refusal::Refusal;
use crate::rules::{Dial, Rules, Treatment};
use crate::secrets::Additions;
use crate::target::{Destination, Hosts, Pattern, normalize_name};

/// The most bytes of one sandbox's writes that the host holds at a time.
pub(crate) const MAX_SPOOLED_BYTES: usize = 256 << 20;
/// Each look-up takes a thread.
const MAX_LOOKUPS: usize = 8;
/// Many names share an address at these ports, so a connection there has to say its name.
pub(crate) const WEB_PORTS: [u16; 2] = [80, 443];

pub struct Setup {
    pub keeper: Arc<dyn Keeper>,
    pub rules: Rules,
    pub model_servers: ModelServers,
    /// Takes the steps that go to the model servers.
    pub interceptor: Option<Arc<dyn Interceptor>>,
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
    /// Connections to servers whose clients have not ended their handshakes, oldest first.
    pub(crate) dialed: Mutex<Vec<(SocketAddrV4, Instant, TcpStream)>>,
    pub(crate) interceptor: Option<Arc<dyn Interceptor>>,
    model_servers: ModelServers,
    lookups: Semaphore,
    names: Mutex<Names>,
}

impl EgressProxy {
    pub async fn new(setup: Setup) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            ledger: Ledger::open(setup.keeper.clone(), setup.book, setup.is_adopted).await?,
            keeper: setup.keeper,
            settings: watch::Sender::new(Settings {
                rules: setup.rules.add_model_servers(&setup.model_servers).into(),
                transaction: setup.transaction,
            }),
            certificates: Certificates::new(setup.authority),
            tls: setup.tls,
            spool: Semaphore::new(MAX_SPOOLED_BYTES).into(),
            dialed: Mutex::default(),
            interceptor: setup.interceptor,
            model_servers: setup.model_servers,
            lookups: Semaphore::new(MAX_LOOKUPS),
            names: Mutex::default(),
        }))
    }

    /// Also closes the connections that the new rules forbid.
    pub fn set_rules(&self, rules: Rules) {
        let rules = rules.add_model_servers(&self.model_servers);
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

    pub(crate) fn note(&self, effect: &'static str, text: &str) {
        self.ledger.notes.add(effect, text);
    }

    pub(crate) fn note_refusal(&self, refusal: &Refusal) {
        self.note(refusal.effect, &refusal.text);
    }

    pub(crate) fn note_placeholder(&self, name: &str, place: &str) {
        let text = format!(
            "the placeholder of the secret {name} stays in {place}: the value goes only into the \
             headers of HTTPS requests to the secret's hosts"
        );
        self.note("unreplaced", &text);
    }

    /// Tells that TLS to a secret's host passes unread, and so without the secret.
    pub(crate) async fn note_unopened(&self, to: &Destination) {
        for secret in self.find_additions(to).await.unwrap_or_default().secrets {
            let text = format!(
                "the secret {} is not put into a connection to {to}, which is opaque or offers no \
                 HTTP/1",
                secret.info.name
            );
            self.note("unreplaced", &text);
        }
    }

    pub(crate) fn note_forbidden_address(&self, address: SocketAddrV4) {
        let name = self.names.lock().find_name(*address.ip(), |_| true);
        self.note_refusal(&forbid(&Destination { name, address }.to_string()));
    }

    /// Lists the names that a checkpoint keeps: only a rule for a name needs them.
    pub fn list_known_names(&self) -> KnownNames {
        let rules = self.rules();
        self.names.lock().list_newest(|name| rules.has_name(name))
    }

    /// Takes over the names of the checkpoint that the instance comes from.
    pub fn learn_names(&self, known: KnownNames) {
        let mut names = self.names.lock();
        for (name, address) in known {
            names.add_pair(name, address, None);
        }
    }

    /// Answers a DNS query of a sandbox with the `search` domains. Returns `None` for a forbidden
    /// name. Of the names that one look-up tries, only the one that the program asked for is noted.
    pub async fn look_up(&self, name: &str, search: &[String]) -> Option<Vec<Ipv4Addr>> {
        let (name, rules, notes) = (normalize_name(name)?, self.rules(), &self.ledger.notes);
        let retract_tries = |stem: &str| {
            for domain in search {
                notes.retract(&forbid(&format!("{stem}.{domain}")).text);
            }
        };
        let stems = list_stems(&name, search);
        retract_tries(&name);
        // With `report_only`, the connection that follows is reported.
        if rules.may_look_up(&name) || rules.policy.report_only {
            stems.into_iter().for_each(retract_tries);
            let addresses = self.resolve(&name).await;
            if addresses.is_empty() {
                self.note_unresolved(&name);
            }
            return Some(addresses);
        }
        let is_settled = |stem: &&str| rules.may_look_up(stem) || notes.has(&forbid(stem).text);
        if !name.ends_with(".arpa") && !stems.iter().any(is_settled) {
            self.note_refusal(&forbid(&name));
        }
        None
    }

    /// Reports a model server whose name has no address.
    fn note_unresolved(&self, name: &str) {
        let mut servers = self.model_servers.0.iter();
        let is_named = |hosts: &Hosts| matches!(hosts, Hosts::Name(own) if own == name);
        if let Some(models) = &self.interceptor
            && let Some(server) = servers.find(|server| is_named(&server.pattern.hosts))
        {
            let watch = models.watch_server(ModelServer {
                name: name.to_owned(),
                is_named_alone: !server.is_preset,
            });
            watch(Contact::Unreachable("its name has no IPv4 address".into()));
        }
    }

    async fn resolve(&self, name: &str) -> Vec<Ipv4Addr> {
        let _slot = self.lookups.acquire().await;
        let known = self.names.lock().find_answer(name, Instant::now());
        if let Some(addresses) = known {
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
        if !addresses.is_empty() {
            self.names
                .lock()
                .add_answer(name, &addresses, Instant::now());
        }
        addresses
    }

    /// Returns whether a connection of the sandbox to this address leads to a model server.
    pub async fn is_model_address(&self, address: SocketAddrV4) -> bool {
        let name = self.find_name(address);
        self.is_model_server(&Destination { name, address }).await
    }

    /// Returns a name for which the sandbox has got this address.
    pub(crate) fn find_name(&self, address: SocketAddrV4) -> Option<String> {
        self.names.lock().find_name(*address.ip(), |_| true)
    }

    /// Returns the model proxy, if a connection to this address leads to a model server.
    pub(crate) async fn find_interceptor(&self, address: SocketAddrV4) -> Option<&dyn Interceptor> {
        let interceptor = self.interceptor.as_deref()?;
        self.is_model_address(address).await.then_some(interceptor)
    }

    /// Returns whether a destination is a model server, by whichever name or address.
    pub(crate) async fn is_model_server(&self, to: &Destination) -> bool {
        self.find_model_server(to).await.is_some()
    }

    /// Begins an attempt to reach a destination. Only the outcome at a model server counts.
    pub(crate) async fn watch_server(&self, to: &Destination) -> ServerWatch {
        match (&self.interceptor, self.find_model_server(to).await) {
            (Some(models), Some(server)) => models.watch_server(server),
            _ => Box::new(|_| ()),
        }
    }

    /// Reports a failed connection, unless a rule has refused it.
    pub(crate) async fn note_failed_connection(&self, to: &Destination, failure: &io::Error) {
        if failure.kind() != io::ErrorKind::PermissionDenied {
            let watch = self.watch_server(to).await;
            watch(Contact::Unreachable(failure.to_string()));
        }
    }

    async fn find_model_server(&self, to: &Destination) -> Option<ModelServer> {
        for server in &self.model_servers.0 {
            let pattern = &server.pattern;
            // Many names may share the address of a server that is named by its name.
            let is_match = match to.name {
                Some(_) => pattern.has_host(to) || pattern.has_address(to.address),
                None => !server.is_preset && self.leads_to(pattern, to.address).await,
            };
            if is_match {
                return Some(ModelServer {
                    name: to.to_string(),
                    is_named_alone: !server.is_preset && pattern.is_single(),
                });
            }
        }
        None
    }

    /// Returns the widest reach of the model servers that have this address.
    pub(crate) async fn choose_reach(&self, address: SocketAddrV4) -> Option<Reach> {
        let mut reach = None;
        for server in &self.model_servers.0 {
            if Some(server.reach) > reach && self.leads_to(&server.pattern, address).await {
                reach = Some(server.reach);
            }
        }
        reach
    }

    /// Returns whether a pattern has an address, or a name that the host has resolved to it.
    async fn leads_to(&self, pattern: &Pattern, address: SocketAddrV4) -> bool {
        if !pattern.ports.contains(&address.port()) {
            return false;
        }
        match &pattern.hosts {
            Hosts::Range(range) => range.contains(address.ip()),
            Hosts::Name(name) => self.resolve(name).await.contains(address.ip()),
            Hosts::Below(_) => {
                let mut names = self.names.lock();
                let found = names.find_name(*address.ip(), |name| pattern.has_name(name));
                found.is_some()
            }
        }
    }

    /// Lists the addresses at which to reach an allowed destination, the best one first.
    pub(crate) async fn choose_addresses(&self, to: &Destination, dial: Dial) -> Vec<Ipv4Addr> {
        let (chosen, name) = (*to.address.ip(), to.host());
        let is_trusted = self.names.lock().is_trusted(&name, chosen, Instant::now());
        if dial == Dial::Address || is_trusted || self.rules().policy.report_only {
            return vec![chosen];
        }
        let mut addresses = self.resolve(&name).await;
        addresses.sort_by_key(|address| *address != chosen);
        if self.check_address(to).await.is_err() {
            let text = format!(
                "a read from {to} went to that name's own server, since the sandbox's rules do \
                 not allow {chosen}, which the client chose"
            );
            self.note("altered", &text);
        }
        addresses
    }

    /// Refuses an allowed name at a forbidden address that it never had, as from `/etc/hosts`. A
    /// write must not go to the name's own server then.
    pub(crate) async fn check_address(&self, to: &Destination) -> Result<(), Refusal> {
        let (rules, chosen, name) = (self.rules(), *to.address.ip(), to.host());
        let is_known = || {
            self.names
                .lock()
                .find_name(chosen, |known| known == name)
                .is_some()
        };
        if rules.judge(to) != Some(Dial::Name) || rules.policy.report_only || is_known() {
            return Ok(());
        }
        if self.resolve(&name).await.is_empty() || is_known() {
            return Ok(());
        }
        Err(forbid(&format!(
            "{}, which is no address of {name}",
            to.address
        )))
    }

    /// Finds the destination of a connection that names no server.
    pub(crate) async fn guess_destination(&self, address: SocketAddrV4) -> Destination {
        let mut to = self.find_allowed_name(address).await;
        to.name.take_if(|_| WEB_PORTS.contains(&address.port()));
        to
    }

    /// Finds a name by which the rules allow an address, unless they allow the address itself.
    pub(crate) async fn find_allowed_name(&self, address: SocketAddrV4) -> Destination {
        let rules = self.rules();
        let with_name = |name: Option<String>| Destination { name, address };
        if rules.judge(&with_name(None)).is_some() {
            return with_name(None);
        }
        let is_allowed = |name: &str| rules.judge(&with_name(Some(name.into()))).is_some();
        let find = || self.names.lock().find_name(*address.ip(), is_allowed);
        if find().is_none() && !WEB_PORTS.contains(&address.port()) {
            // The program may have the address from elsewhere, such as its configuration.
            let names = rules.list_names(address.port());
            join_all(Vec::from_iter(
                names.into_iter().map(|name| self.resolve(name)),
            ))
            .await;
        }
        with_name(find())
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
