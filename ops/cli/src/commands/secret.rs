//! `tidepool secret`: values that sandboxes use without seeing them.

use std::io::IsTerminal;

use clap::Subcommand;
use tidepool_basics::text_file::read_text;
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{SecretInfo, SetSecret};
use tokio::io::AsyncReadExt;

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, table};

/// More than any secret has, so that the daemon names the limit.
const MAX_READ_BYTES: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum SecretCommand {
    /// Store or replace a secret; the value is read from stdin
    Set {
        /// Name of the secret. The variable that holds its placeholder has the same name
        #[arg(value_parser = parse_not_empty)]
        name: String,
        /// Server that may get the value: a name, *.name or address, with an optional :PORT;
        /// repeatable
        #[arg(long, value_name = "HOST", required = true, value_delimiter = ',')]
        host: Vec<String>,
    },
    /// List the secrets, without their values
    List,
    /// Remove a secret; no later request gets its value
    Rm {
        /// Name of the secret
        #[arg(value_parser = parse_not_empty)]
        name: String,
    },
}

pub(crate) async fn run(command: SecretCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let (done, call) = match command {
        SecretCommand::List => {
            let all = client.ask(&calls::list_secrets()).await?;
            return ui.print_result(&all, || build_table(&all));
        }
        SecretCommand::Set { name, host } => {
            let new = SetSecret {
                value: read_value(ui).await?,
                hosts: host,
                ..SetSecret::default()
            };
            ("stored", calls::set_secret(&name, &new))
        }
        SecretCommand::Rm { name } => ("removed", calls::remove_secret(&name)),
    };
    let info = client.ask(&call).await?;
    ui.print_result(&info, || {
        human::escape(&format!(
            "{done} {} for {}",
            info.name,
            info.hosts.join(", ")
        ))
    })
}

async fn read_value(ui: Ui) -> Result<String, Failure> {
    if std::io::stdin().is_terminal() {
        return Err(Failure::usage("a terminal would show the value")
            .hint("give it through a pipe, or with <FILE"));
    }
    let mut bytes = Vec::new();
    let read = tokio::io::stdin()
        .take(MAX_READ_BYTES)
        .read_to_end(&mut bytes)
        .await;
    read.map_err(|e| Failure::usage(format!("cannot read the value from stdin: {e}")))?;
    let text = read_text(&bytes[..], MAX_READ_BYTES).map_err(|_| {
        Failure::usage("the value is neither UTF-8, nor UTF-16 with a byte order mark")
            .hint("a secret goes into HTTP headers; encode other bytes as the server expects them")
    })?;
    let line = text.trim_end_matches(['\r', '\n']);
    let value = line.trim_ascii();
    if value != line {
        ui.warn("removed the white space at the ends of the value, which no HTTP header keeps");
    }
    Ok(value.to_owned())
}

fn build_table(secrets: &[SecretInfo]) -> String {
    let columns = [
        left("NAME"),
        flexible("HOSTS"),
        left("PLACEHOLDER"),
        left("CHANGED"),
    ];
    let row = |s: &SecretInfo| {
        vec![
            human::escape(&s.name),
            human::escape(&s.hosts.join(", ")),
            human::escape(&s.placeholder),
            human::time(s.updated_ms),
        ]
    };
    table(&columns, secrets.iter().map(row).collect())
}
