//! `tidepool certificate`: the certificates that `tidepool-store issue-client` has made.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use tidepool_basics::text_file::read_text_file;
use tidepool_host_client::calls;
use tidepool_proto::api::certificates::{CertificateInfo, RevokeCertificate};
use tidepool_store_client::operator::certificates;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::store::{Store, StoreArgs};
use crate::ui::{Ui, flexible, left, table};

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

#[derive(Debug, Subcommand)]
pub(crate) enum CertificateCommand {
    /// List the issued certificates with their holders and expiry dates
    List {
        #[command(flatten)]
        store: StoreArgs,
    },
    /// Revoke a certificate permanently, and close its connections
    Revoke {
        /// Serial number, as in `certificate list`
        #[arg(required_unless_present = "file", conflicts_with = "file")]
        serial: Option<String>,
        /// File or directory of the certificate to revoke. This also works for a certificate that
        /// is not listed
        #[arg(long, value_name = "PATH")]
        file: Option<PathBuf>,
        #[command(flatten)]
        store: StoreArgs,
    },
}

pub(crate) async fn run(
    command: CertificateCommand,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    match command {
        CertificateCommand::List { store } => {
            let list = match store.open(client).await? {
                Store::Host(host) => host.ask(&calls::list_certificates()).await?,
                Store::Direct(store) => certificates::list_certificates(&store).await?,
            };
            ui.print_result(&list, || describe(&list))
        }
        CertificateCommand::Revoke {
            serial,
            file,
            store,
        } => {
            let pem = file.as_deref().map(read_certificate).transpose()?;
            let request = RevokeCertificate { serial, pem };
            let revoked = match store.open(client).await? {
                Store::Host(host) => host.ask(&calls::revoke_certificate(&request)).await?,
                Store::Direct(store) => certificates::revoke_certificate(&store, &request).await?,
            };
            ui.print_result(&revoked, || {
                let name = human::escape(&revoked.name);
                format!(
                    "certificate {} of {name} is revoked",
                    revoked.serial.short()
                )
            })
        }
    }
}

/// Reads the first certificate of a file. A key beside it must not leave this machine.
fn read_certificate(path: &Path) -> Result<String, Failure> {
    let path = match path.is_dir() {
        true => path.join("client.pem"),
        false => path.to_owned(),
    };
    let text = read_text_file(&path);
    let text = text.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?;
    let content = text
        .split_once(BEGIN)
        .and_then(|(_, rest)| rest.split_once(END));
    let missing = || Failure::usage(format!("{} holds no certificate", path.display()));
    Ok(format!("{BEGIN}{}{END}\n", content.ok_or_else(missing)?.0))
}

fn describe(list: &[CertificateInfo]) -> String {
    let columns = [
        left("SERIAL"),
        flexible("NAME"),
        left("ROLE"),
        left("DOMAIN"),
        left("EXPIRES"),
        left("RENEWS"),
        left("STATE"),
    ];
    let row = |c: &CertificateInfo| {
        vec![
            c.serial.short(),
            human::escape(&c.name),
            human::escape(&c.role),
            human::escape(if c.domain.is_empty() { "-" } else { &c.domain }),
            human::time(c.expires_ms),
            (if c.renews { "yes" } else { "no" }).to_owned(),
            format!("{:?}", c.state).to_lowercase(),
        ]
    };
    table(&columns, list.iter().map(row).collect())
}
