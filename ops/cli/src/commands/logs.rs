//! `tidepool logs`: prints the output of a sandbox's commands and servers, and follows it.

use std::io::IsTerminal;
use std::time::{Duration, SystemTime};

use anstyle_parse::{Parser, Perform};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use jiff::fmt::temporal::Pieces;
use jiff::tz::Offset;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::logs::{LogEntry, LogPage, LogQuery};
use tidepool_startup::seconds::parse_time;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, write_all};

/// A host answers within 5 s, unless a turn is under way. After this time, it is asked again.
const LONGEST_SILENCE: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(300);

pub(crate) const AFTER_HELP: &str = "\
The log has the output of all commands, of the entrypoint, and of the processes that commands have
left in the background. Error output goes to stderr. Reading the log does not wake the sandbox.

--follow goes on through sleep, restores and failovers, and ends when the sandbox is stopped, killed
or removed, or when the command of `run -d` has ended. On a terminal, each line of a group's service
begins with the service's name. With --json, each piece of output is one line of JSON.

Examples:
  tidepool logs web
  tidepool logs web --follow --tail 20
  tidepool logs web --key entrypoint --since 10m --timestamps";

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Keep printing new output until Ctrl-C, or until the sandbox is stopped
    #[arg(short, long)]
    pub(crate) follow: bool,
    /// Print only the last N lines, or `all`
    #[arg(short = 'n', long, value_name = "N", default_value = "all", value_parser = parse_tail)]
    tail: Tail,
    /// Print only output since this time, such as 10m for ten minutes ago, 2026-01-31T12:00:00Z,
    /// 2026-01-31 or a Unix time
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Begin each line with its time
    #[arg(short, long)]
    timestamps: bool,
    /// Print only the output of the command with this key, and of the processes that it started
    #[arg(long)]
    key: Option<String>,
    /// Print only the output of the program of this service of a group
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

/// A number of lines, or all.
#[derive(Debug, Clone, Copy)]
struct Tail(Option<u32>);

fn parse_tail(text: &str) -> Result<Tail, String> {
    let lines = (text != "all").then(|| text.parse::<u32>()).transpose();
    (lines.map(Tail)).map_err(|_| "choose a number of lines, or `all`".into())
}

/// Returns milliseconds since the Unix epoch.
fn parse_since(text: &str) -> Result<u64, String> {
    let time = match parse_time(text) {
        Ok(_) if text == "0" => Some(SystemTime::UNIX_EPOCH),
        Ok(age) => SystemTime::now().checked_sub(age),
        Err(_) => parse_point_of_time(text),
    };
    let time = time.ok_or("write it like 10m, or like 2026-01-31T12:00:00Z")?;
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    Ok(since_epoch.unwrap_or_default().as_millis() as u64)
}

/// A date stands for its beginning. A time without an offset is in UTC.
fn parse_point_of_time(text: &str) -> Option<SystemTime> {
    if let Ok(seconds) = text.parse() {
        return SystemTime::UNIX_EPOCH.checked_add(Duration::try_from_secs_f64(seconds).ok()?);
    }
    let pieces = Pieces::parse(text).ok();
    let pieces = pieces.filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let offset = pieces.to_numeric_offset().unwrap_or(Offset::UTC);
    offset.to_timestamp(time).ok()?.try_into().ok()
}

pub(crate) async fn run(args: LogsArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let mut query = LogQuery {
        tail: args.tail.0,
        since_ms: args.since,
        key: args.key,
        service: args.service,
        ..LogQuery::default()
    };
    let are_terminals = [
        std::io::stdout().is_terminal(),
        std::io::stderr().is_terminal(),
    ];
    let mut streams = are_terminals.map(|is_terminal| Stream::new(is_terminal, args.timestamps));
    let call = calls::read_log(&args.sandbox.name, &query);
    let mut page = client.ask(&call).await?;
    let wants_all = query.tail.is_none() && query.since_ms.is_none() && !args.follow;
    if let Some(key) = &query.key
        && wants_all
        && page.entries.is_empty()
    {
        ui.note(&format!("the log has no output with the key {key:?}"));
    }
    loop {
        for note in &page.notes {
            ui.note(&human::escape(note));
        }
        for entry in &page.entries {
            print_entry(entry, &mut streams[usize::from(entry.is_stderr)], ui)?;
        }
        if !args.follow || page.is_stopped || page.has_main_ended {
            return Ok(());
        }
        (query.after, query.wait) = (Some(page.next), true);
        let id = page.sandbox.to_string();
        page = match wait_for_page(&id, &query, client, ui).await {
            Err(_) if is_removed(&id, client).await => {
                ui.note("the sandbox was removed");
                return Ok(());
            }
            next => next?,
        };
    }
}

async fn is_removed(sandbox: &str, client: &Client) -> bool {
    let shown = client.ask(&calls::show_sandbox(sandbox)).await;
    shown.is_err_and(|failure| failure.kind() == Some(ErrorKind::NotFound))
}

/// Asks for a page through lost hosts and outages of the store.
async fn wait_for_page(
    sandbox: &str,
    query: &LogQuery,
    client: &Client,
    ui: Ui,
) -> Result<LogPage, Failure> {
    let (call, mut has_told) = (calls::read_log(sandbox, query), false);
    loop {
        match tokio::time::timeout(LONGEST_SILENCE, client.ask(&call)).await {
            Ok(Err(failure)) if failure.kind() == Some(ErrorKind::Unavailable) => {
                if !std::mem::replace(&mut has_told, true) {
                    ui.note(&format!("{}; trying again", failure.message));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            Ok(answer) => return answer,
            Err(_) => {}
        }
    }
}

fn print_entry(entry: &LogEntry, stream: &mut Stream, ui: Ui) -> Result<(), Failure> {
    if ui.json {
        return ui.print_result(entry, String::new);
    }
    let data = BASE64.decode(&entry.data);
    let data = data.map_err(|e| Failure::failed(format!("the host sent a malformed log: {e}")))?;
    let text = stream.format(data, entry.time_ms, &entry.key);
    if entry.is_stderr {
        // A closed stderr must not end the output on stdout.
        let _ = write_all(rustix::stdio::stderr(), &text);
        return Ok(());
    }
    ui.print_data(&text)
}

/// Formats the output for stdout or for stderr.
struct Stream {
    /// Set for a terminal. Old output must neither move its cursor nor make it answer queries.
    parser: Option<Parser>,
    has_timestamps: bool,
    /// The key of the command whose line is not finished.
    open_line: Option<String>,
}

impl Stream {
    fn new(is_terminal: bool, has_timestamps: bool) -> Self {
        Self {
            parser: is_terminal.then(Parser::default),
            has_timestamps,
            open_line: None,
        }
    }

    fn format(&mut self, mut data: Vec<u8>, time_ms: u64, key: &str) -> Vec<u8> {
        if let Some(parser) = &mut self.parser {
            let mut text = PlainText::default();
            for byte in data {
                parser.advance(&mut text, byte);
            }
            data = text.0.into_bytes();
        }
        // Only people get names and further line breaks: programs may rely on the plain bytes.
        let is_terminal = self.parser.is_some();
        let time = self
            .has_timestamps
            .then(|| format!("{} ", human::time(time_ms)));
        let service = key.strip_prefix("service:").filter(|_| is_terminal);
        let service = service.map(|name| format!("{} | ", human::escape(name)));
        let (start, mut text) = (
            String::from_iter(time.into_iter().chain(service)),
            Vec::new(),
        );
        for line in data.split_inclusive(|byte| *byte == b'\n') {
            if is_terminal && self.open_line.take_if(|open| open != key).is_some() {
                text.push(b'\n');
            }
            if self.open_line.is_none() {
                text.extend_from_slice(start.as_bytes());
            }
            text.extend_from_slice(line);
            self.open_line = (!line.ends_with(b"\n")).then(|| key.to_owned());
        }
        text
    }
}

/// Collects text without escape sequences.
#[derive(Default)]
struct PlainText(String);

impl Perform for PlainText {
    fn print(&mut self, c: char) {
        if !c.is_control() {
            self.0.push(c);
        }
    }

    fn execute(&mut self, byte: u8) {
        if b"\n\r\t".contains(&byte) {
            self.0.push(byte.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminal_gets_no_escape_sequences_and_each_line_gets_one_time() {
        let mut stream = Stream::new(true, true);
        let pieces = [("\x1b[?1049hé\x1b[3", 0), ("1m!\x07\nb", 1000)];
        let text = pieces.map(|(piece, time_ms)| stream.format(piece.into(), time_ms, "k"));
        let expected = "1970-01-01T00:00:00Z é!\n1970-01-01T00:00:01Z b";
        assert_eq!(text.concat(), expected.as_bytes());
        assert_eq!(
            Stream::new(false, false).format(vec![27, 255], 0, "service:a"),
            [27, 255]
        );
    }

    #[test]
    fn terminal_gets_the_service_of_each_line_and_no_joined_lines() {
        let mut stream = Stream::new(true, false);
        let pieces = [
            ("$ ", "shell"),
            ("up\nat", "service:web"),
            (" 80\n", "service:web"),
        ];
        let text = pieces.map(|(piece, key)| stream.format(piece.into(), 0, key));
        assert_eq!(text.concat(), b"$ \nweb | up\nweb | at 80\n");
    }

    #[test]
    fn since_takes_a_unix_time_and_a_date() {
        for text in ["86400", "86400.0", "1970-01-02", "1970-01-02T00:00:00Z"] {
            assert_eq!(parse_since(text), Ok(86_400_000), "{text}");
        }
    }

    #[test]
    fn since_follows_an_offset_and_refuses_the_name_of_a_zone() {
        for text in ["1970-01-02T01:00:00+01:00", "1970-01-02 00:00:00"] {
            assert_eq!(parse_since(text), Ok(86_400_000), "{text}");
        }
        assert!(parse_since("1970-01-02T00:00[Europe/Paris]").is_err());
    }
}
