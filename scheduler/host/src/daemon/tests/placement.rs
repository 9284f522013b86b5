//! The demands by which a drain or a move chooses the next host.

use serde_json::json;

use super::rig::Rig;
use crate::host::sandbox_ref::SandboxRef;

#[test]
fn drain_checks_the_fit_of_a_group_whose_default_service_is_idle() {
    let rig = Rig::start();
    let services = ["client", "web"].map(|name| json!({"name": name, "image": "empty"}));
    rig.create("g", json!({"group": {"services": services}}))
        .unwrap();
    let host = &rig.daemon.host;
    let group = host.sandboxes.find(&SandboxRef::new("g")).unwrap();
    let find_origin = || {
        rig.runtime
            .block_on(host.describe_running(&group, 0))
            .origin
    };
    assert_eq!(find_origin(), None);
    rig.exec("g", "serve", json!({"service": "web"})).unwrap();
    assert_eq!(find_origin(), Some((&host.compat).into()));
}
