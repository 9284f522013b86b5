//! `tidepool backup export-key` and `import-key`. They work on this machine's state directory, so
//! they need no daemon, and neither key nor passphrase travels.

use std::fs::{DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::json;
use tidepool_basics::text_file::decode_text;
use tidepool_proto::{DomainId, DomainKey, ErrorKind};
use tidepool_store_backup::BackupError;
use tidepool_store_backup::key_file::{IMPORTED_FILE, NamedKey};

use crate::failure::Failure;
use crate::terminal::ask_secret;
use crate::ui::Ui;

/// The most bytes of a key file or of a file with a passphrase.
const MAX_FILE: u64 = 4096;

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// File with the exported key
    file: PathBuf,
    /// File whose first line is the passphrase, of at least 12 characters [default: ask]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// State directory of the daemon on this machine
    #[arg(
        long,
        env = "TIDEPOOL_STATE_DIR",
        value_name = "DIR",
        default_value = "/var/lib/tidepool"
    )]
    state_dir: PathBuf,
}

impl From<BackupError> for Failure {
    fn from(e: BackupError) -> Self {
        Failure::new(e.kind, e.to_string())
    }
}

pub(super) async fn export_key(args: &KeyArgs, ui: Ui) -> Result<(), Failure> {
    let key = read_own_key(&args.state_dir)?;
    let passphrase = read_passphrase(args).await?;
    if args.passphrase_file.is_none() && ask_secret("once more: ").await? != passphrase {
        return Err(Failure::usage("the two passphrases differ"));
    }
    let text = key.export(&passphrase)?;
    write_new_file(&args.file, text.as_bytes()).map_err(describe_io("write", &args.file))?;
    let note = format!(
        "wrote the key to {}; do not store that file with the backups",
        args.file.display()
    );
    print_key(&key, &note, ui)
}

pub(super) async fn import_key(args: &KeyArgs, ui: Ui) -> Result<(), Failure> {
    let text = read_small_file(&args.file)?;
    let key = NamedKey::import(&text, &read_passphrase(args).await?)?;
    let path = args.state_dir.join(IMPORTED_FILE);
    let save = || {
        let mut dir = DirBuilder::new();
        dir.recursive(true).mode(0o700).create(&args.state_dir)?;
        if path.exists() {
            std::fs::remove_file(&path)?;
        }
        write_new_file(&path, &key.encode())
    };
    save().map_err(describe_io("write", &path))?;
    let note = "to use the key, restart the daemon: systemctl restart tidepool-host";
    print_key(&key, note, ui)
}

fn print_key(key: &NamedKey, note: &str, ui: Ui) -> Result<(), Failure> {
    let (id, domain) = (key.id(), &key.domain);
    let result = json!({"domain": domain, "key_id": id});
    ui.print_result(&result, || format!("key {id} of domain {domain}; {note}"))
}

fn read_own_key(state: &Path) -> Result<NamedKey, Failure> {
    let damaged = |path: &Path| {
        let text = format!(
            "{} is damaged; export the key on another host",
            path.display()
        );
        Failure::new(ErrorKind::Corruption, text)
    };
    let (key_file, domain_file) = (state.join("domain.key"), state.join("domain.id"));
    let hint = "run this as root on a host, with the --state-dir of its daemon";
    let key = read_small_file(&key_file).map_err(|failure| failure.hint(hint))?;
    let key = DomainKey::new(key.try_into().map_err(|_| damaged(&key_file))?);
    // The state directories of old releases name no domain.
    let mut domain = DomainId::default();
    if domain_file.exists() {
        let name = String::from_utf8_lossy(&read_small_file(&domain_file)?).parse();
        domain = name.map_err(|_| damaged(&domain_file))?;
    }
    Ok(NamedKey { domain, key })
}

async fn read_passphrase(args: &KeyArgs) -> Result<String, Failure> {
    let Some(path) = &args.passphrase_file else {
        return ask_secret("passphrase: ").await;
    };
    // A key may be sealed under a passphrase with NULs, which `read_text` would refuse.
    let text = decode_text(&read_small_file(path)?).ok_or_else(|| {
        Failure::usage(format!("{} is not text in UTF-8 or UTF-16", path.display()))
    })?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

fn read_small_file(path: &Path) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(MAX_FILE + 1).read_to_end(&mut bytes));
    if read.map_err(describe_io("read", path))? as u64 > MAX_FILE {
        let text = format!("{} has more than {MAX_FILE} bytes", path.display());
        return Err(Failure::usage(text));
    }
    Ok(bytes)
}

/// Never replaces a file: it may hold the only copy of another key.
fn write_new_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut options = File::options();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if written.is_err() {
        let _ = std::fs::remove_file(path);
    }
    written
}

fn describe_io(verb: &str, path: &Path) -> impl FnOnce(io::Error) -> Failure {
    let doing = format!("cannot {verb} {}", path.display());
    move |e| {
        let kind = match e.kind() {
            io::ErrorKind::NotFound => ErrorKind::NotFound,
            io::ErrorKind::AlreadyExists => ErrorKind::Conflict,
            _ => ErrorKind::Failed,
        };
        Failure::new(kind, format!("{doing}: {e}"))
    }
}
