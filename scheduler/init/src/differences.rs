//! `init differences [PROGRAM...]`: prints a line for each way in which a program would notice that
//! it does not run under Docker. The host shows the lines as warnings of a creation.

use crate::limits::list_limits;
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{env, fs};

/// So much of a script is searched, and so many of the words of a command may name a script.
const MAX_SCRIPT_BYTES: u64 = 64 << 10;
const MAX_WORDS: usize = 32;
const NO_PROCESS_ONE: &str = "here a program is not process 1, as with Docker's `init: true`";

pub(crate) fn print_all(command: &[OsString]) -> ExitCode {
    let join =
        |(name, value): (OsString, OsString)| [name.into_vec(), value.into_vec()].join(&b'=');
    for limit in list_limits(&Vec::from_iter(env::vars_os().map(join))) {
        if let Some(cap) = limit.find_cap() {
            let name = limit.name;
            println!("the ulimit {name} is at most {cap}, since a sandbox cannot raise that limit");
        }
    }
    if let Some(need) = find_need(command) {
        println!("{need}, but {NO_PROCESS_ONE}");
    }
    ExitCode::SUCCESS
}

/// Looks for a need of process 1 in a command, in the scripts that it names, and in cron's tables.
fn find_need(command: &[OsString]) -> Option<String> {
    let program = locate(command.first()?.as_ref()).and_then(|path| path.canonicalize().ok());
    if program.is_some_and(|path| path.ends_with("systemd")) {
        return Some("systemd must be process 1".into());
    }
    let line = command.join(" ".as_ref());
    let line = line.to_string_lossy();
    if let Some(need) = judge_script(&line) {
        return Some(format!("its command {need}"));
    }
    let words = line.split([' ', '\t', '\n', ';', '"', '\'']);
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()).take(MAX_WORDS));
    let mut files = Vec::from_iter(words.iter().filter_map(|word| locate(word.as_ref())));
    if (words.iter()).any(|word| word.ends_with("cron") || word.ends_with("crond")) {
        files.extend(list_cron_tables());
    }
    let judge = |path: &PathBuf| Some(format!("{path:?} {}", judge_script(&read_script(path)?)?));
    files.iter().find_map(judge)
}

fn locate(word: &Path) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut places = env::split_paths(&path).chain([".".into()]);
    places.find_map(|dir| Some(dir.join(word)).filter(|file| file.is_file()))
}

fn list_cron_tables() -> Vec<PathBuf> {
    let dirs = ["/etc/cron.d", "/etc/crontabs", "/var/spool/cron/crontabs"];
    let entries = dirs.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let tables = entries.map(|entry| entry.path());
    let tables = tables.chain(["/etc/crontab".into()]);
    tables.filter(|table| table.is_file()).collect()
}

/// Returns nothing for a binary.
fn read_script(path: &Path) -> Option<String> {
    let (file, mut bytes) = (fs::File::open(path).ok()?, Vec::new());
    file.take(MAX_SCRIPT_BYTES).read_to_end(&mut bytes).ok()?;
    (!bytes.contains(&0)).then(|| String::from_utf8_lossy(&bytes).into_owned())
}

fn judge_script(text: &str) -> Option<&'static str> {
    let lines = text.lines().map(str::trim_start);
    let code = String::from_iter(lines.filter(|line| !line.starts_with('#')));
    let code = code.replace([' ', '"', '\''], "");
    let compares_pid = |operator: &str| {
        let mut rests = code.split(operator).skip(1);
        rests.any(|rest| !rest.starts_with(|next: char| next.is_ascii_digit()))
    };
    if code.contains("s6-overlay-suexec") {
        Some("starts s6-overlay, which must be process 1")
    } else if code.contains("/proc/1/fd/") {
        Some("opens /proc/1/fd, which only works for the owner of process 1")
    } else if (["$$=1", "$$==1", "$$!=1", "$$-eq1", "$$-ne1"].into_iter()).any(compares_pid) {
        Some("asks whether it is process 1")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_code_that_needs_process_1_is_found() {
        for needy in [
            "exec /package/admin/s6-overlay/command/s6-overlay-suexec a",
            "* * * * * root job >/proc/1/fd/1",
            "[ \"$$\" -ne 1 ] && exit",
            "test $$ = 1",
        ] {
            assert!(judge_script(needy).is_some(), "{needy}");
        }
        for plain in ["# see /proc/1/fd/1", "[ $$ = 12 ]", "echo $$ >pid"] {
            assert_eq!(judge_script(plain), None, "{plain}");
        }
    }
}
