//! The commands that start and drive the program in `inside/`, and its run under plain runc.

use anyhow::{Result, ensure};
use tidepool_cluster_tests::{CommandOutput, PlainContainer, rootfs};

const HOME: &str = "/opt/fuzz";
const SOURCES: [(&str, &str); 7] = [
    ("area.py", include_str!("inside/area.py")),
    ("calls.py", include_str!("inside/calls.py")),
    ("files.py", include_str!("inside/files.py")),
    ("main.py", include_str!("inside/main.py")),
    ("memory.py", include_str!("inside/memory.py")),
    ("processes.py", include_str!("inside/processes.py")),
    ("sockets.py", include_str!("inside/sockets.py")),
];
/// A limit for hangs, such as that of a request to a program that has died.
pub(super) const TURN_LIMIT: &str = "180s";

/// Builds the shell script that installs the program and starts it in the background.
pub(super) fn build_start_script(seed: u64, areas: &[String]) -> String {
    let files = SOURCES.map(|(file, text)| format!("cat > {file} <<'END'\n{text}END\n"));
    let (files, areas) = (files.concat(), areas.join(" "));
    // Workers list `/`, where only a sandbox has the directory of its init.
    format!(
        "mkdir -p {HOME} /.tidepool; cd {HOME}
        {files}
        python3 -B main.py {seed} {areas} </dev/null >/dev/null 2>&1"
    )
}

/// Builds the shell script that takes one turn.
pub(super) fn build_turn_script() -> String {
    format!(": > {HOME}/request; cat {HOME}/response")
}

/// Returns the lines in the output of that script.
pub(super) fn parse_turn(output: &str) -> Result<Vec<String>> {
    let mut lines = Vec::from_iter(output.lines().map(String::from));
    let is_whole = lines.pop().is_some_and(|last| last == "end of turn");
    ensure!(is_whole, "the program has ended");
    Ok(lines)
}

/// Takes turns in a plain container, and returns the lines of each.
pub(super) fn run_undisturbed(
    seed: u64,
    areas: &[String],
    turns: usize,
) -> Result<Vec<Vec<String>>> {
    let container = PlainContainer::start(rootfs());
    let run = |script: &str| {
        let mut command = container.command(&["timeout", TURN_LIMIT, "sh", "-ec", script]);
        let output = CommandOutput::from(command.output()?);
        ensure!(output.code == 0, "under plain runc: {output:?}");
        Ok(output.stdout)
    };
    run(&build_start_script(seed, areas))?;
    (0..turns)
        .map(|_| parse_turn(&run(&build_turn_script())?))
        .collect()
}
