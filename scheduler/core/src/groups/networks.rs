//! The addresses of a group's services, who reaches whom, and the names that each service knows.
//!
//! A service has one address on all its networks, and has it on every host and in every fork.

use std::net::Ipv4Addr;

use tidepool_proto::api::groups::{Group, MAX_SERVICES, ServiceNetwork};

use super::find_service;

/// The address of the hub, which lies between all services and the outside.
pub const HUB: Ipv4Addr = Ipv4Addr::new(10, 77, 1, 1);

pub fn compute_address(position: usize) -> Ipv4Addr {
    Ipv4Addr::from_bits(HUB.to_bits() + 1 + position as u32)
}

/// Finds the position to which an address belongs, whether or not a service is there.
pub fn find_position(address: Ipv4Addr) -> Option<usize> {
    (0..MAX_SERVICES).find(|position| compute_address(*position) == address)
}

/// Finds the service whose network namespace a service uses: itself, or the one that it names.
pub fn find_owner(group: &Group, service: usize) -> usize {
    let named = group.services[service].network_of.as_deref();
    (named.and_then(|name| find_service(group, name))).unwrap_or(service)
}

fn list_places(group: &Group, service: usize) -> &[ServiceNetwork] {
    &group.services[find_owner(group, service)].networks
}

pub fn find_address(group: &Group, service: usize) -> Option<Ipv4Addr> {
    let is_joined = !list_places(group, service).is_empty();
    is_joined.then(|| compute_address(find_owner(group, service)))
}

/// Returns whether a connection, as in `A:PORT to B:PORT`, leads to a service.
pub fn ends_inside(group: &Group, connection: &str) -> bool {
    let peer = connection.rsplit(' ').next().unwrap_or_default();
    let mut addresses = (0..group.services.len()).filter_map(|at| find_address(group, at));
    (peer.parse::<std::net::SocketAddr>())
        .is_ok_and(|peer| addresses.any(|address| peer.ip().to_canonical() == address))
}

/// Lists the places of `other` on the networks that it shares with `service`.
fn list_shared(group: &Group, service: usize, other: usize) -> Vec<&ServiceNetwork> {
    let own = list_places(group, service);
    let places = group.services[other].networks.iter();
    (places.filter(|place| own.iter().any(|own| own.network == place.network))).collect()
}

/// Lists the other services with an address that a service reaches.
pub fn list_peers(group: &Group, service: usize) -> Vec<usize> {
    let others = (0..group.services.len()).filter(|other| *other != find_owner(group, service));
    (others.filter(|other| !list_shared(group, service, *other).is_empty())).collect()
}

/// Returns whether a service is on a network that is not internal.
pub fn leads_outside(group: &Group, service: usize) -> bool {
    let mut open = group.networks.iter().filter(|network| !network.internal);
    let places = list_places(group, service);
    open.any(|network| places.iter().any(|place| place.network == network.name))
}

/// Builds the `/etc/hosts` of a service. Its own entries come first, and so count.
pub fn build_hosts_file(group: &Group, service: usize) -> String {
    let own = &group.services[service];
    let mut lines = vec![
        "127.0.0.1\tlocalhost".to_owned(),
        "::1\tlocalhost ip6-localhost ip6-loopback".to_owned(),
    ];
    let extra = own.extra_hosts.iter();
    lines.extend(extra.map(|(name, address)| format!("{address}\t{name}")));
    let address = find_address(group, service).unwrap_or(Ipv4Addr::LOCALHOST);
    let hostname = own.hostname.as_ref().unwrap_or(&own.name);
    let mut known = vec![(address, hostname)];
    for (position, other) in group.services.iter().enumerate() {
        for place in list_shared(group, service, position) {
            let names = [&other.name].into_iter().chain(&other.hostname);
            for name in names.chain(&place.aliases) {
                let entry = (compute_address(position), name);
                if !known.contains(&entry) {
                    known.push(entry);
                }
            }
        }
    }
    known.retain(|(_, name)| !own.extra_hosts.contains_key(*name));
    lines.extend(known.iter().map(|(ip, name)| format!("{ip}\t{name}")));
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use tidepool_proto::api::groups::GroupNetwork;

    use super::super::build_service;
    use super::*;

    #[test]
    fn service_knows_and_reaches_only_those_on_its_networks() {
        let network = |name: &str, internal| GroupNetwork {
            name: name.into(),
            internal,
        };
        let mut group = Group {
            services: vec![
                build_service("web", &["front"]),
                build_service("app", &["front", "back"]),
                build_service("db", &["back"]),
                build_service("probe", &[]),
                build_service("alone", &[]),
            ],
            networks: vec![network("front", false), network("back", true)],
            ..Group::default()
        };
        group.services[1].networks[1].aliases.push("api".into());
        group.services[3].network_of = Some("db".into());
        let peers = [0, 1, 2, 3, 4].map(|service| list_peers(&group, service));
        assert_eq!(peers, [vec![1], vec![0, 2], vec![1], vec![1], vec![]]);
        let outside = [0, 1, 2, 3, 4].map(|service| leads_outside(&group, service));
        assert_eq!(outside, [true, true, false, false, false]);
        let names = |service| {
            let text = build_hosts_file(&group, service);
            Vec::from_iter(text.lines().skip(2)).join(",")
        };
        assert_eq!(names(0), "10.77.1.2\tweb,10.77.1.3\tapp");
        let of_probe = "10.77.1.4\tprobe,10.77.1.3\tapp,10.77.1.3\tapi,10.77.1.4\tdb";
        assert_eq!(names(3), of_probe);
        assert_eq!(names(4), "127.0.0.1\talone");
    }
}
