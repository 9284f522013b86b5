//! The stages and instructions of a Dockerfile, before variables are replaced.

use tidepool_proto::api::groups::HealthCheck;

use crate::error::{DockerfileError, Result};
use crate::flags::{Flags, split_assignment};
use crate::health_check::take_schedule;
use crate::lines::{HereDocument, LogicalLine, find_escape, split_lines};
use crate::words::split_words;

const MAX_STAGES: usize = 200;
const MAX_MOUNTS: usize = 64;

pub struct Dockerfile {
    pub escape: char,
    /// The `ARG`s before the first stage.
    pub globals: Vec<Line>,
    pub stages: Vec<StageText>,
}

pub struct StageText {
    pub number: u32,
    pub image: String,
    pub platform: Option<String>,
    /// In lower case.
    pub name: Option<String>,
    pub lines: Vec<Line>,
}

pub struct Line {
    pub number: u32,
    pub text: String,
    pub instruction: Instruction,
    /// A client has replaced bytes of it that were not UTF-8.
    pub has_lost_bytes: bool,
}

pub enum Instruction {
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    Run(RunText),
    Copy(CopyText),
    Workdir(String),
    User(String),
    StopSignal(String),
    Volume(Vec<String>),
    Shell(Vec<String>),
    Cmd(Program),
    Entrypoint(Program),
    OnBuild(String),
    /// Without a program, it removes the check of the base.
    HealthCheck(HealthCheck, Option<Program>),
    /// It has this feature, and fails a build that needs its stage.
    Refused(String),
    /// It concerns only a container engine.
    WithoutEffect,
}

pub enum Program {
    Argv(Vec<String>),
    /// For the stage's shell.
    Script(String),
    /// A script with `#!`, which the stage's shell starts.
    File {
        path: String,
        content: String,
    },
}

pub struct RunText {
    pub program: Program,
    pub mounts: Vec<String>,
    pub is_offline: bool,
}

#[derive(Default)]
pub struct CopyText {
    pub patterns: Vec<String>,
    pub documents: Vec<HereDocument>,
    pub target: String,
    pub from: Option<String>,
    pub owner: Option<String>,
    pub mode: Option<String>,
    pub excluded: Vec<String>,
    pub keeps_parents: bool,
    pub checksum: Option<String>,
    pub unpacks: Option<bool>,
    pub is_add: bool,
}

pub(crate) fn parse_text(text: &str) -> Result<Dockerfile> {
    let text = text.trim_start_matches('\u{feff}');
    let mut file = Dockerfile {
        escape: find_escape(text)?,
        globals: Vec::new(),
        stages: Vec::new(),
    };
    for line in split_lines(text, file.escape)? {
        let number = line.number;
        file.add_line(line).map_err(|e| e.at_line(number))?;
    }
    if file.stages.is_empty() {
        return Err(DockerfileError::invalid("the Dockerfile has no FROM"));
    }
    Ok(file)
}

/// Reads an `ONBUILD` instruction of the base in this line.
pub fn parse_trigger(text: &str, number: u32) -> Result<Line> {
    match <[LogicalLine; 1]>::try_from(split_lines(text, '\\')?) {
        Ok([line]) => parse_line(LogicalLine { number, ..line }, '\\'),
        Err(_) => Err(DockerfileError::invalid(format!(
            "ONBUILD {text:.200} is not one instruction"
        ))),
    }
}

impl Dockerfile {
    fn add_line(&mut self, line: LogicalLine) -> Result<()> {
        let (keyword, rest) = split_keyword(&line.text);
        if keyword == "FROM" {
            return self.add_stage(line.number, rest);
        }
        let line = parse_line(line, self.escape)?;
        match (self.stages.last_mut(), &line.instruction) {
            (Some(stage), _) => stage.lines.push(line),
            (None, Instruction::Arg(_)) => self.globals.push(line),
            (None, _) => return Err(DockerfileError::invalid("only ARG may come before FROM")),
        }
        Ok(())
    }

    fn add_stage(&mut self, number: u32, text: &str) -> Result<()> {
        if self.stages.len() == MAX_STAGES {
            return Err(DockerfileError::unsupported(format!(
                "over {MAX_STAGES} stages"
            )));
        }
        let (mut flags, text) = Flags::split_off(text, self.escape);
        let (image, name) = match text.split_ascii_whitespace().collect::<Vec<_>>()[..] {
            [image] => (image, None),
            [image, word, name] if word.eq_ignore_ascii_case("as") => (image, Some(name)),
            _ => {
                return Err(DockerfileError::invalid(
                    "write FROM IMAGE, or FROM IMAGE AS NAME",
                ));
            }
        };
        self.stages.push(StageText {
            number,
            image: image.into(),
            platform: flags.take("platform")?,
            name: name.map(str::to_lowercase),
            lines: Vec::new(),
        });
        flags.finish("FROM")
    }

    /// Finds the last stage with this name among the first `count`.
    pub fn find_stage(&self, name: &str, count: usize) -> Option<usize> {
        let name = Some(name.to_lowercase());
        self.stages[..count]
            .iter()
            .rposition(|stage| stage.name == name)
    }
}

fn split_keyword(text: &str) -> (String, &str) {
    let (keyword, rest) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    (keyword.to_uppercase(), rest.trim())
}

fn parse_line(line: LogicalLine, escape: char) -> Result<Line> {
    let (keyword, rest) = split_keyword(&line.text);
    let (mut flags, text) = Flags::split_off(rest, escape);
    let documents = &line.documents;
    let instruction = match keyword.as_str() {
        "ARG" => {
            let words = split_words(text, escape);
            Instruction::Arg(words.iter().map(|word| split_assignment(word)).collect())
        }
        "ENV" => Instruction::Env(split_pairs(text, escape)?),
        "LABEL" => Instruction::Label(split_pairs(text, escape)?),
        "RUN" => parse_run(&mut flags, text, documents)?,
        "COPY" | "ADD" => parse_copy(&keyword, &mut flags, text, documents)?,
        "WORKDIR" => Instruction::Workdir(text.into()),
        "USER" => Instruction::User(text.into()),
        "SHELL" => match parse_list(text)? {
            Some(shell) if !shell.is_empty() => Instruction::Shell(shell),
            _ => {
                return Err(DockerfileError::invalid(
                    r#"SHELL takes a list, such as ["bash", "-c"]"#,
                ));
            }
        },
        "CMD" => Instruction::Cmd(parse_program(text, &[])?),
        "ENTRYPOINT" => Instruction::Entrypoint(parse_program(text, &[])?),
        "ONBUILD" => match split_keyword(text).0.as_str() {
            inner @ ("ONBUILD" | "FROM" | "MAINTAINER") => {
                return Err(DockerfileError::invalid(format!(
                    "ONBUILD cannot have {inner}"
                )));
            }
            _ => Instruction::OnBuild(append_documents(text, documents)),
        },
        "HEALTHCHECK" => {
            let program = match split_keyword(text) {
                (kind, "") if kind == "NONE" => None,
                (kind, command) if kind == "CMD" && !command.is_empty() => {
                    Some(parse_program(command, &[])?)
                }
                _ => {
                    return Err(DockerfileError::invalid(
                        "HEALTHCHECK takes NONE, or CMD with a command",
                    ));
                }
            };
            Instruction::HealthCheck(take_schedule(&mut flags)?, program)
        }
        "STOPSIGNAL" => {
            flags.0.clear();
            Instruction::StopSignal(text.into())
        }
        "VOLUME" => {
            flags.0.clear();
            let words = || text.split_whitespace().map(String::from).collect();
            Instruction::Volume(parse_list(text).ok().flatten().unwrap_or_else(words))
        }
        "EXPOSE" | "MAINTAINER" => {
            flags.0.clear();
            Instruction::WithoutEffect
        }
        _ => {
            return Err(DockerfileError::invalid(format!(
                "{keyword:.40} is no instruction"
            )));
        }
    };
    flags.finish(&keyword)?;
    if text.is_empty() && !matches!(keyword.as_str(), "RUN" | "CMD" | "ENTRYPOINT") {
        return Err(DockerfileError::invalid(format!(
            "{keyword} needs an argument"
        )));
    }
    Ok(Line {
        number: line.number,
        has_lost_bytes: append_documents(rest, documents).contains(char::REPLACEMENT_CHARACTER),
        text: line.text,
        instruction,
    })
}

fn parse_run(flags: &mut Flags, text: &str, documents: &[HereDocument]) -> Result<Instruction> {
    let (network, security) = (flags.take("network")?, flags.take("security")?);
    let (device, mounts) = (flags.take("device")?, flags.take_all("mount")?);
    let is_offline = network.as_deref() == Some("none");
    let refused = [
        (
            "network",
            network.filter(|value| !is_offline && value != "default"),
        ),
        ("security", security.filter(|value| value != "sandbox")),
        ("device", device),
    ];
    if let Some((name, Some(value))) = refused.iter().find(|(_, value)| value.is_some()) {
        let feature = format!("RUN --{name}={value}: commands have no rights on their host");
        return Ok(Instruction::Refused(feature));
    }
    if mounts.len() > MAX_MOUNTS {
        return Ok(Instruction::Refused(format!(
            "a RUN with over {MAX_MOUNTS} mounts"
        )));
    }
    let program = parse_program(text, documents)?;
    Ok(Instruction::Run(RunText {
        program,
        mounts,
        is_offline,
    }))
}

fn parse_copy(
    keyword: &str,
    flags: &mut Flags,
    text: &str,
    documents: &[HereDocument],
) -> Result<Instruction> {
    let split = || text.split_ascii_whitespace().map(String::from).collect();
    let mut patterns = parse_list(text)?.unwrap_or_else(split);
    // In `<< EOF`, the name is a word of its own.
    while let Some(at) = patterns.iter().position(|word| word.starts_with("<<")) {
        if matches!(patterns.remove(at).as_str(), "<<" | "<<-") && at < patterns.len() {
            patterns.remove(at);
        }
    }
    let target = patterns
        .pop()
        .filter(|_| patterns.len() + documents.len() > 0);
    let lacking =
        || DockerfileError::invalid(format!("{keyword} needs a source and a destination"));
    // `--link` changes only how a container engine caches the step.
    flags.take_switch("link")?;
    let mut copy = CopyText {
        patterns,
        documents: documents.to_vec(),
        target: target.ok_or_else(lacking)?,
        owner: flags.take("chown")?,
        mode: flags.take("chmod")?,
        excluded: flags.take_all("exclude")?,
        is_add: keyword == "ADD",
        ..CopyText::default()
    };
    if copy.is_add {
        flags.take_switch("keep-git-dir")?;
        copy.checksum = flags.take("checksum")?;
        copy.unpacks = flags.take_switch("unpack")?;
    } else {
        copy.from = flags.take("from")?;
        copy.keeps_parents = flags.take_switch("parents")? == Some(true);
    }
    Ok(Instruction::Copy(copy))
}

/// Reads the JSON form of arguments. Any other text, such as `[ -e x ]`, gives nothing.
fn parse_list(text: &str) -> Result<Option<Vec<String>>> {
    match serde_json::from_str(text) {
        Ok(list @ serde_json::Value::Array(_)) => serde_json::from_value(list)
            .map_err(|_| DockerfileError::invalid("a list of arguments may have only strings")),
        _ => Ok(None),
    }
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
        None => Err(DockerfileError::invalid(format!(
            "{word:?} is not NAME=VALUE"
        ))),
    };
    words.iter().map(split).collect()
}

fn parse_program(text: &str, documents: &[HereDocument]) -> Result<Program> {
    if let Some(argv) = parse_list(text)? {
        return Ok(Program::Argv(argv));
    }
    Ok(match documents {
        [document] if text.replace([' ', '\t'], "") == document.marker => {
            let content = document.content.clone();
            if !content.starts_with("#!") {
                return Ok(Program::Script(content));
            }
            let path = format!("/dev/pipes/{}", document.name);
            Program::File { path, content }
        }
        _ => Program::Script(append_documents(text, documents)),
    })
}

fn append_documents(text: &str, documents: &[HereDocument]) -> String {
    let mut whole = text.to_owned();
    for HereDocument { name, content, .. } in documents {
        whole.extend(["\n", content, name]);
    }
    whole
}
