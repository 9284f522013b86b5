//! Sends the daemon the files of a project that it asks for, and the variables that they name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use tidepool_basics::text_file;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::compose::*;

use super::ComposeOptions;
use crate::client::Client;
use crate::commands::build::describe_unreadable;
use crate::failure::Failure;
use crate::human;

/// The names that Docker Compose looks for, in its order.
const USUAL_NAMES: [&str; 4] = [
    "compose.yaml",
    "compose.yml",
    "docker-compose.yml",
    "docker-compose.yaml",
];
const OVERRIDE_NAMES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const IMPLIED_VARIABLES: [&str; 3] = ["COMPOSE_PROFILES", "COMPOSE_PROJECT_NAME", "HOME"];

pub(super) async fn read_project(
    options: &ComposeOptions,
    env_files: &[PathBuf],
    client: &Client,
) -> Result<ComposeProject, Failure> {
    let mut files = Vec::new();
    for path in &options.compose {
        files.extend(find_compose_files(path)?);
    }
    let env_files = make_absolute(env_files)?;
    let mut request = ReadCompose {
        files: make_absolute(&files)?,
        env_files: Some(env_files).filter(|files| !files.is_empty()),
        profiles: options.profile.clone(),
        ..ReadCompose::default()
    };
    let mut wanted = request.files.clone();
    // The daemon refuses a project with more files.
    for _ in 0..=MAX_COMPOSE_FILES {
        for path in wanted {
            let text = read_text(path.as_ref());
            let text = text.map_err(|e| describe_unreadable(path.as_ref(), &e))?;
            request.contents.insert(path, text);
        }
        request.variables = select_variables(&request);
        wanted = match client.ask(&calls::read_compose(&request)).await? {
            ComposeReading::NeedsFiles { paths } => paths,
            ComposeReading::Complete { project } => return Ok(*project),
        };
    }
    Err(Failure::failed("the host keeps asking for further files"))
}

/// A directory stands for its Compose file and its override file.
fn find_compose_files(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    let found = path.metadata().map_err(|e| describe_unreadable(path, &e))?;
    if !found.is_dir() {
        return Ok(vec![path.into()]);
    }
    let find = |names: [&str; 4]| {
        names
            .map(|name| path.join(name))
            .into_iter()
            .find(|p| p.exists())
    };
    let Some(main) = find(USUAL_NAMES) else {
        let text = format!("{} has no compose.yaml", path.display());
        return Err(Failure::new(ErrorKind::NotFound, human::escape(&text)));
    };
    Ok([main].into_iter().chain(find(OVERRIDE_NAMES)).collect())
}

fn make_absolute(paths: &[PathBuf]) -> Result<Vec<String>, Failure> {
    let convert = |path: &PathBuf| {
        let absolute = std::path::absolute(path).map_err(|e| describe_unreadable(path, &e))?;
        let text = absolute.into_os_string().into_string();
        text.map_err(|path| Failure::usage(format!("the path {path:?} is not UTF-8")))
    };
    paths.iter().map(convert).collect()
}

/// Returns nothing if no file is there. A `.env` may well be a directory.
fn read_text(path: &Path) -> io::Result<Option<String>> {
    use io::ErrorKind::{IsADirectory, NotADirectory, NotFound};
    let limit = MAX_COMPOSE_BYTES as u64;
    match std::fs::File::open(path).and_then(|file| text_file::read_text(file, limit)) {
        Err(e) if matches!(e.kind(), IsADirectory | NotADirectory | NotFound) => Ok(None),
        read => read.map(Some),
    }
}

/// The rest of the user's environment stays on this machine.
fn select_variables(request: &ReadCompose) -> BTreeMap<String, String> {
    let split = |text: &str| {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        BTreeSet::from_iter(words.map(String::from))
    };
    let mut words = BTreeSet::from(IMPLIED_VARIABLES.map(String::from));
    words.extend(
        request
            .contents
            .values()
            .flatten()
            .flat_map(|text| split(text)),
    );
    let all = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(name, _)| split(name).is_subset(&words))
        .collect()
}
