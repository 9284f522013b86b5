//! `tidepool egress`, and the options that give a new sandbox rules.

use clap::{Args, Subcommand, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{EgressPolicy, WriteMode};

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, fields};

#[derive(Debug, Subcommand)]
pub(crate) enum EgressCommand {
    /// Show the rules of a sandbox
    Show(SandboxArg),
    /// Allow further destinations
    Allow(DestinationArgs),
    /// Take back allowed destinations, and close their connections
    Revoke(DestinationArgs),
    /// Replace the rules that the options name, and keep the others
    Set {
        #[command(flatten)]
        sandbox: SandboxArg,
        #[command(flatten)]
        options: EgressOptions,
        /// End --report-only
        #[arg(long, conflicts_with = "report_only")]
        enforce: bool,
        /// Take back all secrets
        #[arg(long, conflicts_with = "secret")]
        no_secrets: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct DestinationArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Destinations, as for --allow
    #[arg(value_name = "HOST", required = true)]
    destinations: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Args)]
pub(crate) struct EgressOptions {
    /// Reach only this name, *.name, address or range, with an optional :PORT; repeatable
    #[arg(long, value_name = "HOST", value_delimiter = ',')]
    allow: Vec<String>,
    /// Report the destinations that --allow does not name, and let them pass
    #[arg(long)]
    report_only: bool,
    /// Secret that it may use; a new sandbox has its placeholder in $NAME; repeatable
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// The treatment of requests that change something outside
    #[arg(long, value_enum, value_name = "MODE")]
    writes: Option<WritesOption>,
    /// Endpoint whose POSTs are no writes; repeatable
    #[arg(long, value_name = "HOST/PATH")]
    read: Vec<String>,
    /// Destination whose TLS the host never opens, as for pinned certificates; repeatable
    #[arg(long, value_name = "HOST")]
    opaque: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, ValueEnum)]
pub(crate) enum WritesOption {
    /// Send them unrecorded; a recovery may repeat them
    Allow,
    /// Record them, so that no recovery sends one again
    Once,
    /// Refuse them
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
            (&mut policy.reads, self.read),
            (&mut policy.opaque, self.opaque),
        ] {
            if !new.is_empty() {
                *old = new;
            }
        }
    }
}

pub(crate) async fn run(command: EgressCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let name = match &command {
        EgressCommand::Show(sandbox) | EgressCommand::Set { sandbox, .. } => sandbox.name.clone(),
        EgressCommand::Allow(args) | EgressCommand::Revoke(args) => args.sandbox.name.clone(),
    };
    let mut policy = client.ask(&calls::show_egress(&name)).await?;
    match command {
        EgressCommand::Show(_) => return ui.print_result(&policy, || describe_policy(&policy)),
        EgressCommand::Allow(args) => {
            policy
                .allow
                .retain(|rule| !args.destinations.contains(rule));
            policy.allow.extend(args.destinations);
        }
        EgressCommand::Revoke(args) => revoke_rules(&mut policy, &args.destinations)?,
        EgressCommand::Set {
            options,
            enforce,
            no_secrets,
            ..
        } => {
            options.apply_to(&mut policy);
            policy.report_only &= !enforce;
            policy.secrets.retain(|_| !no_secrets);
        }
    }
    let policy = client.ask(&calls::replace_egress(&name, &policy)).await?;
    ui.print_result(&policy, || describe_policy(&policy))
}

fn revoke_rules(policy: &mut EgressPolicy, rules: &[String]) -> Result<(), Failure> {
    if policy.allow_others {
        return Err(Failure::usage("the sandbox may reach all destinations")
            .hint("name the allowed ones with `tidepool egress set --allow`"));
    }
    if let Some(rule) = rules.iter().find(|rule| !policy.allow.contains(rule)) {
        return Err(
            Failure::usage(format!("there is no rule {}", human::escape(rule)))
                .hint("`tidepool egress show` lists the rules"),
        );
    }
    policy.allow.retain(|rule| !rules.contains(rule));
    Ok(())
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
        ("opaque", join(&policy.opaque)),
    ];
    rows.retain(|(_, text)| !text.is_empty());
    fields(&rows)
}
