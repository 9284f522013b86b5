//! Arguments and value parsers that several commands share.

use clap::Args;

/// The sandbox a command works on.
#[derive(Debug, Args)]
pub(crate) struct SandboxArg {
    /// Sandbox name, id, or an id prefix of at least 4 digits
    #[arg(id = "sandbox", value_name = "SANDBOX", value_parser = parse_not_empty)]
    pub(crate) name: String,
}

pub(crate) fn parse_not_empty(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the value is empty".to_owned());
    }
    Ok(text.to_owned())
}

/// Checks an environment variable: `KEY=VALUE`.
pub(crate) fn parse_variable(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some((name, _)) if !name.is_empty() => Ok(text.to_owned()),
        _ => Err(format!("{text:?} is not KEY=VALUE")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_needs_a_name_and_an_equals_sign() {
        assert!(parse_variable("A=").is_ok());
        assert!(parse_variable("=x").is_err() && parse_variable("A").is_err());
    }
}
