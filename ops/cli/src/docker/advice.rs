//! Tells the users of Docker what to write for a command or an option that Tidepool lacks.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};

/// Each entry has commands of Docker, separated by commas, and the advice for them.
#[rustfmt::skip]
const COMMANDS: &[(&str, &str)] = &[
    ("attach", "`tidepool logs NAME --follow` shows the output, and `tidepool exec -it NAME bash` \
      opens a shell"),
    ("buildx, builder", "use `tidepool build -t NAME DIR`"),
    ("commit", "every turn is saved already; `tidepool fork NAME NEW` starts a copy of a sandbox"),
    ("compose", "use `tidepool sandbox create NAME --compose FILE`"),
    ("container", "leave out the word `container`, as in `tidepool ps`, or see \
      `tidepool sandbox --help`"),
    ("create", "use `tidepool sandbox create NAME IMAGE`, which also starts the sandbox"),
    ("diff", "use `tidepool checkpoint diff NAME @1`"),
    ("export", "`tidepool cp NAME:DIR -` writes a directory as a tar file"),
    ("history, image history", "use `tidepool image show IMAGE`"),
    ("image inspect", "use `tidepool inspect IMAGE`"),
    ("import, load, image load", "use `tidepool image import NAME FILE`"),
    ("info", "use `tidepool status`"),
    ("kill", "`tidepool sandbox rm NAME` ends a sandbox at once, and keeps its checkpoints"),
    ("login, logout", "`tidepool pull` uses the accounts of `docker login`, or takes --username"),
    ("network", "each sandbox has a network of its own; for containers that reach each other, use \
      `tidepool sandbox create NAME --compose FILE`"),
    ("pause", "use `tidepool sandbox pause NAME`"),
    ("push, save, image push, image save", "images stay in the cluster, and all its hosts have \
      them; see `tidepool images`"),
    ("rename", "`tidepool fork NAME NEW` continues a sandbox under a new name"),
    ("restart", "`tidepool stop` and `tidepool start` keep the processes; to end them, use \
      `tidepool sandbox stop NAME --files-only` before the start"),
    ("rmi", "use `tidepool image rm IMAGE`"),
    ("stats", "use `tidepool top`, or `tidepool sandbox show NAME`"),
    ("system", "`tidepool status` shows the used space, and `tidepool gc run` frees unused data"),
    ("tag", "use `tidepool image tag IMAGE NAME`"),
    ("unpause", "use `tidepool sandbox resume NAME`"),
    ("update", "use `tidepool sandbox resize NAME --memory SIZE --cpus N`"),
    ("version", "use `tidepool --version`, or `tidepool status` for the daemon"),
    ("volume inspect", "use `tidepool volume show VOLUME`"),
    ("volume prune", "see `tidepool volume list`, and use `tidepool volume rm VOLUME`"),
];

const CREATIONS: &str = "run, sandbox create";
/// Stands for any word that is no option.
const OPERAND: &str = "OPERAND";

/// Each entry has commands of Tidepool, options of Docker, and the advice for them.
#[rustfmt::skip]
const OPTIONS: &[(&str, &str, &str)] = &[
    ("run, sandbox create, exec", "--privileged, --security-opt, --device",
     "for mounts, devices or Docker inside, create the sandbox with `--isolation vm`"),
    (CREATIONS, "--read-only", "leave it out: a rollback takes any change of the files back"),
    (CREATIONS, "--cap-drop", "leave it out: root in a sandbox has no rights on its host"),
    (CREATIONS, "--gpus", "sandboxes have no GPUs"),
    (CREATIONS, "--hostname", "the host name is the name of the sandbox"),
    (CREATIONS, "-P, --publish-all", "`tidepool port NAME PORT` reaches any port"),
    (CREATIONS, "--link, --volumes-from",
     "for containers that work together, use `tidepool sandbox create NAME --compose FILE`"),
    ("sandbox create", "-p, --publish", "afterwards, run `tidepool port NAME 8080:80`"),
    ("sandbox create", "-d, -i, -t, --rm", "use `tidepool run IMAGE COMMAND`"),
    ("ps", "-f, --filter", "use `tidepool sandbox list --label KEY=VALUE`, or filter with --json"),
    ("ps, images, inspect", "-f, --format", "add --json, and select the fields with jq"),
    ("images", OPERAND, "`tidepool image show IMAGE` shows one image"),
    ("top", OPERAND, "`tidepool command list NAME` lists the commands of a sandbox"),
    ("stop", "-t, --time, --timeout, -s, --signal",
     "leave it out: a stop saves the processes, and sends them no signal"),
    ("start", "-a, --attach, -i, --interactive",
     "afterwards, run `tidepool logs NAME --follow` or `tidepool exec -it NAME bash`"),
    ("image build", "-t, --tag", "use `tidepool build -t NAME DIR`"),
    ("build, image build", "--platform", "a build is always for the platform of its host"),
];

/// Finds the advice for the error of a command line. `command` names its valid subcommands.
pub(super) fn find_advice(
    command: &str,
    error: &clap::Error,
    words: &[OsString],
) -> Option<String> {
    let lists = |list: &str, wanted: &str| list.split(", ").any(|entry| entry == wanted);
    if error.kind() == ErrorKind::InvalidSubcommand {
        let word = error.get(ContextKind::InvalidSubcommand)?;
        let typed = format!("{command} {word}");
        let typed = typed.trim_start();
        let (_, advice) = COMMANDS.iter().find(|(names, _)| lists(names, typed))?;
        return Some(format!("there is no `tidepool {typed}`; {advice}"));
    }
    if lists("build, image build, sandbox create", command) && has_network_value(error, words) {
        let advice = "write --network alone to have a network, and leave it out to have none";
        return Some(format!("`--network` takes no word after it; {advice}"));
    }
    if command == "volume ls" && error.kind() == ErrorKind::MissingRequiredArgument {
        let text = "`tidepool volume ls VOLUME` lists files; `tidepool volume list` lists volumes";
        return Some(text.into());
    }
    if error.kind() != ErrorKind::UnknownArgument {
        return None;
    }
    let word = error.get(ContextKind::InvalidArg)?.to_string();
    let key = if word.starts_with('-') {
        &word
    } else {
        OPERAND
    };
    let (.., advice) = OPTIONS
        .iter()
        .find(|(commands, options, _)| lists(commands, command) && lists(options, key))?;
    let word = word.escape_debug();
    Some(format!("`tidepool {command}` takes no `{word}`; {advice}"))
}

fn has_network_value(error: &clap::Error, words: &[OsString]) -> bool {
    let is_mode = |word: &OsString| {
        ["none", "host", "bridge", "default"]
            .iter()
            .any(|m| word == m)
    };
    let refused = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let is_attached = error.kind() == ErrorKind::TooManyValues;
    (is_attached && refused.as_deref() == Some("--network"))
        || (words.windows(2)).any(|pair| pair[0] == "--network" && is_mode(&pair[1]))
}
