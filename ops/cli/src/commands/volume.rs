//! `tidepool volume`: directories that outlive sandboxes, and the options that attach them.

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::TryStreamExt;
use serde_json::json;
use tidepool_host_client::calls;
use tidepool_proto::api::files::FileKind;
use tidepool_proto::api::volumes::{
    AttachedVolume, ChangeVolume, CreateVolume, ImageMount, VolumeAccess, VolumeEntry, VolumeInfo,
    VolumeMount, VolumeOperation, VolumePath, VolumeTarget,
};
use tokio_util::io::ReaderStream;

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::files::FILE_COLUMNS;
use crate::failure::Failure;
use crate::human;
use crate::key::KeyArg;
use crate::ui::{Ui, fields, flexible, left, right, table};

const BUFFER_BYTES: usize = 1 << 20;

pub(crate) const AFTER_HELP: &str = "\
A volume has at most one writer, whose turns commit the volume too. The sandbox stays the writer
until `tidepool sandbox rm SANDBOX --forget`. Any number of sandboxes can read the volume.

Examples:
  tidepool volume create results
  tidepool sandbox create agent debian --volume results:/out
  tidepool sandbox create verifier debian --volume results:/in:ro
  tidepool volume read results report.txt";

#[derive(Debug, Subcommand)]
pub(crate) enum VolumeCommand {
    /// Create an empty volume
    Create {
        #[command(flatten)]
        volume: VolumeArg,
        #[command(flatten)]
        key: KeyArg,
    },
    /// List the volumes with their writers
    List,
    /// Show one volume
    Show(VolumeArg),
    /// Remove a volume with its files; sandboxes that read the volume keep their files
    Rm {
        #[command(flatten)]
        volume: VolumeArg,
        /// Also remove a volume that has a writer. That sandbox keeps the files as its own
        #[arg(long)]
        force: bool,
    },
    /// List files of a volume
    Ls {
        #[command(flatten)]
        volume: VolumeArg,
        /// Directory or file, from the top of the volume
        #[arg(default_value = "/")]
        path: String,
        /// Number of directory levels to list
        #[arg(short, long, default_value_t = 1)]
        depth: u32,
    },
    /// Print a file of a volume
    Read(FileArg),
    /// Store stdin as a file of a volume, and make missing directories
    Write(FileArg),
    /// Delete a file of a volume, or a directory with all its files
    Delete(FileArg),
}

#[derive(Debug, Args)]
pub(crate) struct VolumeArg {
    /// Name of the volume
    #[arg(id = "volume", value_name = "VOLUME", value_parser = parse_not_empty)]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct FileArg {
    #[command(flatten)]
    volume: VolumeArg,
    /// Path of the file, from the top of the volume
    path: String,
}

pub(crate) async fn run(command: VolumeCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let tell = |done: &str, info: VolumeInfo| {
        let text = format!("{done} the volume {}", info.name);
        ui.print_result(&info, || human::escape(&text))
    };
    match command {
        VolumeCommand::Create { volume, key } => {
            let key = key.choose(client);
            let call = calls::create_volume(&volume.name, &CreateVolume { key });
            tell("created", client.ask_keyed(&call).await?)
        }
        VolumeCommand::List => {
            let all = client.ask(&calls::list_volumes()).await?;
            ui.print_result(&all, || list_volumes(&all))
        }
        VolumeCommand::Show(volume) => {
            let info = client.ask(&calls::show_volume(&volume.name)).await?;
            let names = ["name", "size", "files", "writer", "created"];
            let rows = Vec::from_iter(names.into_iter().zip(describe_volume(&info)));
            ui.print_result(&info, || fields(&rows))
        }
        VolumeCommand::Rm { volume, force } => {
            let call = calls::remove_volume(&volume.name, force);
            tell("removed", client.ask(&call).await?)
        }
        VolumeCommand::Ls {
            volume,
            path,
            depth,
        } => {
            let entries = fetch_entries(client, &volume.name, path, depth).await?;
            ui.print_result(&entries, || list_entries(&entries))
        }
        VolumeCommand::Read(file) => print_file(file, client, ui).await,
        VolumeCommand::Write(file) => store_stdin(file, client, ui).await,
        VolumeCommand::Delete(file) => delete_file(file, client, ui).await,
    }
}

async fn fetch_entries(
    client: &Client,
    volume: &str,
    path: String,
    depth: u32,
) -> Result<Vec<VolumeEntry>, Failure> {
    let depth = Some(depth);
    let query = VolumePath { path, depth };
    let call = calls::describe_volume_path(volume, &query);
    let entry = client.ask(&call).await?;
    if entry.kind != FileKind::Directory {
        return Ok(vec![entry]);
    }
    client.ask(&calls::list_volume_dir(volume, &query)).await
}

async fn print_file(file: FileArg, client: &Client, ui: Ui) -> Result<(), Failure> {
    let (path, depth) = (file.path, None);
    let call = calls::read_volume_file(&file.volume.name, &VolumePath { path, depth });
    let mut content = client.ask(&call).await?;
    let broken = |e| Failure::unavailable(format!("the output is incomplete: {e}"));
    while let Some(piece) = content.try_next().await.map_err(broken)? {
        ui.print_data(&piece)?;
    }
    Ok(())
}

async fn store_stdin(file: FileArg, client: &Client, ui: Ui) -> Result<(), Failure> {
    let target = VolumeTarget {
        path: file.path,
        force: true,
        ..VolumeTarget::default()
    };
    let call = calls::write_volume_file(&file.volume.name, &target, Bytes::new());
    let content = ReaderStream::with_capacity(tokio::io::stdin(), BUFFER_BYTES);
    let entry = client.host.upload(&call, content).await?;
    ui.print_result(&entry, || {
        let (size, volume) = (human::size(entry.bytes), &file.volume.name);
        human::escape(&format!("wrote {size} to {} in {volume}", entry.path))
    })
}

async fn delete_file(file: FileArg, client: &Client, ui: Ui) -> Result<(), Failure> {
    let change = ChangeVolume {
        op: VolumeOperation::Remove,
        target: VolumeTarget {
            path: file.path,
            ..VolumeTarget::default()
        },
    };
    let (volume, path) = (&file.volume.name, &change.target.path);
    client.ask(&calls::change_volume(volume, &change)).await?;
    let text = format!("deleted {path} in {volume}");
    ui.print_result(&json!({"volume": volume, "path": path}), || {
        human::escape(&text)
    })
}

/// Returns the name, size, number of files, writer and time of creation.
fn describe_volume(info: &VolumeInfo) -> Vec<String> {
    let writer = info.writer.as_ref();
    let cells = [
        Some(info.name.clone()),
        info.bytes.map(human::size),
        info.files.map(|files| files.to_string()),
        writer.map(|writer| format!("{} at {}", writer.sandbox, writer.path)),
        Some(human::time(info.created_ms)),
    ];
    let show = |cell: Option<String>| human::escape(cell.as_deref().unwrap_or("-"));
    cells.map(show).into()
}

fn list_volumes(all: &[VolumeInfo]) -> String {
    let columns = [
        left("NAME"),
        right("SIZE"),
        right("FILES"),
        flexible("WRITER"),
        left("CREATED"),
    ];
    table(&columns, all.iter().map(describe_volume).collect())
}

fn list_entries(entries: &[VolumeEntry]) -> String {
    let row = |entry: &VolumeEntry| {
        let end = match &entry.link {
            Some(target) => format!(" -> {target}"),
            None if entry.kind == FileKind::Directory => "/".into(),
            None => String::new(),
        };
        vec![
            format!("{:04o}", entry.mode),
            format!("{}:{}", entry.uid, entry.gid),
            human::size(entry.bytes),
            human::time(entry.modified_ms.max(0) as u64),
            human::escape(&format!("{}{end}", entry.path)),
        ]
    };
    table(&FILE_COLUMNS, entries.iter().map(row).collect())
}

/// Describes the volumes of a sandbox, each in a line.
pub(super) fn describe_attached(volumes: &[AttachedVolume]) -> String {
    let describe = |volume: &AttachedVolume| {
        let (name, path) = (&volume.name, &volume.path);
        human::escape(&match volume.access {
            VolumeAccess::Write => format!("{name} at {path}"),
            VolumeAccess::Read => format!("{name} at {path}, read-only"),
            VolumeAccess::Copy => format!("a private copy of {name} at {path}"),
            VolumeAccess::Image => format!("the image {name} at {path}, read-only"),
        })
    };
    Vec::from_iter(volumes.iter().map(describe)).join("\n")
}

pub(super) fn parse_volume(text: &str) -> Result<VolumeMount, String> {
    let (name, path, read_only) = match Vec::from_iter(text.split(':'))[..] {
        [name, path] | [name, path, "rw"] => (name, path, false),
        [name, path, "ro"] => (name, path, true),
        _ => return Err("write it as NAME:PATH or NAME:PATH:ro".into()),
    };
    if name.contains('/') || name.starts_with(['.', '~']) {
        return Err("this names no volume; to mount a directory of the host, use --mount".into());
    }
    if name.is_empty() || !path.starts_with('/') {
        return Err("write the name of a volume, a colon, and an absolute path".into());
    }
    Ok(VolumeMount {
        name: name.into(),
        path: path.into(),
        read_only,
    })
}

/// The name of an image may have colons, but none before a slash.
pub(super) fn parse_image_mount(text: &str) -> Result<ImageMount, String> {
    match text.strip_suffix(":ro").unwrap_or(text).split_once(":/") {
        Some((image, path)) if !image.is_empty() && !path.contains(':') => Ok(ImageMount {
            image: image.into(),
            path: format!("/{path}"),
        }),
        _ => Err("write the name of an image, a colon, and an absolute path".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_option_is_read_and_a_host_path_is_refused() {
        let mount = parse_volume("data:/srv/data:ro").unwrap();
        assert_eq!((&*mount.name, &*mount.path), ("data", "/srv/data"));
        assert!(mount.read_only && !parse_volume("data:/d").unwrap().read_only);
        for bad in ["data", "data:d", ":/d", "data:/d:z"] {
            assert!(parse_volume(bad).is_err(), "{bad}");
        }
        assert!(parse_volume("./data:/d").unwrap_err().contains("--mount"));
    }

    #[test]
    fn mounted_image_may_have_a_port_and_a_tag() {
        let mount = parse_image_mount("images.example.com:5000/tools:1:/opt/tools").unwrap();
        assert_eq!(mount.image, "images.example.com:5000/tools:1");
        assert_eq!(mount.path, "/opt/tools");
        assert!(parse_image_mount("tools:/opt:rw").is_err());
    }
}
