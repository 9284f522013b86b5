//! An operator's work on the store: images, retention, collections, scrubs and backups.

use tidepool_cluster_tests::output::EXIT_PARTIAL;

use super::life::clear_place;
use crate::rig::client::unless_gone;
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(crate) fn import_image(world: &World) -> Checked {
    let root = world.images.root.display();
    world
        .client
        .run_cli(&format!("image import {IMAGE} {root} --replace"))
        .map(drop)
}

pub(super) fn remove_image(world: &World, name: &str) -> Checked {
    let (client, line) = (&world.client, format!("image rm {name}"));
    client
        .retry(|entrance| unless_gone(client.try_cli(entrance, &line)))
        .map(drop)
}

/// Removes the image under its sandboxes, collects, and imports the same files again.
pub(super) fn replace_image(world: &mut World) -> Checked {
    remove_image(world, IMAGE)?;
    collect_garbage(world)?;
    import_image(world)
}

pub(super) fn set_rule(world: &mut World, place: usize) -> Checked {
    world.has_had_rule = true;
    let (name, client) = (&world.sandboxes[&place].name, &world.client);
    let scope = match world.random.below(3) {
        0 => format!("--sandbox={name}"),
        1 => {
            client.run_cli(&format!("retention label {name} team=a"))?;
            "--label=team=a".into()
        }
        _ => String::new(),
    };
    let keep = world
        .random
        .pick(&["--keep-last=1", "--keep-last=4", "--keep-within=3s"]);
    if world.random.one_in(2) {
        let mut line = format!("retention set {scope} {keep} --auto");
        // No sandbox rests for so long, so each one has to stay.
        line += " --expire-sleeping=1d --expire-snapshots=1d --expire-templates=1d";
        client.run_cli(&format!("{line} --dry-run"))?;
        return client.run_cli(&line).map(drop);
    }
    client.run_cli(&format!("retention set {scope} {keep}"))?;
    let plan = world.dir.path().join("plan.json");
    client.retry(|entrance| {
        client.try_cli(
            entrance,
            &format!("retention plan --out={}", plan.display()),
        )?;
        client
            .try_cli(entrance, &format!("retention apply {}", plan.display()))
            .map(drop)
    })
}

pub(super) fn collect_garbage(world: &World) -> Checked {
    let report = world.client.run_cli("gc run --grace=0s")?;
    world
        .client
        .retry(|entrance| match world.client.try_cli(entrance, "df") {
            // A host is away.
            Err(failure) if failure.code == EXIT_PARTIAL => Ok(()),
            shown => shown.map(drop),
        })?;
    let missing = report["missing"].as_u64().unwrap_or(0);
    Kind::MissingCheckpoint.unless(missing == 0, || {
        format!("checkpoints lack {missing} chunks")
    })
}

pub(super) fn scrub_store(world: &World) -> Checked {
    world.client.run_cli("scrub start --wait").map(drop)
}

pub(super) fn locate_backups(world: &World, name: &str) -> String {
    if world.setup.has_bucket {
        format!("s3://backups/{name}")
    } else {
        world.dir.path().join(name).display().to_string()
    }
}

fn run_backup(world: &World, line: &str) -> Checked {
    let location = locate_backups(world, "sandboxes");
    world
        .client
        .run_cli(&format!("backup {line} --location={location}"))
        .map(drop)
}

pub(super) fn back_up(world: &mut World) -> Checked {
    run_backup(world, "create")?;
    world.backup.clone_from(&world.sandboxes);
    let follow_up = *world.random.pick(&["verify", "prune"]);
    run_backup(world, follow_up)
}

/// Forgets the sandbox of a place, and brings back the one that the backup has for it.
pub(super) fn restore_backup(world: &mut World, place: usize) -> Checked {
    clear_place(world, place)?;
    collect_garbage(world)?;
    let mut sandbox = world.backup[&place].clone();
    // A restore that a fault cuts short leaves its sandboxes stopped, as the manual says.
    let start = if world.client.is_disturbed {
        sandbox.phase = tidepool_proto::api::SandboxState::Dead;
        "--no-start"
    } else {
        ""
    };
    world.ticks.check(&sandbox.name, true)?;
    world.forgive_loss(&mut sandbox);
    run_backup(world, &format!("restore {} {start}", sandbox.name))?;
    world.sandboxes.insert(place, sandbox);
    Ok(())
}
