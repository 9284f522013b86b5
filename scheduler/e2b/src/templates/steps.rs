//! Translates the steps of E2B's SDKs into those of the host's builder. No IO.

use serde::Deserialize;
use tidepool_proto::api::BuildStep;

use super::record::Failure;

const ADD_ACCOUNT: &str = include_str!("add_account.sh");
const INSTALL_TOOLS: &str = include_str!("install_tools.sh");
const KEEP_PATH: &str = include_str!("keep_path.sh");
const OPEN_DIRECTORIES: &str = include_str!("open_directories.sh");
/// Runs its argument in a login shell, as E2B does. `/etc/profile` may reset the image's `PATH`.
const LOGIN_SHELL: &str = r#"exec /bin/bash -l -c 'PATH="$1:$PATH"; shift; '"$0" bash "$PATH""#;
pub(super) const BASE: &str = "base";
pub(super) const FINALIZE: &str = "finalize";
/// The first step of a plan on an image.
pub(super) const TOOLS_STEP: u32 = 1;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Step {
    #[serde(rename = "type")]
    kind: String,
    #[serde(default)]
    args: Vec<String>,
    files_hash: Option<String>,
    force: Option<bool>,
}

/// The step of the client that a step of the builder belongs to.
#[derive(Debug, Clone)]
pub(super) struct Source {
    /// As in [`Failure::step`].
    pub(super) name: String,
    pub(super) text: String,
    /// The command of a `RUN`, and its user.
    pub(super) command: Option<(String, String)>,
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) steps: Vec<BuildStep>,
    /// One for each step.
    pub(super) sources: Vec<Source>,
    pub(super) fresh_from: Option<u32>,
    user: String,
}

pub(super) fn list_shell_argv(command: &str) -> Vec<String> {
    ["/bin/sh", "-c", LOGIN_SHELL, command]
        .map(String::from)
        .into()
}

fn build_root_step(script: &str, argument: &str) -> BuildStep {
    BuildStep::Run {
        argv: ["/bin/sh", "-c", script, "sh", argument]
            .map(String::from)
            .into(),
        user: Some("0".into()),
    }
}

pub(super) fn name_context(files_hash: &str) -> String {
    format!("e2b-{files_hash}")
}

impl Plan {
    /// Begins with the preparation of a plain image.
    pub(super) fn on_image(installs_tools: bool) -> Self {
        let mut steps = Vec::new();
        steps.extend(installs_tools.then(|| build_root_step(INSTALL_TOOLS, "")));
        steps.push(build_root_step(ADD_ACCOUNT, "user"));
        steps.push(build_root_step(OPEN_DIRECTORIES, ""));
        Self::begin(steps, "user", None)
    }

    /// Begins with the user and the directory of another template.
    pub(super) fn on_template(user: &str, workdir: Option<&str>) -> Self {
        Self::begin(Vec::new(), user, workdir)
    }

    fn begin(mut steps: Vec<BuildStep>, user: &str, workdir: Option<&str>) -> Self {
        steps.push(BuildStep::User { name: user.into() });
        steps.push(BuildStep::Workdir {
            path: workdir.unwrap_or("~").into(),
        });
        let source = Source {
            name: BASE.into(),
            text: "preparing the base".into(),
            command: None,
        };
        Self {
            sources: vec![source; steps.len()],
            steps,
            fresh_from: None,
            user: user.into(),
        }
    }

    pub(super) fn add_steps(&mut self, steps: &[Step]) -> Result<(), Failure> {
        for (number, step) in (1..).zip(steps) {
            if step.force == Some(true) {
                self.fresh_from.get_or_insert(self.steps.len() as u32 + 1);
            }
            let mut source = Source {
                name: format!("{number}"),
                text: format!("{} {}", step.kind, step.args.join(" ")),
                command: None,
            };
            let translated = self.translate_step(step, &mut source);
            let translated = translated.ok_or_else(|| Failure {
                message: format!("Tidepool cannot build the step {:.200}", source.text),
                step: Some(source.name.clone()),
            })?;
            self.sources.extend(vec![source; translated.len()]);
            self.steps.extend(translated);
        }
        Ok(())
    }

    /// Returns `None` for an unknown kind of step, or for wrong arguments.
    fn translate_step(&mut self, step: &Step, source: &mut Source) -> Option<Vec<BuildStep>> {
        let find_arg = |index: usize| step.args.get(index).filter(|arg| !arg.is_empty()).cloned();
        Some(match step.kind.to_ascii_uppercase().as_str() {
            "RUN" => {
                let (command, user) = (step.args.first()?.clone(), find_arg(1));
                let argv = list_shell_argv(&command);
                source.command = Some((command, user.clone().unwrap_or(self.user.clone())));
                vec![BuildStep::Run { argv, user }]
            }
            "COPY" | "ADD" => vec![BuildStep::Copy {
                context: name_context(step.files_hash.as_ref()?),
                path: cut_before_wildcard(step.args.first()?),
                to: step.args.get(1)?.clone(),
                owner: find_arg(2),
                mode: match find_arg(3) {
                    Some(mode) => Some(u32::from_str_radix(&mode, 8).ok()?),
                    None => None,
                },
            }],
            "ENV" | "ARG" => {
                // Values may be secrets, so the log gets only the names.
                let names: Vec<&str> = step.args.iter().step_by(2).map(String::as_str).collect();
                source.text = format!("ENV {}", names.join(" "));
                let convert = |pair: &[String]| {
                    let (name, value) = (pair[0].clone(), pair.get(1)?.clone());
                    Some(BuildStep::Env { name, value })
                };
                let keep = names
                    .contains(&"PATH")
                    .then(|| build_root_step(KEEP_PATH, ""));
                let steps = step.args.chunks(2).map(convert);
                steps.chain(keep.map(Some)).collect::<Option<_>>()?
            }
            "WORKDIR" => vec![BuildStep::Workdir { path: find_arg(0)? }],
            "USER" => {
                let name = find_arg(0)?;
                self.user = name.clone();
                let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
                let may_be_new = name.chars().all(is_plain)
                    && name.parse::<u32>().is_err()
                    && !matches!(name.as_str(), "root" | "user");
                let add = may_be_new.then(|| build_root_step(ADD_ACCOUNT, &name));
                add.into_iter().chain([BuildStep::User { name }]).collect()
            }
            _ => return None,
        })
    }
}

/// The SDKs upload only the files that match. E2B copies the directory above the first wildcard.
fn cut_before_wildcard(pattern: &str) -> String {
    let is_literal = |name: &&str| !name.contains(['*', '?', '[', '{']);
    let names: Vec<&str> = pattern.split('/').take_while(is_literal).collect();
    names.join("/")
}
