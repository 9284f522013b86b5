//! Parses the command line for `main`, with the habits of Docker's users in mind. The commands that
//! have Docker's names are in `commands/docker.rs`.

mod advice;
mod rewrite;

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{ArgMatches, CommandFactory, Parser};

use crate::cli::Cli;

/// Parses all words of a command line. If a word of Docker's makes it invalid, the error tells
/// what to write instead.
pub(crate) fn parse_command_line(mut words: Vec<OsString>) -> Result<Cli, clap::Error> {
    let warning = rewrite::join_values_of_run(&mut words, parse_leniently);
    let error = match Cli::try_parse_from(&words) {
        Ok(cli) => {
            warning.inspect(|text| cli.global.ui().warn(text));
            return Ok(cli);
        }
        Err(error) if !error.use_stderr() => return Err(error),
        Err(error) if error.kind() == ErrorKind::MissingSubcommand => {
            // The parser shows its help only without arguments, and a variable counts as one.
            let without_variables = Cli::command().mut_args(|arg| arg.env(None));
            return Err(without_variables
                .try_get_matches_from(&words)
                .err()
                .unwrap_or(error));
        }
        Err(error) => error,
    };
    let command = name_command(parse_leniently(&words).as_ref());
    Err(match advice::find_advice(&command, &error, &words) {
        Some(text) => clap::Error::raw(ErrorKind::UnknownArgument, format!("{text}\n")),
        None => error,
    })
}

/// Parses as much of a command line as is valid.
fn parse_leniently(words: &[OsString]) -> Option<ArgMatches> {
    let lenient = Cli::command().ignore_errors(true);
    lenient.try_get_matches_from(words).ok()
}

/// Returns the names of the subcommands, such as `image build`.
fn name_command(mut matches: Option<&ArgMatches>) -> String {
    let mut names = Vec::new();
    while let Some((name, inner)) = matches.and_then(ArgMatches::subcommand) {
        names.push(name);
        matches = Some(inner);
    }
    names.join(" ")
}
