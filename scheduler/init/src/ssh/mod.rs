//! `init files sftp` and `init files listen PORT`: the two parts of an SSH session that have to run
//! inside the sandbox. `tidepool ssh` starts them as ordinary commands.
//!
//! They are operations of `files`, because an older init refuses those at once. With any other
//! first argument it would wait for its setup.

mod file_calls;
mod listener;
mod packet;
mod sftp;

use std::io::{self, BufReader, BufWriter};
use std::os::fd::AsFd;
use std::process::ExitCode;

/// Runs the operation that the arguments name. Returns `None` if it is not one of this module.
pub(crate) fn run(arguments: &[String]) -> Option<ExitCode> {
    let (task, done) = match arguments {
        [operation] if operation == "sftp" => ("serve SFTP".to_owned(), serve_sftp()),
        [operation, port] if operation == "listen" => {
            let parsed = port.parse::<u16>().map_err(io::Error::other);
            let task = format!("listen on port {port}");
            (task, parsed.and_then(listener::listen))
        }
        _ => return None,
    };
    Some(match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("cannot {task}: {e}");
            ExitCode::FAILURE
        }
    })
}

fn serve_sftp() -> io::Result<()> {
    // `Stdout` would look for line ends in the packets.
    let output = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    sftp::serve(BufReader::new(io::stdin()), BufWriter::new(output))
}
