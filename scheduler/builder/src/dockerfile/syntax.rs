//! The stages and instructions of a Dockerfile, before variables are replaced. Everything that
//! cannot be built is refused here, before the first step.

use parse_dockerfile::{Command, Flag, Instruction as Parsed, JsonOrStringArray, Source};

use super::lines::{HereDocument, LogicalLine, split_lines};
use crate::error::{BuildError, Result};
use crate::words::split_words;

const MAX_STAGES: usize = 200;

pub(super) struct Dockerfile {
    pub(super) escape: char,
    /// The `ARG`s before the first stage.
    pub(super) globals: Vec<Line>,
    pub(super) stages: Vec<StageText>,
}

pub(super) struct StageText {
    pub(super) number: u32,
    pub(super) image: String,
    pub(super) platform: Option<String>,
    /// In lower case.
    pub(super) name: Option<String>,
    pub(super) lines: Vec<Line>,
}

pub(super) struct Line {
    pub(super) number: u32,
    pub(super) text: String,
    pub(super) instruction: Instruction,
}

pub(super) enum Instruction {
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    Run {
        program: Program,
        is_offline: bool,
    },
    Copy(CopyText),
    Workdir(String),
    User(String),
    Shell(Vec<String>),
    Cmd(Program),
    Entrypoint(Program),
    Volume(Vec<String>),
    /// It concerns only a container engine.
    WithoutEffect,
}

pub(super) enum Program {
    Argv(Vec<String>),
    /// For the stage's shell.
    Script(String),
}

#[derive(Default)]
pub(super) struct CopyText {
    pub(super) patterns: Vec<String>,
    pub(super) documents: Vec<HereDocument>,
    pub(super) target: String,
    pub(super) from: Option<String>,
    pub(super) owner: Option<String>,
    pub(super) mode: Option<String>,
    pub(super) is_add: bool,
}

pub(super) fn parse_text(text: &str) -> Result<Dockerfile> {
    let head: Vec<&str> = text.lines().take_while(|line| is_comment(line)).collect();
    let head = format!("{}\nFROM a", head.join("\n"));
    let directives = parse_dockerfile::parse(&head).map_err(BuildError::invalid)?;
    let escape = directives.parser_directives.escape;
    let mut file = Dockerfile {
        escape: escape.map_or('\\', |directive| directive.value.value),
        globals: Vec::new(),
        stages: Vec::new(),
    };
    for line in split_lines(text, file.escape)? {
        let number = line.number;
        file.add_line(line).map_err(|e| e.at_line(number))?;
    }
    if file.stages.is_empty() {
        return Err(BuildError::invalid("the Dockerfile has no FROM"));
    }
    Ok(file)
}

fn is_comment(line: &str) -> bool {
    line.trim_start_matches('\u{feff}').starts_with('#')
}

impl Dockerfile {
    fn add_line(&mut self, line: LogicalLine) -> Result<()> {
        // With a prefix, the parser takes the marker of a here-document for an ordinary word.
        let mut hidden = line.text.clone();
        if !line.documents.is_empty() {
            hidden = hidden.replace("<<", "/<<");
        }
        let alone = format!("# escape={}\nFROM a\n{hidden}\n", self.escape);
        let parsed = parse_dockerfile::parse(&alone).map_err(|e| {
            let keyword = line.text.split_whitespace().next().unwrap_or_default();
            BuildError::invalid(format!("cannot read {keyword}: {e:#}"))
        })?;
        let instruction = match parsed.instructions.get(1) {
            Some(Parsed::From(from)) => {
                let [platform] = read_flags("FROM", &from.options, ["platform"])?;
                return self.add_stage(StageText {
                    number: line.number,
                    image: from.image.value.to_string(),
                    platform,
                    name: from.as_.as_ref().map(|(_, name)| name.value.to_lowercase()),
                    lines: Vec::new(),
                });
            }
            Some(other) => convert_instruction(other, &line, self.escape)?,
            None => return Err(BuildError::invalid("this is no instruction")),
        };
        let lines = match (self.stages.last_mut(), &instruction) {
            (Some(stage), _) => &mut stage.lines,
            (None, Instruction::Arg(_)) => &mut self.globals,
            (None, _) => return Err(BuildError::invalid("only ARG may come before FROM")),
        };
        lines.push(Line {
            number: line.number,
            text: line.text,
            instruction,
        });
        Ok(())
    }

    fn add_stage(&mut self, stage: StageText) -> Result<()> {
        if let Some(name) = &stage.name
            && self.find_stage(name).is_some()
        {
            return Err(BuildError::invalid(format!("two stages are called {name}")));
        }
        if self.stages.len() == MAX_STAGES {
            return Err(BuildError::unsupported(format!("over {MAX_STAGES} stages")));
        }
        self.stages.push(stage);
        Ok(())
    }

    pub(super) fn find_stage(&self, name: &str) -> Option<usize> {
        let name = Some(name.to_lowercase());
        self.stages.iter().position(|stage| stage.name == name)
    }
}

fn convert_instruction(
    parsed: &Parsed<'_>,
    line: &LogicalLine,
    escape: char,
) -> Result<Instruction> {
    let to_text = |word: &parse_dockerfile::UnescapedString<'_>| word.value.to_string();
    Ok(match parsed {
        Parsed::Arg(arg) => {
            let split = |word: String| match word.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (word, None),
            };
            let words = split_words(&arg.arguments.value, escape);
            Instruction::Arg(words.into_iter().map(split).collect())
        }
        Parsed::Env(env) => Instruction::Env(split_pairs(&env.arguments.value, escape)?),
        Parsed::Label(label) => Instruction::Label(split_pairs(&label.arguments.value, escape)?),
        Parsed::Run(run) => {
            let [network] = read_flags("RUN", &run.options, ["network"])?;
            if let Some(other) = network.as_ref().filter(|n| *n != "none" && *n != "default") {
                return Err(BuildError::unsupported(format!("RUN --network={other}")));
            }
            Instruction::Run {
                program: convert_program(&run.arguments, &line.documents)?,
                is_offline: network.as_deref() == Some("none"),
            }
        }
        Parsed::Copy(copy) => {
            // `--link` changes only how a container engine caches the step.
            let known = ["from", "chown", "chmod", "link"];
            let [from, owner, mode, _] = read_flags("COPY", &copy.options, known)?;
            Instruction::Copy(CopyText {
                from,
                owner,
                mode,
                ..convert_paths(&copy.src, &copy.dest.value, line)
            })
        }
        Parsed::Add(add) => {
            let [owner, mode, _] = read_flags("ADD", &add.options, ["chown", "chmod", "link"])?;
            let paths = convert_paths(&add.src, &add.dest.value, line);
            paths.patterns.iter().try_for_each(|p| refuse_url(p))?;
            Instruction::Copy(CopyText {
                owner,
                mode,
                is_add: true,
                ..paths
            })
        }
        Parsed::Workdir(workdir) => Instruction::Workdir(to_text(&workdir.arguments)),
        Parsed::User(user) => Instruction::User(to_text(&user.arguments)),
        Parsed::Shell(shell) => Instruction::Shell(shell.arguments.iter().map(to_text).collect()),
        Parsed::Cmd(cmd) => Instruction::Cmd(convert_program(&cmd.arguments, &[])?),
        Parsed::Entrypoint(e) => Instruction::Entrypoint(convert_program(&e.arguments, &[])?),
        Parsed::Volume(volume) => Instruction::Volume(match &volume.arguments {
            JsonOrStringArray::Json(list) => list.value.iter().map(to_text).collect(),
            JsonOrStringArray::String(list) => list.iter().map(to_text).collect(),
        }),
        Parsed::Expose(_)
        | Parsed::Healthcheck(_)
        | Parsed::Maintainer(_)
        | Parsed::Stopsignal(_) => Instruction::WithoutEffect,
        _ => {
            let keyword = line.text.split_whitespace().next().unwrap_or_default();
            return Err(BuildError::unsupported(keyword.to_uppercase()));
        }
    })
}

pub(super) fn refuse_url(source: &str) -> Result<()> {
    if source.contains("://") || source.starts_with("git@") {
        let feature = "ADD from a URL; fetch it in a RUN instead";
        return Err(BuildError::unsupported(feature));
    }
    Ok(())
}

/// Returns the values of the known flags, and refuses all others.
fn read_flags<const N: usize>(
    keyword: &str,
    flags: &[Flag<'_>],
    known: [&str; N],
) -> Result<[Option<String>; N]> {
    let mut values = [const { None }; N];
    for flag in flags {
        let name = flag.name.value.as_ref();
        let Some(index) = known.iter().position(|known| *known == name) else {
            return Err(BuildError::unsupported(format!("{keyword} --{name}")));
        };
        values[index] = Some(flag.value.as_ref().map_or("", |v| &*v.value).to_owned());
    }
    Ok(values)
}

/// Splits `A=1 B=2`, or the older form `A 1`.
fn split_pairs(text: &str, escape: char) -> Result<Vec<(String, String)>> {
    let words = split_words(text, escape);
    if let [name, _, ..] = &words[..]
        && !name.contains('=')
    {
        let value = text.trim_start().strip_prefix(name.as_str());
        return Ok(vec![(name.clone(), value.unwrap_or("").trim().to_owned())]);
    }
    let split = |word: &String| match word.split_once('=') {
        Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
        None => Err(BuildError::invalid(format!("{word:?} is not NAME=VALUE"))),
    };
    words.iter().map(split).collect()
}

fn convert_paths(sources: &[Source<'_>], target: &str, line: &LogicalLine) -> CopyText {
    let patterns = sources.iter().filter_map(|source| match source {
        Source::Path(path) if !path.value.starts_with("/<<") => Some(path.value.to_string()),
        _ => None,
    });
    // In `<< EOF`, the name is a word of its own.
    let is_name = |word: &String| {
        let is_marker = |d: &HereDocument| d.marker.trim_start_matches(['<', '-']) == word;
        line.documents.iter().any(is_marker)
    };
    CopyText {
        patterns: patterns.filter(|word| !is_name(word)).collect(),
        documents: line.documents.clone(),
        target: target.to_owned(),
        ..CopyText::default()
    }
}

fn convert_program(command: &Command<'_>, documents: &[HereDocument]) -> Result<Program> {
    let mut script = match command {
        Command::Exec(argv) => {
            let argv = argv.value.iter().map(|word| word.value.to_string());
            return Ok(Program::Argv(argv.collect()));
        }
        Command::Shell(script) if documents.is_empty() => script.value.to_owned(),
        Command::Shell(script) => script.value.replace("/<<", "<<"),
        _ => return Err(BuildError::unsupported("this form of a command")),
    };
    if let [document] = documents
        && script.replace(' ', "") == document.marker
    {
        let HereDocument { name, content, .. } = document;
        let first = content.lines().next().unwrap_or_default();
        return Ok(match first.strip_prefix("#!") {
            None => Program::Script(content.clone()),
            Some(interpreter) => {
                let script = format!("exec {interpreter} /dev/fd/3 3<<'{name}'\n{content}{name}\n");
                Program::Argv(vec!["/bin/sh".into(), "-c".into(), script])
            }
        });
    }
    for HereDocument { name, content, .. } in documents {
        script.extend(["\n", content, name]);
    }
    Ok(Program::Script(script))
}
