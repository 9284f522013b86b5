//! Reads projects from texts. The expected values are those of `docker compose config`;
//! `cluster-tests/compose/compare` checks public projects against that program itself.

mod faults;
mod files;
mod services;
mod variables;

use tidepool_compose::{ComposeError, Input, Project, Service, read_project};

/// Answers each request for a file from `files`, whose names are relative to `/p`.
fn read_with(files: &[(&str, &str)], adjust: impl Fn(&mut Input)) -> Result<Project, ComposeError> {
    let mut input = Input {
        files: vec!["/p/compose.yaml".into()],
        ..Input::default()
    };
    adjust(&mut input);
    loop {
        let path = match read_project(&input) {
            Err(ComposeError::NeedsFile(path)) => path,
            result => return result,
        };
        let found = files.iter().find(|(name, _)| format!("/p/{name}") == path);
        let text = found.map(|(_, text)| text.to_string());
        assert_eq!(input.contents.insert(path, text), None, "asked twice");
    }
}

fn read_text(text: &str) -> Result<Project, ComposeError> {
    read_with(&[("compose.yaml", text)], |_| {})
}

/// Writes a project with the service `a`, which has an image and these keys.
fn write_service(keys: &str) -> String {
    format!("services:\n  a: {{image: i, {keys}}}\n")
}

fn read_service(keys: &str) -> Service {
    read_text(&write_service(keys)).unwrap().services.remove(0)
}

fn list_env(service: &Service) -> Vec<String> {
    Vec::from_iter(service.env.iter().map(|(k, v)| format!("{k}={v}")))
}
