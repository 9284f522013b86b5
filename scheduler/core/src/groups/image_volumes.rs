//! Makes volumes of the `VOLUME`s that one service shares with another. All others stay plain
//! directories of their service.

use std::path::{Path, PathBuf};

use tidepool_proto::api::groups::{Group, GroupVolume, ServiceMount};

use super::find_service;

/// Carries out the `image_volumes_from` of a checked group, and empties them. `declared` has the
/// paths of the `VOLUME`s for each service.
pub fn share_image_volumes(group: &mut Group, declared: &[Vec<String>]) {
    for position in 0..group.services.len() {
        inherit_volumes(group, declared, position);
    }
}

fn inherit_volumes(group: &mut Group, declared: &[Vec<String>], heir: usize) {
    for entry in std::mem::take(&mut group.services[heir].image_volumes_from) {
        let (name, mode) = entry.split_once(':').unwrap_or((&entry, ""));
        let Some(giver) = find_service(group, name) else {
            continue;
        };
        inherit_volumes(group, declared, giver);
        for path in &declared[giver] {
            let target = PathBuf::from_iter(Path::new("/").join(path).components());
            declare_volume(group, giver, target.to_string_lossy().into_owned());
        }
        for mut mount in group.services[giver].mounts.clone() {
            if is_free(group, heir, &mount.target) {
                (mount.read_only, mount.no_copy) = (mount.read_only || mode == "ro", true);
                group.services[heir].mounts.push(mount);
            }
        }
    }
}

fn declare_volume(group: &mut Group, position: usize, target: String) {
    if !is_free(group, position, &target) {
        return;
    }
    let mut name = format!("tidepool.image.{}", group.volumes.len());
    while group.volumes.iter().any(|volume| volume.name == name) {
        name.push('_');
    }
    group.services[position].mounts.push(ServiceMount {
        volume: name.clone(),
        target,
        ..ServiceMount::default()
    });
    group.volumes.push(GroupVolume {
        name,
        ..GroupVolume::default()
    });
}

fn is_free(group: &Group, position: usize, target: &str) -> bool {
    let service = &group.services[position];
    let mounts = service.mounts.iter().map(|mount| &mount.target);
    let mut taken = mounts.chain(service.tmpfs.iter().map(|tmpfs| &tmpfs.target));
    taken.all(|own| Path::new(own) != Path::new(target))
}

#[cfg(test)]
mod tests {
    use super::super::build_service;
    use super::*;

    #[test]
    fn volume_of_an_image_passes_along_a_chain_and_others_stay_directories() {
        let mut group = Group {
            services: ["a", "b", "c"].map(|name| build_service(name, &[])).into(),
            ..Group::default()
        };
        group.services[0].image_volumes_from = vec!["b:ro".into()];
        group.services[1].image_volumes_from = vec!["c".into()];
        let declared = [vec!["/own".into()], vec![], vec!["data/".into()]];
        share_image_volumes(&mut group, &declared);
        assert_eq!(group.volumes.len(), 1);
        let mounts = group.services.iter().flat_map(|service| &service.mounts);
        let mounts = Vec::from_iter(mounts.map(|own| (own.target.as_str(), own.read_only)));
        assert_eq!(
            mounts,
            [("/data", true), ("/data", false), ("/data", false)]
        );
    }
}
