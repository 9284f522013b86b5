//! Options from a file: their rank below flags and variables, and the errors of a bad file.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Parser;
use tidepool_startup::config_file::{ListKeys, parse_options};

#[derive(Debug, Parser)]
struct Options {
    #[arg(long)]
    config: Option<PathBuf>,
    #[arg(long, default_value_t = 1)]
    max_count: u32,
    /// Cargo sets this variable for every test.
    #[arg(long, env = "CARGO_PKG_NAME")]
    name: Option<String>,
    #[arg(long)]
    ignore: Vec<String>,
    #[arg(long, requires = "identity")]
    store: Option<String>,
    #[arg(long)]
    identity: Option<String>,
    #[arg(long)]
    check: bool,
    #[arg(long, action = clap::ArgAction::Set, default_value_t = false)]
    idle: bool,
}

/// Parses flags beside a file with this text. An error has `FILE` in place of the file's path.
fn parse(text: impl AsRef<[u8]>, flags: &[&str]) -> Result<Options, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().to_str().unwrap();
    let arguments = [&["program"], flags, &["--config", path]].concat();
    let arguments = arguments.into_iter().map(OsString::from);
    let parsed = parse_options(arguments, &ListKeys::default());
    parsed.map(|parsed| parsed.options).map_err(|e| {
        assert_eq!(e.exit_code(), 2, "{e}");
        e.to_string().replace(path, "FILE")
    })
}

#[test]
fn file_overrides_defaults() {
    assert_eq!(parse("", &[]).unwrap().max_count, 1);
    let options = parse("max-count = 2\nignore = ['-a', 'b c']", &[]).unwrap();
    assert_eq!(options.max_count, 2);
    assert_eq!(options.ignore, ["-a", "b c"]);
}

#[test]
fn file_in_utf_16_is_read_and_a_damaged_one_is_refused_by_name() {
    let units = "\u{feff}ignore = ['é']\r\n".encode_utf16();
    let wide = Vec::from_iter(units.flat_map(u16::to_le_bytes));
    assert_eq!(parse(&wide, &[]).unwrap().ignore, ["é"]);
    let error = parse(&wide[2..], &[]).unwrap_err();
    assert!(error.contains("FILE: cannot read it: it is not text"));
}

#[test]
fn switch_takes_a_boolean() {
    assert!(parse("idle = true", &[]).unwrap().idle);
    assert!(!parse("idle = false", &[]).unwrap().idle);
}

#[test]
fn flags_and_variables_override_the_file() {
    let text = "max-count = 2\nignore = ['a']\nname = 'of the file'";
    let options = parse(text, &["--max-count=1", "--ignore=b"]).unwrap();
    assert_eq!(options.max_count, 1);
    assert_eq!(options.ignore, ["b"]);
    assert_eq!(options.name.as_deref(), Some(env!("CARGO_PKG_NAME")));
}

#[test]
fn flag_finds_its_required_option_in_the_file() {
    let options = parse("identity = 'me'", &["--store=a"]).unwrap();
    assert_eq!(options.identity.as_deref(), Some("me"));
}

#[test]
fn error_names_the_file_and_the_key() {
    for (text, expected) in [
        ("colour = 1", "unknown key `colour`; the keys are: max-c"),
        (
            "max_count = 1",
            "unknown key `max_count`; write `max-count`",
        ),
        ("check = true", "unknown key `check`"),
        ("config = 'other'", "unknown key `config`"),
        ("[section]", "unknown key `section`"),
        (
            "max-count = 'many'",
            "key `max-count`: invalid value 'many'",
        ),
        ("max-count = -1", "key `max-count`: invalid value '-1'"),
        ("max-count = [1]", "key `max-count`: expected a string or"),
        ("ignore = [true]", "key `ignore`: expected a string or"),
        ("store = 'a'", "missing key `identity`"),
        ("\nstore = a:1", "TOML parse error at line 2"),
    ] {
        let error = parse(text, &[]).unwrap_err();
        assert!(error.contains(&format!("FILE: {expected}")), "{error}");
    }
}

#[test]
fn bad_flag_is_not_blamed_on_the_file() {
    for flag in ["--max-count=many", "--colour"] {
        let error = parse("max-count = 2", &[flag]).unwrap_err();
        assert!(!error.contains("FILE"), "{error}");
    }
}

#[test]
fn missing_file_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("absent.toml");
    let arguments = ["program".into(), "--config".into(), file.clone().into()];
    let parsed = parse_options::<Options>(arguments, &ListKeys::default());
    let error = parsed.unwrap_err().to_string();
    let expected = format!("{}: cannot read it", file.display());
    assert!(error.contains(&expected), "{error}");
}
