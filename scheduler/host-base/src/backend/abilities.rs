//! The one table of what each kind of sandbox can do, and why not. Every refusal by kind comes from
//! here, and so does `docs/reference/abilities.md`. `cluster-tests/tests/matrix.rs` tries each
//! cell.

use tidepool_proto::api::Isolation;
use tidepool_proto::api::volumes::VolumeAccess;
use tidepool_runtime::SandboxSpec;

use self::Cell::{NoEffect, Refused, Yes};
use crate::error::{HostError, Result};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ability {
    Services,
    Volumes,
    MountedImages,
    HostMounts,
    MemoryMounts,
    Resize,
    Merge,
    ReadyInstances,
    UntouchedServers,
    OwnSize,
    BaseOfImage,
    Ssh,
    Mcp,
    Patches,
    Egress,
    Agent,
    Backups,
    Sleep,
    Logs,
}

/// Each text goes on after "it is a KIND, ", and names the way out if there is one.
#[derive(Clone, Copy)]
enum Cell {
    Yes,
    Refused(&'static str),
    /// The option is accepted, with a warning.
    NoEffect(&'static str),
}

/// The columns of [`TABLE`].
const KINDS: [&str; 3] = ["container", "group", "microVM"];

const NO_BINDS: Cell =
    Refused("whose guest cannot mount such files yet; copy them with `tidepool cp`");

/// Each row has the words that follow "can" or "cannot".
#[rustfmt::skip]
const TABLE: &[(Ability, &str, [Cell; 3])] = &[
    (Ability::Services, "have services", [
        Refused("and no group; `--compose` creates a group"),
        Yes,
        Refused("and the services of a group are containers; use `--isolation container`"),
    ]),
    (Ability::Volumes, "have --volume", [Yes, Yes, NO_BINDS]),
    (Ability::MountedImages, "have --mount-image", [Yes, Yes, NO_BINDS]),
    (Ability::HostMounts, "have --mount", [
        Yes,
        Yes,
        Refused("which shares no files with its host; copy them with `tidepool cp`"),
    ]),
    (Ability::MemoryMounts, "have --tmpfs or --shm-size", [
        Yes,
        Yes,
        Refused("whose root can run `mount -t tmpfs` itself"),
    ]),
    (Ability::Resize, "be resized", [
        Yes,
        Yes,
        Refused("whose kernel knows its memory, CPUs and disk only from its start; create a larger \
                 sandbox, and copy the files with `tidepool cp`"),
    ]),
    (Ability::Merge, "take a merge", [Yes; 3]),
    (Ability::ReadyInstances, "have ready instances", [
        Yes,
        Yes,
        Refused("whose guest cannot wait halfway through a restore"),
    ]),
    (Ability::UntouchedServers, "use --skip-untouched-servers", [
        Yes,
        NoEffect("whose services touch each other; a turn dumps only the services that have run"),
        NoEffect("whose processes are saved together with its kernel"),
    ]),
    (Ability::OwnSize, "use --own-size", [
        Yes,
        Yes,
        NoEffect("whose own kernel shows its size anyway"),
    ]),
    (Ability::BaseOfImage, "be the base of an image", [
        Yes,
        Refused("which has a root for each service"),
        Yes,
    ]),
    (Ability::Ssh, "serve SSH", [Yes; 3]),
    (Ability::Mcp, "serve MCP", [Yes; 3]),
    (Ability::Patches, "give patches", [Yes; 3]),
    (Ability::Egress, "have egress rules", [Yes; 3]),
    (Ability::Agent, "have --agent", [Yes; 3]),
    (Ability::Backups, "be backed up", [Yes; 3]),
    (Ability::Sleep, "sleep", [Yes; 3]),
    (Ability::Logs, "keep logs", [Yes; 3]),
];

impl Ability {
    /// Returns the words of the ability, the name of the sandbox's kind, and their cell.
    fn look_up(self, spec: &SandboxSpec) -> (&'static str, &'static str, Cell) {
        let column = match (spec.isolation, &spec.group) {
            (Isolation::Container, None) => 0,
            (Isolation::Container, Some(_)) => 1,
            (Isolation::Vm, _) => 2,
        };
        let row = TABLE.iter().find(|(ability, ..)| *ability == self);
        let (_, words, cells) = row.expect("each ability has a row");
        (words, KINDS[column], cells[column])
    }

    pub fn works_for(self, spec: &SandboxSpec) -> bool {
        matches!(self.look_up(spec), (.., Yes))
    }

    /// Refuses the request of the sandbox `name` if its kind lacks this ability.
    pub fn require(self, name: &str, spec: &SandboxSpec) -> Result<()> {
        match self.look_up(spec) {
            (words, kind, Refused(why)) => Err(HostError::invalid(format!(
                "{name} cannot {words}: it is a {kind}, {why}"
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the warning for a sandbox that has asked for this ability in vain.
    pub(crate) fn find_warning(self, name: &str, spec: &SandboxSpec) -> Option<String> {
        let (words, kind, NoEffect(why)) = self.look_up(spec) else {
            return None;
        };
        Some(format!("{name} does not {words}: it is a {kind}, {why}"))
    }
}

/// Refuses a new sandbox or a fork with a part that its kind cannot have.
pub fn check_parts(
    name: &str,
    spec: &SandboxSpec,
    volumes: impl IntoIterator<Item = VolumeAccess>,
) -> Result<()> {
    let of_volumes = volumes.into_iter().map(|access| match access {
        VolumeAccess::Image => Ability::MountedImages,
        _ => Ability::Volumes,
    });
    let services = spec.group.as_ref().map(|_| Ability::Services);
    let mounts = spec.mounts.first().map(|_| Ability::HostMounts);
    let in_memory = spec.shm_bytes.is_some() || !spec.tmpfs.is_empty();
    let needed = services.into_iter().chain(of_volumes).chain(mounts);
    let mut needed = needed.chain(in_memory.then_some(Ability::MemoryMounts));
    needed.try_for_each(|ability| ability.require(name, spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "docs/reference/abilities.md";

    fn write_page() -> String {
        let mut page = format!(
            "<!-- Generated from scheduler/host-base/src/backend/abilities.rs by its test. -->\n\
             # Abilities\n\n\
             This table says what a plain container, a [group](../compose.md) and a \
             [microVM](../microvms.md) can do.\n\
             A refused request changes nothing. An option without effect is accepted, with a \
             warning.\n\n\
             | a sandbox can | {} |\n|---|---|---|---|\n",
            KINDS.join(" | ")
        );
        for (_, words, cells) in TABLE {
            let describe = |(kind, cell): (&&str, &Cell)| match cell {
                Yes => "yes".to_owned(),
                Refused(why) => format!("refused: it is a {kind}, {why}"),
                NoEffect(why) => format!("no effect: it is a {kind}, {why}"),
            };
            let cells = Vec::from_iter(KINDS.iter().zip(cells).map(describe));
            page += &format!("| {words} | {} |\n", cells.join(" | "));
        }
        page
    }

    #[test]
    fn manual_has_this_table() {
        let path = format!("{}/../../{PAGE}", env!("CARGO_MANIFEST_DIR"));
        if std::env::var_os("TIDEPOOL_WRITE_GOLDEN").is_some() {
            std::fs::write(&path, write_page()).unwrap();
        }
        let page = std::fs::read_to_string(path).unwrap();
        assert_eq!(page, write_page(), "TIDEPOOL_WRITE_GOLDEN=1 renews {PAGE}");
    }
}
