//! An agent whose sandbox crashes during its calls to a model.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::{ExecRequest, IncidentKind, RestoreRequest};

use super::turns::read_report;
use crate::plan::model::{Sandbox, State};
use crate::plan::script::MODEL_SERVER;
use crate::rig::image::IMAGE;
use crate::violation::{Checked, Kind};
use crate::world::World;

const STEPS: usize = 12;
const CRASHES: usize = 3;
/// An agent that is silent for so long has ended, or waits for the end of a fault.
const CALL_TIME: Duration = Duration::from_secs(3);

pub(super) fn crash_calls(world: &mut World) -> Checked {
    let name = world.make_name("agent-");
    let sandbox = Sandbox::new(name.clone(), Vec::new(), State::default());
    let options = MODEL_SERVER.join(" ");
    let create = format!("sandbox create {name} {IMAGE} --key={name} {options}");
    let id = world.client.run_cli(&create)?["id"].clone();
    let request = ExecRequest {
        argv: vec!["/chaos".into(), "converse".into(), STEPS.to_string()],
        background: true,
        key: "agent".into(),
        ..ExecRequest::default()
    };
    world.ask_about(&sandbox, |api| api.start_command(&name, &request))?;
    for _ in 0..CRASHES {
        wait_for_call(world);
        sleep(Duration::from_millis(world.random.below(200)));
        if world.random.one_in(2) {
            for machine in &world.machines.lock().hosts {
                machine.host.kill_sandbox(id.as_str().unwrap_or(&name));
            }
        }
        let restore = RestoreRequest {
            force: true,
            key: world.make_name("restore-"),
            ..RestoreRequest::default()
        };
        (world.client).ask(|| calls::restore_sandbox(&name, &restore))?;
    }
    let answer = world.ask_about(&sandbox, |api| api.exec(&name, &request))?;
    let ids = read_report(&name, &answer)?;
    Kind::RunsTwice.unless(BTreeSet::from_iter(ids.lines()).len() == STEPS, || {
        format!("the agent of {name} has used an answer twice: {ids}")
    })?;
    let cut = answer.turn.mask.find(IncidentKind::CallCut);
    Kind::WrongState.unless(cut.is_none() || world.client.is_disturbed, || {
        format!("the agent of {name} repeats all its calls, and has the mask {cut:?}")
    })?;
    super::life::forget_sandbox(world, &name)
}

fn wait_for_call(world: &World) {
    let count = || world.machines.lock().model.count_requests(0);
    let (before, since) = (count(), Instant::now());
    while count() == before && since.elapsed() < CALL_TIME {
        sleep(Duration::from_millis(5));
    }
}
