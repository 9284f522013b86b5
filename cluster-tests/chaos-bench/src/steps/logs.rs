//! The log of a sandbox has the output of its last command, in whatever state the sandbox is.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tidepool_cluster_tests::api::calls;
use tidepool_proto::api::logs::LogQuery;

use crate::plan::model::Sandbox;
use crate::violation::{Checked, Kind};
use crate::world::World;

pub(super) fn read_last_output(world: &mut World, sandbox: &mut Sandbox) -> Checked {
    let (request, report) = sandbox.last_command.as_ref().expect("the step applies");
    let query = LogQuery {
        key: Some(request.key.clone()),
        ..LogQuery::default()
    };
    let page = (world.client).ask(|| calls::read_log(&sandbox.name, &query))?;
    let stdout = page.entries.iter().filter(|entry| !entry.is_stderr);
    let logged = Vec::from_iter(stdout.flat_map(|e| STANDARD.decode(&e.data).unwrap_or_default()));
    // A fault may have made the command run twice.
    let logged = String::from_utf8_lossy(&logged);
    Kind::WrongState.unless(logged.contains(report.as_str()), || {
        format!("the log of {} has {logged:?}, not {report:?}", request.key)
    })
}
