//! The plan of a group of containers: see `docs/design/92-groups.md`.
//!
//! [`check_group`] admits a request. [`networks`] and [`volumes`] derive the layout of a group that
//! has passed, and [`health`] counts the failures of its health checks. A service is named by its
//! position, which never changes.

mod checks;
pub mod health;
pub mod image_volumes;
pub mod limits;
pub mod networks;
pub mod volumes;

use serde::{Deserialize, Serialize};
use tidepool_proto::TreeId;
use tidepool_proto::api::groups::{Group, Service, ServiceInfo};

pub use checks::{check_group, check_settings};

/// A checked group whose services have the settings of their images, and all their limits.
///
/// A `command` is the whole command line, and an `archive` is empty. The default service has its
/// variables, directory and user in the specification of the sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupSpec {
    pub group: Group,
    /// The image of each service.
    pub images: Vec<TreeId>,
    /// The age of each service at its first health check. A missing entry stands for 0.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_checks_ms: Vec<u64>,
}

impl GroupSpec {
    /// Moves the settings of the first health checks out of `group`, into `first_checks_ms`.
    pub fn new(mut group: Group, images: Vec<TreeId>) -> Self {
        let is_quick = std::mem::take(&mut group.quick_checks);
        let take_time = |service: &mut Service| {
            let check = service.health_check.as_mut()?;
            let first = health::time_first_check(check);
            check.start_interval_ms = None;
            (!is_quick).then_some(first)
        };
        let times = group.services.iter_mut().map(take_time);
        Self {
            first_checks_ms: times.map(Option::unwrap_or_default).collect(),
            group,
            images,
        }
    }

    pub fn services(&self) -> &[Service] {
        &self.group.services
    }

    pub fn describe_services(&self) -> Vec<ServiceInfo> {
        let group = &self.group;
        let describe = |(index, service): (usize, &Service)| {
            let owner = networks::find_owner(group, index);
            let joined = group.services[owner].networks.iter();
            ServiceInfo {
                name: service.name.clone(),
                image: service.image.clone(),
                is_default: index == find_default(group),
                address: networks::find_address(group, index).map(|ip| ip.to_string()),
                networks: joined.map(|place| place.network.clone()).collect(),
            }
        };
        group.services.iter().enumerate().map(describe).collect()
    }
}

pub fn find_service(group: &Group, name: &str) -> Option<usize> {
    group.services.iter().position(|own| own.name == name)
}

/// Finds the service of requests that name none.
pub fn find_default(group: &Group) -> usize {
    let named = group.default_service.as_deref();
    (named.and_then(|name| find_service(group, name))).unwrap_or(0)
}

#[cfg(test)]
fn build_service(name: &str, networks: &[&str]) -> Service {
    let join = |network: &&str| tidepool_proto::api::groups::ServiceNetwork {
        network: (*network).into(),
        aliases: Vec::new(),
    };
    Service {
        name: name.into(),
        image: "image".into(),
        networks: networks.iter().map(join).collect(),
        ..Service::default()
    }
}
