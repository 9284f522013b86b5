//! Checks the request for a group, before any image is fetched.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Component, Path};

use tidepool_proto::api::groups::{
    DependencyCondition, Group, MAX_GROUP_VOLUMES, MAX_SERVICES, Service, ULIMITS,
};
use tidepool_proto::ids::valid_label;

use super::find_service;

const MAX_NAME: usize = 63;
const MAX_HOST_NAME: usize = 253;
const MAX_PATH: usize = 1024;
const MAX_NETWORKS: usize = 64;
const MAX_SIGNAL: u8 = 64;
pub(super) const MAX_START_S: u32 = 24 * 3600;
const MAX_GRACE_MS: u64 = 3_600_000;
/// Nothing can be mounted at or below these.
const RESERVED_PATHS: [&str; 4] = ["/proc", "/sys", "/dev", "/.tidepool"];

type Checked = Result<(), String>;

fn require(holds: bool, describe: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(describe()) }
}

/// # Errors
/// Returns a sentence about the first fault.
pub fn check_group(group: &Group) -> Checked {
    let services = group.services.iter();
    require(!group.services.is_empty(), || {
        "a group needs a service".into()
    })?;
    check_names("service", MAX_SERVICES, services.map(|s| &s.name))?;
    let networks = group.networks.iter().map(|network| &network.name);
    check_names("network", MAX_NETWORKS, networks)?;
    let volumes = group.volumes.iter().map(|volume| &volume.name);
    check_names("volume", MAX_GROUP_VOLUMES, volumes)?;
    if let Some(name) = &group.default_service {
        require_service(group, name).map_err(|why| format!("the default service: {why}"))?;
    }
    let is_timely = |seconds| (1..=MAX_START_S).contains(&seconds);
    require(group.start_timeout_s.is_none_or(is_timely), || {
        format!("the start of a group may take from 1 to {MAX_START_S} seconds")
    })?;
    for service in &group.services {
        check_program(group, service)
            .and_then(|()| check_settings(group, service))
            .map_err(|why| format!("service {}: {why}", service.name))?;
    }
    for volume in &group.volumes {
        require(volume.archive.is_none() || volume.context.is_none(), || {
            format!(
                "the volume {} has both an archive and a context",
                volume.name
            )
        })?;
    }
    check_order(group)
}

/// Checks the networks, mounts and ulimits of a service. A plain sandbox has some of these too.
///
/// # Errors
/// Returns a sentence about the first fault.
pub fn check_settings(group: &Group, service: &Service) -> Checked {
    check_networks(group, service)?;
    check_mounts(group, service)?;
    for (name, limit) in &service.ulimits {
        require(ULIMITS.contains(&name.as_str()), || {
            format!(
                "\"{name:.80}\" is no ulimit; choose from {}",
                ULIMITS.join(", ")
            )
        })?;
        let [soft, hard] = [limit.soft, limit.hard].map(i64::cast_unsigned);
        require(limit.soft.min(limit.hard) >= -1 && soft <= hard, || {
            format!("the ulimit {name} needs a soft value from 0 to its hard value, or -1 for both")
        })?;
    }
    Ok(())
}

fn check_names<'a>(kind: &str, max: usize, names: impl Iterator<Item = &'a String>) -> Checked {
    let mut seen = BTreeSet::new();
    for name in names {
        require(valid_label(name, MAX_NAME), || {
            format!(
                "\"{name:.80}\" cannot name a {kind}: use 1 to {MAX_NAME} letters, digits and \
                 . _ -, beginning with a letter or digit"
            )
        })?;
        require(seen.insert(name), || {
            format!("the {kind} {name} is listed twice")
        })?;
        require(seen.len() <= max, || {
            format!("a group can have at most {max} {kind}s")
        })?;
    }
    Ok(())
}

fn require_service<'a>(group: &'a Group, name: &str) -> Result<&'a Service, String> {
    let found = find_service(group, name).map(|index| &group.services[index]);
    found.ok_or_else(|| format!("the group has no service \"{name:.80}\""))
}

fn check_program(group: &Group, service: &Service) -> Checked {
    require(!service.image.is_empty(), || "it names no image".into())?;
    let check = service.health_check.as_ref();
    let lines = [&service.entrypoint, &service.command].map(Option::as_ref);
    let lines = lines.into_iter().flatten().chain(check.map(|c| &c.argv));
    require(lines.flatten().all(|word| !word.contains('\0')), || {
        "its commands may not hold NUL".into()
    })?;
    let is_signal = |signal| (1..=MAX_SIGNAL).contains(&signal);
    require(service.stop_signal.is_none_or(is_signal), || {
        format!("its stop signal must be from 1 to {MAX_SIGNAL}")
    })?;
    require(service.stop_grace_ms <= Some(MAX_GRACE_MS), || {
        "its stop may take at most an hour".into()
    })?;
    for entry in &service.image_volumes_from {
        require_service(group, entry.split(':').next().unwrap_or_default())?;
    }
    for dependency in &service.depends_on {
        let other = require_service(group, &dependency.service)?;
        let needs_check = dependency.condition == DependencyCondition::Healthy;
        require(!needs_check || other.health_check.is_some(), || {
            let name = &other.name;
            format!("it waits until {name} is healthy, but {name} has no health check")
        })?;
    }
    Ok(())
}

fn check_networks(group: &Group, service: &Service) -> Checked {
    if let Some(name) = &service.network_of {
        let owner = require_service(group, name)?;
        require(owner.network_of.is_none(), || {
            format!("it shares the network of {name}, which has no network of its own")
        })?;
        require(service.networks.is_empty(), || {
            format!("it shares the network of {name}, and so cannot join networks")
        })?;
    }
    for place in &service.networks {
        let name = &place.network;
        require(group.networks.iter().any(|own| own.name == *name), || {
            format!("the group has no network \"{name:.80}\"")
        })?;
    }
    let aliases = service.networks.iter().flat_map(|place| &place.aliases);
    for name in aliases.chain(service.extra_hosts.keys()) {
        require(valid_label(name, MAX_HOST_NAME), || {
            format!("\"{name:.80}\" is not a host name")
        })?;
    }
    for address in service.extra_hosts.values() {
        require(address.parse::<IpAddr>().is_ok(), || {
            format!("\"{address:.80}\" is not an IP address")
        })?;
    }
    Ok(())
}

fn check_mounts(group: &Group, service: &Service) -> Checked {
    let count = service.mounts.len() + service.tmpfs.len();
    require(count <= MAX_GROUP_VOLUMES, || {
        format!("it can have at most {MAX_GROUP_VOLUMES} mounts")
    })?;
    for mount in &service.mounts {
        let name = &mount.volume;
        require(group.volumes.iter().any(|own| own.name == *name), || {
            format!("the group has no volume \"{name:.80}\"")
        })?;
        let subpath = mount.subpath.as_deref().unwrap_or(".");
        require(!subpath.starts_with('/') && is_plain(subpath), || {
            format!("\"{subpath:.200}\" is not a path inside the volume {name}")
        })?;
    }
    let sizes = service.tmpfs.iter().map(|tmpfs| tmpfs.size_bytes);
    let is_size = |bytes: u64| (1..=i64::MAX as u64).contains(&bytes);
    let mut sizes = sizes.chain([service.shm_bytes]).flatten();
    require(sizes.all(is_size), || {
        "a memory file system needs a size above 0 and below 8 EiB".into()
    })?;
    require(service.tmpfs.iter().all(|t| t.mode <= Some(0o7777)), || {
        "the mode of a tmpfs is at most 7777 in octal".into()
    })?;
    let targets = service.mounts.iter().map(|mount| &mount.target);
    let mut seen = BTreeSet::new();
    for target in targets.chain(service.tmpfs.iter().map(|tmpfs| &tmpfs.target)) {
        let path = Path::new(target);
        require(path.is_absolute() && is_plain(target), || {
            format!("\"{target:.200}\" is not an absolute path without `..`")
        })?;
        let is_free =
            path.parent().is_some() && !RESERVED_PATHS.iter().any(|r| path.starts_with(r));
        require(is_free, || format!("nothing can be mounted at {target}"))?;
        require(seen.insert(path), || {
            format!("it has two mounts at {target}")
        })?;
    }
    Ok(())
}

fn is_plain(path: &str) -> bool {
    let mut parts = Path::new(path).components();
    path.len() <= MAX_PATH && !path.contains('\0') && parts.all(|p| p != Component::ParentDir)
}

/// Refuses services that wait for each other.
fn check_order(group: &Group) -> Checked {
    let mut waiting = Vec::from_iter(&group.services);
    while !waiting.is_empty() {
        let names = Vec::from_iter(waiting.iter().map(|service| service.name.clone()));
        waiting.retain(|service| (service.depends_on.iter()).any(|d| names.contains(&d.service)));
        require(waiting.len() < names.len(), || {
            let names = names.join(", ");
            format!("these services cannot start, since some wait in a circle: {names}")
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn check_service(mut service: Value) -> Checked {
        (service["name"], service["image"]) = (json!("app"), json!("image"));
        let group = json!({
            "services": [service, {"name": "db", "image": "image", "networks": [{"network": "n"}]}],
            "networks": [{"name": "n"}],
            "volumes": [{"name": "v"}],
        });
        check_group(&serde_json::from_value(group).unwrap())
    }

    #[test]
    fn faulty_service_is_refused_with_its_cause() {
        let mount = |target, subpath| json!({"volume": "v", "target": target, "subpath": subpath});
        assert_eq!(check_service(json!({"mounts": [mount("/a", "b")]})), Ok(()));
        for (service, cause) in [
            (json!({"depends_on": [{"service": "app"}]}), "in a circle"),
            (
                json!({"depends_on": [{"service": "x"}]}),
                "no service \"x\"",
            ),
            (
                json!({"depends_on": [{"service": "db", "condition": "healthy"}]}),
                "db has no health check",
            ),
            (json!({"network_of": "app"}), "no network of its own"),
            (json!({"networks": [{"network": "x"}]}), "no network \"x\""),
            (json!({"extra_hosts": {"a\nb": "::1"}}), "not a host name"),
            (json!({"extra_hosts": {"a": "b"}}), "not an IP address"),
            (
                json!({"mounts": [mount("/a", "../b")]}),
                "inside the volume",
            ),
            (json!({"mounts": [mount("/a", "/b")]}), "inside the volume"),
            (json!({"mounts": [mount("/proc/1", "b")]}), "can be mounted"),
            (json!({"tmpfs": [{"target": "/"}]}), "can be mounted"),
            (json!({"tmpfs": [{"target": "a"}]}), "not an absolute path"),
            (
                json!({"mounts": [mount("/a", "b")], "tmpfs": [{"target": "/a/"}]}),
                "two mounts",
            ),
            (json!({"shm_bytes": 0}), "needs a size"),
        ] {
            let why = check_service(service).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
