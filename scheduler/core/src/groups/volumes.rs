//! The places of a group's volumes.
//!
//! A volume that only one service writes is a plain directory of that service's root, where every
//! repair of a dump works. All others lie in [`VOLUMES_DIR`], and are mounted.

use std::path::{Path, PathBuf};

use tidepool_proto::api::groups::{Group, Service, ServiceMount};

use super::find_service;

/// The directory of the mounted volumes, beside those of the services' own files.
pub const VOLUMES_DIR: &str = ".volumes";

/// Lists all mounts of a volume, each with the position of its service. A service comes after those
/// that it depends on, as Docker Compose creates them.
pub fn list_mounts<'a>(group: &'a Group, volume: &str) -> Vec<(usize, &'a ServiceMount)> {
    let services = group.services.iter().enumerate();
    let mounts = services.flat_map(|(at, own)| own.mounts.iter().map(move |mount| (at, mount)));
    let mut mounts = Vec::from_iter(mounts.filter(|(_, mount)| mount.volume == volume));
    if mounts.len() > 1 {
        let depths = measure_depths(group);
        mounts.sort_by_key(|(position, _)| depths[*position]);
    }
    mounts
}

/// Returns for each service the length of its longest chain of dependencies.
fn measure_depths(group: &Group) -> Vec<usize> {
    let deepen = |depths: Vec<usize>, _| {
        let measure = |service: &Service| {
            let needed = service.depends_on.iter();
            let needed = needed.filter_map(|own| find_service(group, &own.service));
            needed.map(|at| depths[at] + 1).max().unwrap_or(0)
        };
        group.services.iter().map(measure).collect()
    };
    (group.services.iter()).fold(vec![0; group.services.len()], deepen)
}

/// Returns whether a volume is a directory of its service's root.
pub fn lies_in_root(group: &Group, volume: &str) -> bool {
    let [(service, mount)] = list_mounts(group, volume)[..] else {
        return false;
    };
    let mut volumes = group.volumes.iter();
    let has_archive = volumes.any(|own| own.name == volume && own.archive.is_some());
    let is_plain = mount.subpath.is_none() && !mount.read_only && !mount.no_copy;
    is_plain && !has_archive && !lies_below_mount(&group.services[service], &mount.target)
}

fn lies_below_mount(service: &Service, target: &str) -> bool {
    let targets = service.mounts.iter().map(|mount| &mount.target);
    let mut targets = targets.chain(service.tmpfs.iter().map(|tmpfs| &tmpfs.target));
    targets.any(|other| other != target && Path::new(target).starts_with(other))
}

/// Lists the mounts of a service that need a real mount.
pub fn list_bound(group: &Group, service: usize) -> Vec<&ServiceMount> {
    let mounts = group.services[service].mounts.iter();
    (mounts.filter(|mount| !lies_in_root(group, &mount.volume))).collect()
}

/// Returns the source of such a mount, relative to the files of the group.
pub fn locate_source(mount: &ServiceMount) -> PathBuf {
    let volume = Path::new(VOLUMES_DIR).join(&mount.volume);
    let path = volume.join(mount.subpath.as_deref().unwrap_or_default());
    path.components().collect()
}

#[cfg(test)]
mod tests {
    use super::super::build_service;
    use super::*;

    #[test]
    fn only_a_volume_of_one_writer_lies_in_its_root() {
        let mount = |volume: &str, target: &str| ServiceMount {
            volume: volume.into(),
            target: target.into(),
            ..ServiceMount::default()
        };
        let mut group = Group {
            services: vec![build_service("app", &[]), build_service("db", &[])],
            ..Group::default()
        };
        group.services[0].mounts = vec![mount("shared", "/in"), mount("nested", "/in/cache")];
        group.services[1].mounts = vec![mount("shared", "/out"), mount("data", "/data")];
        let in_root = ["shared", "nested", "data"].map(|volume| lies_in_root(&group, volume));
        assert_eq!(in_root, [false, false, true]);
        let sources = Vec::from_iter(list_bound(&group, 1).into_iter().map(locate_source));
        assert_eq!(sources, [Path::new(".volumes/shared")]);
    }
}
