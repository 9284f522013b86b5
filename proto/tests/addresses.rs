//! The borders of the addresses that are not public.

use tidepool_proto::addresses::{Reach, Standing, is_public};

#[test]
fn address_is_public_only_outside_all_ranges() {
    let refused = "0.255.255.255 10.0.0.0 10.255.255.255 100.64.0.0 100.127.255.255 127.0.0.1 \
        169.254.0.0 172.16.0.0 172.31.255.255 192.168.255.255 224.0.0.0 255.255.255.255 \
        ::1 fd00::1 fe80::1 ::ffff:10.0.0.1 168.63.129.16 ::ffff:168.63.129.16";
    let public = "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 169.255.0.0 \
        172.15.255.255 172.32.0.0 192.169.0.0 223.255.255.255 2001:db8::1 ::ffff:11.0.0.1 \
        168.63.129.15 168.63.129.17";
    for (list, expected) in [(refused, false), (public, true)] {
        for ip in list.split(' ') {
            assert_eq!(is_public(ip.parse().unwrap()), expected, "{ip}");
        }
    }
}

#[test]
fn each_address_needs_its_reach_and_no_reach_has_metadata_services() {
    let find_least = |ip: &str, is_own, is_private| {
        let standing = Standing { is_own, is_private };
        let allows = |reach: &Reach| reach.allows(ip.parse().unwrap(), standing);
        [Reach::Public, Reach::Private, Reach::Host]
            .into_iter()
            .find(allows)
    };
    for (expected, addresses) in [
        (Some(Reach::Public), "203.0.113.1 2001:db8::1"),
        (Some(Reach::Private), "10.0.0.1 ::ffff:10.0.0.1 fd00::1"),
        (
            Some(Reach::Host),
            "127.0.1.1 0.0.0.0 ::1 :: ::ffff:127.0.0.1",
        ),
        (None, "169.254.169.254 ::ffff:169.254.0.1 168.63.129.16"),
        (None, "fe80::1 fd00:ec2::254 fd20:ce::254 224.0.0.1"),
    ] {
        for ip in addresses.split(' ') {
            assert_eq!(find_least(ip, false, false), expected, "{ip}");
        }
    }
    assert_eq!(find_least("203.0.113.1", false, true), Some(Reach::Private));
    assert_eq!(find_least("203.0.113.1", true, false), Some(Reach::Host));
    assert_eq!(find_least("169.254.0.1", true, false), None);
}
