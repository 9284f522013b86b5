//! `tidepool team`: teams with their quotas and grants.

use clap::{Args, Subcommand};
use tidepool_host_client::calls;
use tidepool_proto::api::teams::{SetTeam, TeamInfo, TeamSettings};
use tidepool_proto::size::parse_size;

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, fields, left, table};

pub(crate) const AFTER_HELP: &str = "\
A team sees only its own sandboxes, images, secrets and events. Operators see them as TEAM~NAME, or \
act as a member with --team. The value `none` removes a quota, or empties a list.

Examples:
  tidepool team create search --sandboxes 20 --memory 64G --image debian
  tidepool team set search --sandboxes none --private-networks
  tidepool token create ci --team search";

const NONE: &str = "none";

#[derive(Debug, Subcommand)]
pub(crate) enum TeamCommand {
    /// Create a team
    Create(Changes),
    /// Change some quotas or grants of a team; running sandboxes keep their mounts and networks
    Set(Changes),
    /// List the teams with their quotas
    List,
    /// Show a team's quotas, usage and grants
    Show {
        /// Name of the team [default: your own]
        #[arg(value_parser = parse_not_empty)]
        name: Option<String>,
    },
    /// Remove a team that has no sandboxes, images or secrets, and revoke its tokens
    Rm {
        /// Name of the team
        #[arg(value_parser = parse_not_empty)]
        name: String,
    },
}

/// A limit, or none.
#[derive(Debug, Clone, Copy)]
struct Quota(Option<u64>);

#[derive(Debug, Args)]
pub(crate) struct Changes {
    /// Name of the team: lowercase letters, digits and hyphens
    #[arg(value_parser = parse_not_empty)]
    name: String,
    /// Maximum number of the team's running and paused sandboxes
    #[arg(long, value_name = "N", value_parser = or_none(parse_count))]
    sandboxes: Option<Quota>,
    /// Maximum sum of the sandboxes' CPU limits. A sandbox without a CPU limit gets 1 CPU
    #[arg(long, value_name = "N", value_parser = or_none(parse_cpus))]
    cpus: Option<Quota>,
    /// Maximum sum of the sandboxes' memory limits. A sandbox without a memory limit gets the
    /// host's default, but no more than this quota
    #[arg(long, value_name = "SIZE", value_parser = or_none(parse_size))]
    memory: Option<Quota>,
    /// Quota for the team's images, newest checkpoints and recorded output. Above this size, the
    /// team cannot create sandboxes or images
    #[arg(long, value_name = "SIZE", value_parser = or_none(parse_size))]
    stored: Option<Quota>,
    /// Quota for the team's older checkpoints. Above this size, the team cannot create sandboxes or
    /// images
    #[arg(long, value_name = "SIZE", value_parser = or_none(parse_size))]
    history: Option<Quota>,
    /// Maximum number of the team's requests in a minute, on all hosts together
    #[arg(long, value_name = "N", value_parser = or_none(parse_count))]
    requests: Option<Quota>,
    /// Share this image of the operators with the team; '*' shares all such images. Repeatable;
    /// replaces the previous list
    #[arg(long, value_name = "NAME")]
    image: Vec<String>,
    /// Let the team mount this directory of the hosts. Repeatable; replaces the previous list
    #[arg(long, value_name = "PATH[:ro]")]
    mount: Vec<String>,
    /// Let the team use the hosts' registry logins and model keys
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    accounts: Option<bool>,
    /// Let the team's sandboxes, builds, pulls and model URLs reach private addresses
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    private_networks: Option<bool>,
    /// Model server of the team's new sandboxes, which may be private. Each step that goes there
    /// ends a turn. Repeatable; replaces the previous list
    #[arg(long, value_name = "HOST[:PORT]")]
    model_at: Vec<String>,
    /// Isolation that the team's new sandboxes must have; `none` removes the requirement, so that
    /// any isolation is allowed
    #[arg(long, value_name = "KIND", value_parser = ["container", "vm", NONE])]
    isolation: Option<String>,
    /// Make --own-size the default of the team's new sandboxes: their programs count the sandbox's
    /// CPUs and memory, and not the host's
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    own_size: Option<bool>,
}

fn or_none(
    parse: fn(&str) -> Result<u64, String>,
) -> impl Fn(&str) -> Result<Quota, String> + Clone {
    move |text| (text != NONE).then(|| parse(text)).transpose().map(Quota)
}

fn parse_count(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| "choose a whole number, or none".into())
}

fn parse_cpus(text: &str) -> Result<u64, String> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.1..=1e6).contains(&cpus) => Ok((cpus * 1000.0).round() as u64),
        _ => Err("choose a number from 0.1 to 1000000, or none".into()),
    }
}

impl Changes {
    fn apply(&self, old: TeamSettings) -> TeamSettings {
        let quota = |new: Option<Quota>, old| new.map_or(old, |Quota(new)| new);
        let list = |new: &[String], old| match new {
            [] => old,
            [only] if only == NONE => Vec::new(),
            new => new.to_vec(),
        };
        TeamSettings {
            sandboxes: quota(self.sandboxes, old.sandboxes),
            cpu_millis: quota(self.cpus, old.cpu_millis),
            memory_bytes: quota(self.memory, old.memory_bytes),
            stored_bytes: quota(self.stored, old.stored_bytes),
            history_bytes: quota(self.history, old.history_bytes),
            requests_per_minute: quota(self.requests, old.requests_per_minute),
            images: list(&self.image, old.images),
            mounts: list(&self.mount, old.mounts),
            model_at: list(&self.model_at, old.model_at),
            accounts: self.accounts.unwrap_or(old.accounts),
            private_networks: self.private_networks.unwrap_or(old.private_networks),
            own_size: self.own_size.unwrap_or(old.own_size),
            isolation: self
                .isolation
                .as_ref()
                .map_or(old.isolation, |kind| kind.parse().ok()),
        }
    }
}

pub(crate) async fn run(command: TeamCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let replace = |changes: Changes, version, old| {
        let settings = changes.apply(old);
        calls::set_team(&changes.name, &SetTeam { version, settings })
    };
    let (done, call) = match command {
        TeamCommand::List => {
            let all = client.ask(&calls::list_teams()).await?;
            return ui.print_result(&all, || build_table(&all));
        }
        TeamCommand::Show { name } => return show_team(name, client, ui).await,
        TeamCommand::Create(changes) => ("created", replace(changes, 0, TeamSettings::default())),
        TeamCommand::Set(changes) => {
            let old = client.ask(&calls::show_team(&changes.name)).await?;
            ("changed", replace(changes, old.version, old.settings))
        }
        TeamCommand::Rm { name } => ("removed", calls::remove_team(&name)),
    };
    let team = client.ask(&call).await?;
    warn_about_grants(&team, ui);
    ui.print_result(&team, || {
        format!("{done} team {}", human::escape(&team.name))
    })
}

fn warn_about_grants(team: &TeamInfo, ui: Ui) {
    if !team.beyond_grants.is_empty() {
        ui.warn(&format!(
            "these sandboxes have a mount or a network whose grant was taken back: {}. A running \
             sandbox keeps its access until `tidepool sandbox stop`, and cannot start again",
            human::escape(&team.beyond_grants.join(", "))
        ));
    }
}

fn show_cpus(millis: u64) -> String {
    (millis as f64 / 1000.0).to_string()
}

fn show_count(count: u64) -> String {
    count.to_string()
}

async fn show_team(name: Option<String>, client: &Client, ui: Ui) -> Result<(), Failure> {
    let name = match name {
        Some(name) => name,
        None => {
            let own = client.ask(&calls::show_caller()).await?.team;
            own.ok_or_else(|| Failure::usage("you are in no team; name one"))?
        }
    };
    let team = client.ask(&calls::show_team(&name)).await?;
    warn_about_grants(&team, ui);
    let (set, used) = (&team.settings, team.usage.unwrap_or_default());
    let part = |used, quota: Option<u64>, show: fn(u64) -> String| match quota {
        Some(quota) => format!("{} of {}", show(used), show(quota)),
        None => format!("{}, no quota", show(used)),
    };
    let list = |names: &[String]| match names {
        [] => NONE.to_owned(),
        names => human::escape(&names.join(", ")),
    };
    let grant = |is_granted| if is_granted { "yes" } else { "no" }.to_owned();
    let rate = set
        .requests_per_minute
        .map(|count| format!("{count} a minute"));
    ui.print_result(&team, || {
        fields(&[
            ("team", human::escape(&team.name)),
            ("sandboxes", part(used.sandboxes, set.sandboxes, show_count)),
            ("CPUs", part(used.cpu_millis, set.cpu_millis, show_cpus)),
            (
                "memory",
                part(used.memory_bytes, set.memory_bytes, human::size),
            ),
            (
                "stored",
                part(used.stored_bytes, set.stored_bytes, human::size),
            ),
            ("of which output", human::size(used.output_bytes)),
            (
                "history",
                part(used.history_bytes, set.history_bytes, human::size),
            ),
            ("requests", rate.unwrap_or_else(|| "no limit".into())),
            ("shared images", list(&set.images)),
            ("mounts", list(&set.mounts)),
            ("model servers", list(&set.model_at)),
            ("own size", if set.own_size { "yes" } else { "no" }.into()),
            ("accounts", grant(set.accounts)),
            ("private networks", grant(set.private_networks)),
            (
                "isolation",
                set.isolation.map_or("any", |kind| kind.name()).into(),
            ),
        ])
    })
}

fn build_table(teams: &[TeamInfo]) -> String {
    let columns = [
        "NAME",
        "SANDBOXES",
        "CPUS",
        "MEMORY",
        "STORED",
        "REQUESTS",
        "HISTORY",
    ]
    .map(left);
    let quota = |quota: Option<u64>, show: fn(u64) -> String| quota.map_or("-".into(), show);
    let row = |TeamInfo { name, settings, .. }: &TeamInfo| {
        vec![
            human::escape(name),
            quota(settings.sandboxes, show_count),
            quota(settings.cpu_millis, show_cpus),
            quota(settings.memory_bytes, human::size),
            quota(settings.stored_bytes, human::size),
            quota(settings.requests_per_minute, show_count),
            quota(settings.history_bytes, human::size),
        ]
    };
    table(&columns, teams.iter().map(row).collect())
}
