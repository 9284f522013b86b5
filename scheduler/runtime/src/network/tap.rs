//! The two links of a microVM: one to its router, and one on which only the daemon and the guest's
//! agent talk. That one lies in the sandbox's own network namespace, which leads nowhere.

use super::nat::{INNER_END, Route};
use super::netns;
use super::tools::run_ip_inside;
use crate::config::Network;
use crate::error::{Context, Result, blocking};
use crate::resources::record::Record;
use rustix::net::Shutdown;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::PathBuf;

pub const HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 1);
pub const AGENT_ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 77, 2);
/// Both ends have it, and so need no ARP, which would fail while the guest is stopped.
const CONTROL_MAC: &str = "02:54:50:00:00:03";
const SO_NETNS_COOKIE: i32 = 71;

pub(crate) struct Tap {
    pub(crate) device: File,
    pub(crate) guest_mac: String,
}

/// Returns the outer link, and then the agent's. Without a network, the first one stays down.
pub(crate) async fn open_links(record: &Record) -> Result<[Tap; 2]> {
    let outside = match record.network {
        Network::None => record.netns.clone(),
        Network::Nat | Network::PrivateNat => Route::new(record).router_path,
    };
    let outer = open_tap(outside, "inner", INNER_END.format_mac()).await?;
    let control = open_tap(record.netns.clone(), "control", CONTROL_MAC.into()).await?;
    let lines = format!(
        "link set control address {CONTROL_MAC} arp off up\naddr add {HOST_ADDRESS}/30 dev control\n"
    );
    run_ip_inside(&record.netns, "linking a microVM", &lines).await?;
    Ok([outer, control])
}

async fn open_tap(namespace: PathBuf, name: &'static str, guest_mac: String) -> Result<Tap> {
    let open = move || -> io::Result<Tap> {
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/net/tun")?;
        // SAFETY: the request is zeroed, its name is shorter than its field, and it outlives the call.
        unsafe {
            let mut request: libc::ifreq = std::mem::zeroed();
            for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
                *to = from as libc::c_char;
            }
            request.ifr_ifru.ifru_flags =
                (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as i16;
            if libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &mut request) != 0 {
                return Err(io::Error::last_os_error());
            }
        }
        // Unlike a container, a guest can forge any packet. The higher of both settings counts.
        for link in ["all", name] {
            fs::write(format!("/proc/sys/net/ipv4/conf/{link}/rp_filter"), "1")?;
        }
        let _ = fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1");
        Ok(Tap { device, guest_mac })
    };
    let open = move || open().context(|| "cannot make a link with /dev/net/tun".into());
    blocking(move || netns::run_inside(&namespace, open)).await
}

/// Returns the number of a socket's network namespace, which the kernel never gives out again.
pub(crate) fn read_namespace_cookie(socket: RawFd) -> Option<u64> {
    let (mut cookie, mut len) = (0u64, 8);
    let place = (&raw mut cookie).cast();
    // SAFETY: the place has that length. A closed descriptor only gives an error.
    let read =
        unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, SO_NETNS_COOKIE, place, &mut len) };
    (read == 0).then_some(cookie)
}

/// Ends this process's connections in a namespace. A dead guest cannot close its ends.
pub(crate) fn end_connections(cookie: u64) {
    let entries = fs::read_dir("/proc/self/fd")
        .into_iter()
        .flatten()
        .flatten();
    let numbers = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    for number in numbers.filter(|fd| read_namespace_cookie(*fd) == Some(cookie)) {
        // SAFETY: the copy is new. It is checked again, since the number may have been reused.
        let socket = unsafe {
            match libc::fcntl(number, libc::F_DUPFD_CLOEXEC, 0) {
                -1 => continue,
                copy => OwnedFd::from_raw_fd(copy),
            }
        };
        if read_namespace_cookie(socket.as_raw_fd()) == Some(cookie)
            && rustix::net::sockopt::socket_acceptconn(&socket) == Ok(false)
        {
            let _ = rustix::net::shutdown(&socket, Shutdown::Both);
        }
    }
}
