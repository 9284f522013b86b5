//! Reads the options of a daemon from the TOML file that its `--config` names.
//!
//! A key is the long name of an option. Its value joins the command line, unless a flag or a
//! variable gives that option already. So the file needs no schema of its own.

use std::any::TypeId;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command, Parser};
use tidepool_basics::text_file::read_text_file;
use toml::{Table, Value};

/// The id and the long name of the option that names the file.
const FILE_OPTION: &str = "config";

/// One key of the file, with a text for each of its values.
struct Setting {
    key: String,
    values: Vec<String>,
}

/// The keys of a program for which an empty list must not pass for an absent option.
#[derive(Default)]
pub struct ListKeys<'a> {
    /// Lists of rights. An empty one stands for the value `none`.
    pub rights: &'a [&'a str],
    /// Lists that mean their default if they are empty, each with the words for that default.
    pub defaults: &'a [(&'a str, &'a str)],
}

/// The options of a program.
#[derive(Debug)]
pub struct Parsed<T> {
    pub options: T,
    /// The program logs them once it has a log.
    pub warnings: Vec<String>,
}

/// Parses a command line, and completes it from the file of `--config`, if it has one.
pub fn parse_options<T: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    lists: &ListKeys<'_>,
) -> Result<Parsed<T>, clap::Error> {
    let mut arguments: Vec<OsString> = arguments.into_iter().collect();
    // Required options may still come from the file.
    let mut lenient = T::command().ignore_errors(true);
    let given = lenient.try_get_matches_from_mut(&arguments)?;
    let (command, given) = find_subcommand(&lenient, &given);
    let mut warnings = Vec::new();
    let Ok(Some(file)) = given.try_get_one::<PathBuf>(FILE_OPTION) else {
        return T::try_parse_from(arguments).map(|options| Parsed { options, warnings });
    };
    let settings = read_settings(file, command, given).map_err(|why| describe_error(file, &why))?;
    for Setting { key, values } in &settings {
        arguments.extend(values.iter().map(|v| format!("--{key}={v}").into()));
        if !values.is_empty() {
            continue;
        }
        if lists.rights.contains(&key.as_str()) {
            arguments.push(format!("--{key}=none").into());
        } else if let Some((_, default)) = lists.defaults.iter().find(|(known, _)| known == key) {
            let file = file.display();
            warnings.push(format!(
                "{file}: key `{key}` is an empty list, so {default}"
            ));
        }
    }
    let options = T::try_parse_from(arguments).map_err(|e| blame_file(e, file, &settings))?;
    Ok(Parsed { options, warnings })
}

fn find_subcommand<'a>(
    command: &'a Command,
    given: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches) {
    let chosen = given.subcommand();
    let chosen = chosen.and_then(|(name, given)| Some((command.find_subcommand(name)?, given)));
    chosen.unwrap_or((command, given))
}

/// Lists the options of a command that a file can set, with their keys.
pub fn list_keys(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    let options = command.get_arguments();
    let options = options.filter(|o| o.get_action().takes_values() && o.get_id() != FILE_OPTION);
    options.filter_map(|option| Some((option.get_long()?, option)))
}

/// Reads the settings of the file that no flag and no variable overrides.
fn read_settings(
    file: &Path,
    command: &Command,
    given: &ArgMatches,
) -> Result<Vec<Setting>, String> {
    let text = read_text_file(file).map_err(|e| format!("cannot read it: {e}"))?;
    let table: Table = text.parse().map_err(|e| describe_syntax(&text, &e))?;
    let mut settings = Vec::new();
    for (key, value) in table {
        let option = find_option(command, &key)?;
        let values = list_values(option, value).map_err(|why| format!("key `{key}`: {why}"))?;
        let source = given.value_source(option.get_id().as_str());
        if matches!(source, None | Some(ValueSource::DefaultValue)) {
            settings.push(Setting { key, values });
        }
    }
    Ok(settings)
}

/// Leaves the line out, since it may hold a secret.
fn describe_syntax(text: &str, error: &toml::de::Error) -> String {
    let before = text.get(..error.span().map_or(0, |span| span.start));
    let mut lines = before.unwrap_or_default().split('\n');
    let line = lines.clone().count();
    let column = lines.next_back().map_or(0, |last| last.chars().count()) + 1;
    format!(
        "TOML parse error at line {line}, column {column}: {}",
        error.message()
    )
}

fn find_option<'a>(command: &'a Command, key: &str) -> Result<&'a Arg, String> {
    let with_dashes = key.replace('_', "-");
    match list_keys(command).find(|(known, _)| *known == with_dashes) {
        Some((known, option)) if known == key => Ok(option),
        Some((known, _)) => Err(format!("unknown key `{key}`; write `{known}`")),
        None => {
            let known: Vec<_> = list_keys(command).map(|(known, _)| known).collect();
            let known = known.join(", ");
            Err(format!("unknown key `{key}`; the keys are: {known}"))
        }
    }
}

fn list_values(option: &Arg, value: Value) -> Result<Vec<String>, String> {
    let is_switch = option.get_value_parser().type_id() == TypeId::of::<bool>();
    let format_value = |value| match value {
        Value::Boolean(is_on) if is_switch => Ok(is_on.to_string()),
        Value::String(text) => Ok(text),
        Value::Integer(number) => Ok(number.to_string()),
        other => Err(format!(
            "expected a string or an integer, found: {}",
            other.type_str()
        )),
    };
    match value {
        Value::Array(values) if matches!(option.get_action(), ArgAction::Append) => {
            values.into_iter().map(format_value).collect()
        }
        single => Ok(vec![format_value(single)?]),
    }
}

/// Makes an error of clap name the file and the key, if the file caused it.
fn blame_file(error: clap::Error, file: &Path, settings: &[Setting]) -> clap::Error {
    let text = error.to_string();
    // The usage and the hint at --help follow after an empty line.
    let text = text.split("\n\n").next().unwrap_or_default();
    let text = text.trim_start_matches("error: ");
    match error.get(ContextKind::InvalidArg) {
        // An option is shown as `--name <VALUE>`.
        Some(ContextValue::String(shown)) => {
            let name = shown.split(' ').next().and_then(|s| s.strip_prefix("--"));
            match settings.iter().find(|setting| Some(&*setting.key) == name) {
                Some(Setting { key, .. }) => describe_error(file, &format!("key `{key}`: {text}")),
                None => error,
            }
        }
        Some(ContextValue::Strings(missing))
            if error.kind() == ErrorKind::MissingRequiredArgument =>
        {
            let names = missing.iter().filter_map(|shown| shown.split(' ').next());
            let keys: Vec<_> = names.map(|name| name.trim_start_matches('-')).collect();
            let keys = keys.join("`, `");
            describe_error(file, &format!("missing key `{keys}`: {text}"))
        }
        _ => error,
    }
}

fn describe_error(file: &Path, why: &str) -> clap::Error {
    let text = format!("{}: {}\n", file.display(), why.trim_end());
    clap::Error::raw(ErrorKind::InvalidValue, text)
}
