//! Lets `run` take Docker's `-v A:B` and `--network MODE`.
//!
//! Here `-v` and `--network` are flags, so the parser takes their value for the start of the
//! command. Where that has happened, the option and its value become one word.

use std::ffi::OsString;

use clap::ArgMatches;

/// Rewrites the words of `run`, and leaves those of other commands. Returns a warning if a word
/// that looks like Docker's keeps another meaning.
pub(super) fn join_values_of_run(
    words: &mut Vec<OsString>,
    parse: impl Fn(&[OsString]) -> Option<ArgMatches>,
) -> Option<String> {
    // Most command lines need no second parse.
    let may_take_value = |word: &str| is_network(word) || strip_verbose(word).is_some();
    while words.iter().filter_map(|w| w.to_str()).any(may_take_value) {
        let matches = parse(words)?;
        let run = matches.subcommand_matches("run")?;
        // The command is always the end of the line.
        let at = words.len().checked_sub(run.get_raw("command")?.len() + 1)?;
        let (option, value) = (words[at].to_str()?, words[at + 1].to_str()?);
        let has_image = run.get_raw("image").is_some();
        let Some(joined) = join_value(option, value, has_image) else {
            return (is_network(option) && matches!(value, "host" | "bridge")).then(|| {
                format!(
                    "`{value}` is the command that runs; to choose a network, write \
                     --network={value}"
                )
            });
        };
        words.splice(at..at + 2, joined.into_iter().map(OsString::from));
    }
    None
}

/// Returns the words that replace an option and the word after it, if that word is its value.
/// Lines with `--image` are older than this module, so only two kinds of them change their meaning.
fn join_value(option: &str, value: &str, has_image: bool) -> Option<Vec<String>> {
    if is_network(option) {
        return (value == "none" || !has_image).then(|| vec![format!("--network={value}")]);
    }
    let other_flags = strip_verbose(option)?;
    let is_path = value.starts_with(['/', '.']);
    let is_value = value.contains(':') || (is_path && !has_image);
    let name = if is_path { "mount" } else { "volume" };
    let flags = (!other_flags.is_empty()).then(|| format!("-{other_flags}"));
    is_value.then(|| Vec::from_iter(flags.into_iter().chain([format!("--{name}={value}")])))
}

fn is_network(word: &str) -> bool {
    matches!(word, "--network" | "--net")
}

/// Returns the other flags of a word such as `-v` or `-itv`.
fn strip_verbose(word: &str) -> Option<&str> {
    let flags = word.strip_prefix('-')?.strip_suffix('v')?;
    flags.chars().all(|c| "ditq".contains(c)).then_some(flags)
}
