//! The secret that sandboxes use. A creation sets it, and later steps change or remove it.

use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::network::ip;
use tidepool_proto::api::egress::SetSecret;

use crate::rig::machines::CLIENT;
use crate::rig::payments::SECRET_VALUE;
use crate::violation::Checked;
use crate::world::World;

/// `workload.c` sends the variable of this name.
pub(super) const SECRET: &str = "TOKEN";

pub(super) fn set_secret(world: &mut World) -> Checked {
    let request = SetSecret {
        value: SECRET_VALUE.into(),
        hosts: vec![ip(CLIENT).to_string(), world.make_name("host-") + ".test"],
        metadata: Default::default(),
    };
    let stored = world.client.ask(|| calls::set_secret(SECRET, &request))?;
    world.secret_hosts = Some(stored.hosts);
    Ok(())
}
