//! Arguments and value parsers that several commands share.

use clap::Args;

use crate::variables::read_own_variable;

/// The sandbox a command works on.
#[derive(Debug, Args)]
pub(crate) struct SandboxArg {
    /// Sandbox name, id, or an id prefix of at least 4 digits
    #[arg(id = "sandbox", value_name = "SANDBOX", value_parser = parse_not_empty)]
    pub(crate) name: String,
}

/// Parses a number of CPUs into thousandths.
pub(crate) fn parse_cpus(text: &str) -> Result<u32, String> {
    match text.parse::<f64>() {
        Ok(cpus) if (0.1..=4096.0).contains(&cpus) => Ok((cpus * 1000.0).round() as u32),
        _ => Err("choose a number from 0.1 to 4096".into()),
    }
}

pub(crate) fn parse_not_empty(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Err("the value is empty".to_owned());
    }
    Ok(text.to_owned())
}

/// Parses an environment variable: `KEY=VALUE`, or the `KEY` of a variable of this process.
pub(crate) fn parse_variable(text: &str) -> Result<String, String> {
    match text.split_once('=') {
        Some((name, _)) if !name.is_empty() => Ok(text.to_owned()),
        Some(_) => Err(format!("{text:?} is not KEY=VALUE")),
        None => read_own_variable(text)
            .ok_or_else(|| format!("{text:?} is not KEY=VALUE, and no such variable is set")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variable_needs_a_name_and_a_value() {
        assert!(parse_variable("A=").is_ok());
        assert!(parse_variable("=x").is_err() && parse_variable("NOT_SET").is_err());
    }
}
