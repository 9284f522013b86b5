//! Times to live and labels: a sandbox stays while it is renewed, and then expires with its fork.

use std::time::{Duration, Instant};

use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::{OnExpiry, RenewSandbox, SandboxState};

use crate::rig::client::{Failure, unless_gone};
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

const TTL_S: u32 = 2;
const RENEWALS: usize = 3;

pub(super) fn let_expire(world: &mut World) -> Checked {
    let name = world.make_name("brief-");
    let on_expiry = *world.random.pick(&[OnExpiry::Sleep, OnExpiry::Remove]);
    let (client, label) = (&world.client, [("job".to_owned(), name.clone())]);
    let options = format!(
        "--ttl=1h --on-expiry={} --label=job={name}",
        on_expiry.name()
    );
    client.run_cli(&format!(
        "sandbox create {name} {IMAGE} --key={name} {options}"
    ))?;
    client.run_cli(&format!("fork {name} {name}-fork --key={name}-fork"))?;
    let listed = client.ask(|| calls::list_labelled(&label))?;
    let lifetimes = listed
        .iter()
        .map(|s| s.lifetime.map(|l| (l.ttl_s, l.on_expiry)));
    Kind::WrongState.unless(lifetimes.eq([Some((3600, on_expiry)); 2]), || {
        format!("{name} and its fork lack their label or their time to live: {listed:?}")
    })?;
    keep_renewing(world, &format!("{name}-fork"), 1)?;
    keep_renewing(world, &name, RENEWALS)?;
    client.retry(|entrance| {
        let listed = entrance.api.ask(calls::list_labelled(&label))?;
        // A fault may have killed a sandbox, which then needs no sleep.
        let mut left = listed.iter();
        match left.find(|s| on_expiry == OnExpiry::Remove || s.state != SandboxState::Dead) {
            Some(left) => Err(Failure::not_yet(format!("{} has not expired", left.name))),
            None => Ok(()),
        }
    })?;
    let removal = client.run_cli(&format!("sandbox rm --forget --label=job={name}"))?;
    let is_kept =
        on_expiry == OnExpiry::Remove || client.is_disturbed || removal["removed"][1].is_object();
    Kind::WrongState.unless(is_kept, || format!("{name} was to sleep, and is gone"))
}

/// A sandbox must not be removed within its time to live after a renewal that has succeeded.
fn keep_renewing(world: &World, name: &str, renewals: usize) -> Checked {
    let (ttl, mut renewed) = (Duration::from_secs(TTL_S.into()), Instant::now());
    let request = RenewSandbox {
        ttl_s: Some(TTL_S),
        on_expiry: None,
    };
    for _ in 0..renewals {
        let sent = world.client.retry(|entrance| {
            let sent = Instant::now();
            let renewal = unless_gone(entrance.api.ask(calls::renew_sandbox(name, &request)))?;
            Ok(renewal.map(|_| sent))
        })?;
        let Some(sent) = sent else {
            return Kind::WrongState.unless(renewed.elapsed() >= ttl, || {
                format!("{name} is gone {:?} after its renewal", renewed.elapsed())
            });
        };
        renewed = sent;
        std::thread::sleep(ttl / 2);
    }
    Ok(())
}
