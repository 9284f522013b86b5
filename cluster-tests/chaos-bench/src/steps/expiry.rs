//! Rules of expiry of a few seconds: a resting group stays while it is forked, the images of its
//! fork stay, and all else goes.

use std::time::{Duration, Instant};

use serde_json::json;
use tidepool_cluster_tests::api::calls;
use tidepool_proto::DomainId;

use super::life::forget_sandbox;
use super::store::remove_image;
use crate::rig::client::{Failure, unless_gone};
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

const FORKS: usize = 5;

pub(super) fn expire_by_rule(world: &mut World) -> Checked {
    let parent = world.make_name("resting-");
    let lifetime = Duration::from_secs(*world.random.pick(&[2, 3, 4]));
    let rest = *world.random.pick(&["stop", "sleep"]);
    let images = ["service", "mounted", "unused"].map(|role| format!("{parent}-{role}"));
    create_group(world, &parent, &images)?;
    let (client, seconds) = (&world.client, lifetime.as_secs());
    client.run_cli(&format!("retention label {parent} expiry=soon"))?;
    let rested = Instant::now();
    // A sandbox that a fault has killed cannot fall asleep.
    let rest = if client.is_disturbed { "stop" } else { rest };
    client.run_cli(&format!("sandbox {rest} {parent}"))?;
    let of_label = format!("--expire-stopped={seconds}s --expire-sleeping={seconds}s");
    let rules = [
        ("--label=expiry=soon".to_owned(), of_label),
        (
            format!("--domain={}", DomainId::default()),
            format!("--expire-images={seconds}s"),
        ),
    ];
    for (scope, times) in &rules {
        client.run_cli(&format!("retention set {scope} {times} --auto"))?;
    }

    let fork = keep_forking(world, &parent, lifetime, rested)?;
    let left = wait_for_expiry(world, &parent, &images[2])?;
    let has_images = images[..2].iter().all(|name| left.contains(name));
    Kind::WrongState.unless(has_images || fork.is_none(), || {
        format!("a rule has removed an image of {fork:?}; these are left: {left:?}")
    })?;
    for (scope, _) in &rules {
        client.run_cli(&format!("retention set {scope} --clear"))?;
    }
    for name in fork.iter().chain([&parent]) {
        forget_sandbox(world, name)?;
    }
    images.iter().try_for_each(|name| remove_image(world, name))
}

/// The group's second service has the first image, and its first service mounts the second image.
fn create_group(world: &World, name: &str, images: &[String; 3]) -> Checked {
    let client = &world.client;
    for image in images {
        client.run_cli(&format!("image tag {IMAGE} {image}"))?;
    }
    let side = json!({"image": images[0], "command": ["/chaos", "add"], "stdin_open": true});
    let project = json!({"services": {"main": {"image": IMAGE}, "side": side}});
    let file = world.dir.path().join("compose.yaml");
    std::fs::write(&file, project.to_string()).expect("a Compose file");
    let source = format!("--compose={} --default-service=main", file.display());
    let mount = format!("--mount-image={}:/mounted", images[1]);
    let line = format!("sandbox create {name} {source} {mount} --key={name}");
    client.run_cli(&line).map(drop)
}

/// A parent must not go within its lifetime after a fork. Returns the last fork, which stays.
fn keep_forking(
    world: &World,
    parent: &str,
    lifetime: Duration,
    mut used: Instant,
) -> Checked<Option<String>> {
    let (client, mut last) = (&world.client, None);
    for number in 0..FORKS {
        let fork = format!("{parent}-{number}");
        let line = format!("fork {parent} {fork} --key={fork}");
        let sent = client.retry(|entrance| {
            let sent = Instant::now();
            Ok(unless_gone(client.try_cli(entrance, &line))?.map(|_| sent))
        })?;
        let Some(sent) = sent else {
            Kind::WrongState.unless(used.elapsed() >= lifetime, || {
                format!("{parent} is gone {:?} after its last use", used.elapsed())
            })?;
            forget_sandbox(world, &fork)?;
            break;
        };
        used = sent;
        if let Some(earlier) = last.replace(fork) {
            forget_sandbox(world, &earlier)?;
        }
        std::thread::sleep(lifetime / 4);
    }
    Ok(last)
}

/// Returns the images that are left. A fault can keep the store from noting a stop.
fn wait_for_expiry(world: &World, parent: &str, unused: &str) -> Checked<Vec<String>> {
    let client = &world.client;
    client.retry(|entrance| {
        let shown = unless_gone(entrance.api.ask(calls::show_sandbox(parent)))?;
        let listed = client.try_cli(entrance, "image list")?;
        let names = listed.as_array().into_iter().flatten();
        let left = Vec::from_iter(names.filter_map(|one| Some(one["name"].as_str()?.to_owned())));
        let has_parent = shown.is_some() && !client.is_disturbed;
        if has_parent || left.iter().any(|name| name == unused) {
            return Err(Failure::not_yet(format!(
                "{parent} or {unused} has not expired"
            )));
        }
        Ok(left)
    })
}
