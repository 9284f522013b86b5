//! `tidepool token`: the credentials of a team's members.

use clap::Subcommand;
use tidepool_host_client::calls;
use tidepool_proto::api::teams::{CreateToken, TokenInfo};
use tidepool_startup::seconds::parse_seconds;

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, table};

pub(crate) const AFTER_HELP: &str = "\
To use a token with `tidepool` or the Python client, set TIDEPOOL_TOKEN and TIDEPOOL_HOSTS. The same
token also works as an E2B_API_KEY.

Examples:
  tidepool token create ci --team search --expires 90d
  tidepool token create dashboard --team search --read-only
  tidepool token list --team search";

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token for the team that --team names. The token is printed only once
    #[command(override_usage = "tidepool token create [OPTIONS] --team <TEAM> <NAME>")]
    Create {
        /// Name of the token's holder, which events show
        #[arg(value_parser = parse_not_empty)]
        name: String,
        /// The token can read all of the team's data, including files, but cannot change anything
        #[arg(long)]
        read_only: bool,
        /// Time after which the token expires, such as 12h or 90d [default: never]
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        expires: Option<u32>,
    },
    /// List the tokens of all teams, or of the team that --team names
    List,
    /// Revoke a token on all hosts, and close its connections
    Revoke {
        /// Id of the token, from `tidepool token list`
        #[arg(value_parser = parse_not_empty)]
        id: String,
    },
}

/// `client` acts for no team, and `team` is the value of `--team`.
pub(crate) async fn run(
    command: TokenCommand,
    team: Option<String>,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    match command {
        TokenCommand::Create {
            name,
            read_only,
            expires,
        } => {
            let request = CreateToken {
                team: team.ok_or_else(|| Failure::usage("name the token's team with --team"))?,
                name,
                read_only,
                lifetime_s: expires,
            };
            let made = client.ask(&calls::create_token(&request)).await?;
            ui.note(&format!(
                "the token {} is shown only now",
                human::escape(&made.id)
            ));
            ui.print_result(&made, || human::escape(made.token.as_deref().unwrap_or("")))
        }
        TokenCommand::List => {
            let mut all = client.ask(&calls::list_tokens()).await?;
            all.retain(|token| team.as_ref().is_none_or(|team| *team == token.team));
            ui.print_result(&all, || build_table(&all))
        }
        TokenCommand::Revoke { id } => {
            let info = client.ask(&calls::revoke_token(&id)).await?;
            let text = format!("revoked the token {} of team {}", info.name, info.team);
            ui.print_result(&info, || human::escape(&text))
        }
    }
}

fn build_table(tokens: &[TokenInfo]) -> String {
    let columns = [
        left("ID"),
        left("TEAM"),
        flexible("NAME"),
        left("RIGHTS"),
        left("ENDS"),
        left("MADE BY"),
    ];
    let row = |token: &TokenInfo| {
        vec![
            human::escape(&token.id),
            human::escape(&token.team),
            human::escape(&token.name),
            if token.read_only {
                "read"
            } else {
                "read, write"
            }
            .into(),
            match token.revoked_ms {
                Some(ms) => format!("revoked {}", human::time(ms)),
                None => token.expires_ms.map_or("never".into(), human::time),
            },
            human::escape(token.created_by.as_deref().unwrap_or("unknown")),
        ]
    };
    table(&columns, tokens.iter().map(row).collect())
}
