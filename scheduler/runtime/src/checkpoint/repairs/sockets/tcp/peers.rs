//! The containers whose connections are saved together: one sandbox, or the members of a group.

use crate::checkpoint::frozen::sandbox::{Descriptor, FrozenSandbox};
use crate::network::netns;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::io;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::Path;

/// A descriptor in one of the containers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holder {
    pub(super) member: usize,
    pub(super) descriptor: Descriptor,
}

pub(super) struct Peer<'a> {
    pub(super) sandbox: &'a FrozenSandbox,
    pub(super) bundle: &'a Path,
    /// The member that owns its network namespace.
    pub(super) network: usize,
    /// None for a single sandbox, in whose namespace the calling thread must be.
    pub(super) netns: Option<&'a Path>,
}

pub(crate) struct Peers<'a>(pub(super) Vec<Peer<'a>>);

impl<'a> Peers<'a> {
    pub(crate) fn of_one(sandbox: &'a FrozenSandbox, bundle: &'a Path) -> Self {
        Self(vec![Peer {
            sandbox,
            bundle,
            network: 0,
            netns: None,
        }])
    }

    pub(super) fn find(&self, member: usize) -> io::Result<&Peer<'a>> {
        let missing = || io::Error::other(format!("member {member} of the group is missing"));
        self.0.get(member).ok_or_else(missing)
    }

    pub(super) fn duplicate(&self, holder: Holder) -> io::Result<OwnedFd> {
        let sandbox = self.find(holder.member)?.sandbox;
        sandbox.duplicate(holder.descriptor)
    }

    /// Makes a TCP socket in the network namespace of a member.
    pub(super) fn create_socket(&self, member: usize, ip: IpAddr) -> io::Result<OwnedFd> {
        let family = match ip {
            IpAddr::V4(_) => AddressFamily::INET,
            IpAddr::V6(_) => AddressFamily::INET6,
        };
        let create =
            || rustix::net::socket_with(family, SocketType::STREAM, SocketFlags::CLOEXEC, None);
        let created = match self.find(member)?.netns {
            Some(path) => netns::run_inside(path, || Ok(create())).map_err(io::Error::other)?,
            None => create(),
        };
        Ok(created?)
    }
}
