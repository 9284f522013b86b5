//! Commands of hosts touch only their domain, whatever the node that proposed them had read.

use bytes::Bytes;
use tidepool_proto::hosts::{Host, LeaveSandbox, RegisterHost};
use tidepool_proto::wire::request;
use tidepool_proto::{DomainId, Epoch, ErrorKind};
use tidepool_store_state_machine::op::{AssignSandbox, Op};
use tidepool_store_state_machine::{
    Command, DomainScope, GroupKind, Refusal, Reply, SandboxState, apply, keys,
};

use crate::common::Memory;

const ID: Bytes = Bytes::from_static(&[1; 16]);

impl Memory {
    /// Applies a command of a host of `domain`, or of an operator if it is empty.
    fn run_as(&mut self, group: GroupKind, domain: &str, op: Op) -> Result<Reply, Refusal> {
        let scope = domain.parse().map_or(DomainScope::All, DomainScope::Only);
        let outcome = apply(group, self, &Command::from(op).within(&scope));
        self.write(outcome.writes);
        outcome.result
    }
}

fn create() -> Op {
    Op::CreateSandbox(request::CreateSandbox {
        id: ID,
        name: "web".into(),
        meta: Bytes::new(),
    })
}

fn acquire() -> Op {
    Op::AcquireSandbox(request::AcquireSandbox {
        id: ID,
        token: ID,
        assignment: 0,
    })
}

fn remove() -> Op {
    Op::RemoveSandbox(request::RemoveSandbox { id: ID, epoch: 1 })
}

fn register(id: u8) -> Op {
    Op::RegisterHost(RegisterHost {
        version: String::new(),
        host: Some(Host {
            id: vec![id; 16].into(),
            run: vec![id; 16].into(),
            name: format!("host-{id}"),
            addr: "10.0.0.1:7481".into(),
            // The handler ignores this field and takes the domain from the command's scope.
            domain: "a".into(),
            ..Host::default()
        }),
    })
}

fn assign(host: u8) -> Op {
    Op::AssignSandbox(AssignSandbox {
        sandbox: ID,
        host: vec![host; 16].into(),
        ..AssignSandbox::default()
    })
}

#[test]
fn sandbox_of_another_domain_does_not_exist_for_a_host() {
    let mut shard = Memory::default();
    shard.run_as(GroupKind::Shard, "a", create()).unwrap();
    let before = shard.clone();
    for op in [acquire(), remove()] {
        for domain in ["b", "default"] {
            let refused = shard.run_as(GroupKind::Shard, domain, op.clone());
            assert_eq!(refused.unwrap_err().kind, ErrorKind::NotFound);
        }
    }
    let refused = shard.run_as(GroupKind::Shard, "b", create());
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Conflict);
    assert_eq!(shard, before);
    let acquired = shard.run_as(GroupKind::Shard, "a", acquire());
    assert_eq!(acquired, Ok(Reply::Epoch(Epoch(2))));
}

#[test]
fn sandbox_without_a_domain_belongs_to_the_default_one() {
    let mut shard = Memory::default();
    // Commands of older versions have no domain either.
    shard.run_as(GroupKind::Shard, "", create()).unwrap();
    let row = &shard.0[&keys::sandbox(&tidepool_proto::SandboxId([1; 16]))];
    assert_eq!(
        SandboxState::decode(row).unwrap().domain,
        DomainId::default()
    );
    assert!(shard.run_as(GroupKind::Shard, "b", remove()).is_err());
    shard.run_as(GroupKind::Shard, "default", remove()).unwrap();
}

#[test]
fn image_of_another_domain_is_neither_replaced_nor_removed() {
    let mut meta = Memory::default();
    let put = Op::PutImage(request::PutImage {
        name: "image".into(),
        ..request::PutImage::default()
    });
    let remove = Op::RemoveImage(request::Image {
        name: "image".into(),
    });
    meta.run_as(GroupKind::Meta, "a", put.clone()).unwrap();
    meta.run_as(GroupKind::Meta, "a", put.clone()).unwrap();
    let refused = meta.run_as(GroupKind::Meta, "b", put);
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Conflict);
    let refused = meta.run_as(GroupKind::Meta, "b", remove.clone());
    assert_eq!(refused.unwrap_err().kind, ErrorKind::NotFound);
    meta.run_as(GroupKind::Meta, "", remove).unwrap();
}

#[test]
fn sandbox_is_assigned_to_hosts_of_its_domain_only() {
    let mut meta = Memory::default();
    meta.run_as(GroupKind::Meta, "a", register(1)).unwrap();
    meta.run_as(GroupKind::Meta, "b", register(2)).unwrap();
    meta.run_as(GroupKind::Meta, "a", assign(1)).unwrap();
    let before = meta.clone();
    // The last two come from an operator, and from a host that gives its sandbox away.
    for (domain, host) in [("b", 2), ("b", 1), ("", 2), ("a", 2)] {
        let refused = meta.run_as(GroupKind::Meta, domain, assign(host));
        assert_eq!(refused.unwrap_err().kind, ErrorKind::NotFound, "{domain}");
    }
    let refused = meta.run_as(GroupKind::Meta, "b", register(1));
    assert_eq!(refused.unwrap_err().kind, ErrorKind::Conflict);
    let leave = Op::LeaveSandbox(LeaveSandbox {
        sandbox: ID,
        host: vec![1; 16].into(),
        version: 1,
        ..LeaveSandbox::default()
    });
    let left = meta.run_as(GroupKind::Meta, "b", leave.clone());
    assert_eq!(left, Ok(Reply::Done));
    assert_eq!(meta, before);
    meta.run_as(GroupKind::Meta, "a", leave).unwrap();
    assert_ne!(meta, before);
}
