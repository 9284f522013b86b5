//! Tries whether this host's KVM can give a guest its CPU. The daemon asks at its start.

use super::cpu::CpuModel;
use super::hardware::BOARD;
use crate::command::{run, tail};
use crate::error::{Context, Result};
use std::io::Write;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const TIME_LIMIT: Duration = Duration::from_secs(10);
const QUOTED_BYTES: usize = 300;

/// Lets the QEMU in `programs` make a machine that never runs. Returns its refusal, if any.
///
/// # Errors
/// QEMU could not be run, or did not end in time. That says nothing about KVM.
pub async fn find_kvm_defect(programs: &Path, model: CpuModel) -> Result<Option<String>> {
    let no_pipe = || "cannot write to QEMU".to_owned();
    // The pipe stays open: at its end, QEMU would drop the requests that it has yet to run.
    let (input, mut requests) = std::io::pipe().context(no_pipe)?;
    requests
        .write_all(br#"{"execute": "qmp_capabilities"} {"execute": "quit"}"#)
        .context(no_pipe)?;
    let cpu = model.build_argument();
    let arguments = format!(
        "--library-path lib ./qemu-system-x86_64 -L firmware -accel kvm -M {BOARD} -cpu {cpu} -m 16
        -nodefaults -no-user-config -display none -S -qmp stdio"
    );
    let mut qemu = Command::new(programs.join("lib/ld-linux-x86-64.so.2"));
    qemu.args(arguments.split_whitespace())
        .current_dir(programs)
        .env_clear()
        .stdin(input)
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let output = run("trying KVM", &mut qemu, TIME_LIMIT).await?;
    let is_refused = output.status.code().is_some_and(|code| code != 0);
    Ok(is_refused.then(|| describe_refusal(&String::from_utf8_lossy(&output.stderr))))
}

fn describe_refusal(messages: &str) -> String {
    let lacking = Vec::from_iter(messages.lines().filter_map(|line| {
        let (_, place) = line.split_once("doesn't support requested feature: ")?;
        // The name follows an MSR, or a leaf and a register. It may have a dot itself.
        let parts = if place.starts_with("MSR") { 2 } else { 3 };
        place.split(' ').next()?.splitn(parts, '.').last()
    }));
    if lacking.is_empty() {
        let text = tail(messages.as_bytes(), QUOTED_BYTES);
        format!("QEMU cannot use KVM: {}", text.replace('\n', "; "))
    } else {
        format!("KVM lacks the CPU features {}", lacking.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_the_lacking_features_or_quotes_qemu() {
        let lacks = "qemu: warning: host doesn't support requested feature:";
        let messages = format!(
            "{lacks} CPUID.01H:ECX.sse4.1 [bit 19]\n{lacks} CPUID.07H:EBX.avx2 [bit 5]\n\
             {lacks} MSR(10AH).mds-no [bit 5]\n\
             qemu: Host doesn't support requested features\n"
        );
        assert_eq!(
            describe_refusal(&messages),
            "KVM lacks the CPU features sse4.1, avx2, mds-no"
        );
        assert_eq!(
            describe_refusal("busy\nfailed\n"),
            "QEMU cannot use KVM: busy; failed"
        );
    }
}
