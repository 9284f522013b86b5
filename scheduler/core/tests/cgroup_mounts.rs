//! The choice of cgroup mounts on machines where other software has mounted them too.

use tidepool_scheduler_core::cgroup_mounts::choose_cgroup_mounts;

const BASE: &str = "\
1 1 8:1 / / rw - ext4 /dev/sda rw
2 1 0:20 / /sys rw - sysfs sysfs rw
";
const V1: &str = "\
10 2 0:30 / /sys/fs/cgroup ro - tmpfs tmpfs ro
11 10 0:31 / /sys/fs/cgroup/cpu,cpuacct rw - cgroup cgroup rw,cpuacct,cpu
12 10 0:32 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer
13 10 0:33 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd
";
const HYBRID_PART: &str = "14 10 0:34 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
const V2: &str = "20 2 0:34 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

/// Returns the ids of the chosen mounts, in order.
fn choose(parts: &[&str]) -> Vec<u32> {
    let table = format!("{BASE}{}", parts.concat());
    let chosen = choose_cgroup_mounts(table.as_bytes()).into_iter();
    let mut ids = Vec::from_iter(chosen.map(|m| str::from_utf8(m.id).unwrap().parse().unwrap()));
    ids.sort_unstable();
    ids
}

#[test]
fn other_mounts_before_or_after_the_real_ones_change_nothing() {
    let others = [
        "50 1 0:32 / /tmp/yard/freezer rw - cgroup cgroup rw,freezer\n",
        "50 1 0:32 /docker/a /run/a rw - cgroup cgroup rw,freezer\n",
        "50 1 0:34 / /run/cilium/cgroupv2 rw - cgroup2 none rw\n",
        "50 1 0:34 / /sys/fs/cgroup2 rw - cgroup2 none rw\n",
        "50 1 0:35 / /opt/net_cls rw - cgroup none rw,net_cls\n",
        "50 10 0:36 / /sys/fs/cgroup/own rw - cgroup none rw,name=own\n",
        "50 10 0:32 / /sys/fs/cgroup/again rw - cgroup none rw,freezer\n",
        "50 12 0:32 /a /sys/fs/cgroup/freezer/b rw - cgroup none rw,freezer\n",
        "50 1 8:1 / / rw - ext4 /dev/sda rw\n",
    ];
    let hybrid = [V1, HYBRID_PART].concat();
    let machines = [
        (V1, vec![11, 12, 13]),
        (hybrid.as_str(), vec![11, 12, 13, 14]),
        (V2, vec![20]),
    ];
    for (machine, real) in machines {
        assert_eq!(choose(&[machine]), real);
        for other in others {
            assert_eq!(choose(&[machine, other]), real, "{other}");
            assert_eq!(choose(&[other, machine]), real, "{other}");
        }
    }
}

#[test]
fn version_2_at_the_standard_place_is_used_alone() {
    let below = "50 20 0:35 / /sys/fs/cgroup/net_cls rw - cgroup none rw,net_cls\n";
    assert_eq!(choose(&[V2, below]), [20]);
}

#[test]
fn covered_mounts_are_not_chosen() {
    let on_one = "50 12 0:40 / /sys/fs/cgroup/freezer rw - tmpfs tmpfs rw\n";
    assert_eq!(choose(&[V1, on_one]), [11, 13]);
    let on_all = "50 10 0:34 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
    assert_eq!(choose(&[V1, on_all]), [50]);
    let new_sys = "\
50 2 0:20 / /sys rw - sysfs sysfs rw
51 50 0:41 / /sys/fs/cgroup rw - tmpfs tmpfs rw
52 51 0:32 / /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer
";
    assert_eq!(choose(&[V1, new_sys]), [52]);
    assert_eq!(choose(&[V2, new_sys]), [52]);
}

#[test]
fn container_takes_the_standard_place_whatever_its_root() {
    let of_node = "50 20 0:34 /../../.. /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n";
    assert_eq!(choose(&[V2, of_node]), [50]);
    let subtree = "\
50 1 0:32 / /host/freezer rw - cgroup cgroup rw,freezer
51 2 0:30 / /sys/fs/cgroup rw - tmpfs tmpfs rw
52 51 0:32 /docker/a /sys/fs/cgroup/freezer rw - cgroup cgroup rw,freezer
";
    assert_eq!(choose(&[subtree]), [52]);
}

#[test]
fn machine_without_the_standard_place_takes_the_oldest_whole_and_writable_mount() {
    let table = "\
50 1 0:34 /a//deleted /gone rw - cgroup2 none rw
51 1 0:34 /a /part rw - cgroup2 none rw
52 1 0:34 / /shown ro - cgroup2 none rw
53 1 0:34 / /cgroup rw - cgroup2 none rw
54 1 0:34 / /later rw - cgroup2 none rw
";
    assert_eq!(choose(&[table]), [53]);
    assert!(choose(&[]).is_empty());
}

#[test]
fn circle_of_parents_ends_the_search() {
    let table = "50 51 0:34 / /a rw - cgroup2 none rw\n51 50 0:1 / /b rw - tmpfs none rw\n";
    assert_eq!(choose(&[table]), [50]);
}
