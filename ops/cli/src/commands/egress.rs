//! `tidepool egress`, and the options that give a new sandbox rules.

use clap::{Args, Subcommand, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{EgressPolicy, WriteMode};
use tidepool_proto::api::egress_change::{EgressChange, list_fields};

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, fields};

#[derive(Debug, Subcommand)]
pub(crate) enum EgressCommand {
    /// Show the rules of a sandbox
    Show(SandboxArg),
    /// Allow more destinations
    Allow(DestinationArgs),
    /// Remove allowed destinations, and close the connections to them
    Revoke(DestinationArgs),
    /// Replace the rules that the options name, and keep all other rules
    Set {
        #[command(flatten)]
        sandbox: SandboxArg,
        #[command(flatten)]
        options: EgressOptions,
        /// Turn --report-only off, so that the rules block again
        #[arg(long, conflicts_with = "report_only")]
        enforce: bool,
        /// Remove all secrets from the sandbox
        #[arg(long, conflicts_with = "secret")]
        no_secrets: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DestinationArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Destinations, as for --allow
    #[arg(value_name = "HOST", required = true, value_delimiter = ',')]
    destinations: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct EgressOptions {
    /// Allow connections to this name, *.name, address or range, with an optional :PORT. All other
    /// destinations are blocked; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    allow: Vec<String>,
    /// Do not block the destinations that --allow does not name, but report them
    #[arg(long)]
    report_only: bool,
    /// Let the sandbox use this secret. Commands see only a placeholder, in the variable $NAME;
    /// repeatable
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    secret: Vec<String>,
    /// What to do with writes, which are requests that change something outside the sandbox
    #[arg(long, value_enum, value_name = "MODE")]
    writes: Option<WritesOption>,
    /// Treat POST requests to this endpoint as reads, not as writes. A * stands for any part of one
    /// path segment; repeatable
    #[arg(long, value_name = "HOST/PATH")]
    read: Vec<String>,
    /// Endpoint whose writes are safe to send twice, or @models for the calls of model APIs;
    /// repeatable
    #[arg(long, value_name = "HOST/PATH")]
    repeatable: Vec<String>,
    /// Never decrypt connections to this destination, for programs that pin certificates;
    /// repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    opaque: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum WritesOption {
    /// Send writes without recording them; a restored sandbox may send a write again
    Allow,
    /// Record writes, so that a restored sandbox sends no write twice
    Once,
    /// Refuse all writes
    Reject,
}

impl From<WritesOption> for WriteMode {
    fn from(option: WritesOption) -> Self {
        match option {
            WritesOption::Allow => Self::Allow,
            WritesOption::Once => Self::Once,
            WritesOption::Reject => Self::Reject,
        }
    }
}

impl EgressOptions {
    /// Returns `None` if no option asks for rules.
    pub(crate) fn into_policy(self) -> Option<EgressPolicy> {
        (self != Self::default()).then(|| {
            let mut policy = EgressPolicy {
                allow_others: true,
                ..EgressPolicy::default()
            };
            self.apply_to(&mut policy);
            policy
        })
    }

    fn apply_to(self, policy: &mut EgressPolicy) {
        policy.allow_others &= self.allow.is_empty() && !self.report_only;
        policy.report_only |= self.report_only;
        policy.writes = self.writes.map_or(policy.writes, WriteMode::from);
        for (old, new) in [
            (&mut policy.allow, self.allow),
            (&mut policy.secrets, self.secret),
            (&mut policy.reads, split_endpoints(&self.read)),
            (&mut policy.repeatable, split_endpoints(&self.repeatable)),
            (&mut policy.opaque, self.opaque),
        ] {
            if !new.is_empty() {
                *old = new;
            }
        }
    }

    /// Returns a change that sets the fields which the options name, and no others.
    fn into_change(self) -> EgressChange {
        let named = [
            ("allow_others", !self.allow.is_empty() || self.report_only),
            ("writes", self.writes.is_some()),
        ];
        let mut policy = EgressPolicy::default();
        let unset = list_fields(&policy);
        self.apply_to(&mut policy);
        let mut set = list_fields(&policy);
        set.retain(|name, value| unset.get(name) != Some(&*value) || named.contains(&(name, true)));
        EgressChange {
            set,
            ..EgressChange::default()
        }
    }
}

/// A path may have commas too, so only a comma before a host with a dot begins another endpoint.
fn split_endpoints(lists: &[String]) -> Vec<String> {
    let mut endpoints: Vec<String> = Vec::new();
    for list in lists {
        for (place, part) in list.split(',').enumerate() {
            let has_host = part
                .split_once('/')
                .is_some_and(|(host, _)| host.contains('.'));
            match endpoints.last_mut() {
                Some(last)
                    if place > 0 && last.contains('/') && !has_host && !part.starts_with('@') =>
                {
                    last.extend([",", part])
                }
                _ => endpoints.push(part.into()),
            }
        }
    }
    endpoints
}

pub(crate) async fn run(command: EgressCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let name = match &command {
        EgressCommand::Show(sandbox) | EgressCommand::Set { sandbox, .. } => sandbox.name.clone(),
        EgressCommand::Allow(args) | EgressCommand::Revoke(args) => args.sandbox.name.clone(),
    };
    let mut change = EgressChange::default();
    match command {
        EgressCommand::Show(_) => {
            let policy = client.ask(&calls::show_egress(&name)).await?;
            return ui.print_result(&policy, || describe_policy(&policy));
        }
        EgressCommand::Allow(args) => change.allow = args.destinations,
        EgressCommand::Revoke(args) => change.revoke = args.destinations,
        EgressCommand::Set {
            options,
            enforce,
            no_secrets,
            ..
        } => {
            change = options.into_change();
            if enforce {
                change.set.insert("report_only".into(), false.into());
            }
            if no_secrets {
                change.set.insert("secrets".into(), serde_json::json!([]));
            }
        }
    }
    let policy = client.ask(&calls::change_egress(&name, &change)).await?;
    ui.print_result(&policy, || describe_policy(&policy))
}

fn describe_policy(policy: &EgressPolicy) -> String {
    let join = |list: &[String]| human::escape(&list.join(", "));
    let others = match (policy.allow_others, policy.report_only) {
        (true, _) => "allowed",
        (false, true) => "reported",
        (false, false) => "refused",
    };
    let mut rows = vec![
        ("allowed", join(&policy.allow)),
        ("denied", join(&policy.deny)),
        ("others", others.into()),
        ("secrets", join(&policy.secrets)),
        (
            "headers for",
            join(&Vec::from_iter(policy.headers.keys().cloned())),
        ),
        ("writes", human::variant(&policy.writes)),
        ("reads", join(&policy.reads)),
        ("repeatable", join(&policy.repeatable)),
        ("opaque", join(&policy.opaque)),
    ];
    rows.retain(|(_, text)| !text.is_empty());
    fields(&rows)
}
