//! Writes a program's man pages and shell completions. `ops/package` asks for them with
//! `PROGRAM --write-manuals DIR`.

use std::fs;
use std::io;
use std::path::Path;

use clap::{Command, CommandFactory};
use clap_complete::Shell;

const ARGUMENT: &str = "--write-manuals";

/// Writes the manuals and exits, if the command line asks for them.
pub fn write_if_asked<T: CommandFactory>() {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    let share = match arguments.as_slice() {
        [first, share] if first == ARGUMENT => Path::new(share),
        _ => return,
    };
    if let Err(e) = write_manuals(T::command(), share) {
        eprintln!("error: cannot write manuals to {}: {e}", share.display());
        std::process::exit(1);
    }
    std::process::exit(0);
}

/// Writes the files as Debian arranges them in `/usr/share`.
fn write_manuals(mut command: Command, share: &Path) -> io::Result<()> {
    let name = command.get_name().to_owned();
    let pages = share.join("man/man1");
    fs::create_dir_all(&pages)?;
    clap_mangen::generate_to(command.clone(), pages)?;
    for (shell, dir, file) in [
        (Shell::Bash, "bash-completion/completions", name.clone()),
        (Shell::Zsh, "zsh/vendor-completions", format!("_{name}")),
        (
            Shell::Fish,
            "fish/vendor_completions.d",
            format!("{name}.fish"),
        ),
    ] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut command, &name, &mut script);
        fs::create_dir_all(share.join(dir))?;
        fs::write(share.join(dir).join(file), script)?;
    }
    Ok(())
}
