//! The work that spans hosts. It builds on `operations/`, which knows one host only.
//!
//! | module | responsibility |
//! |---|---|
//! | [`lease_keeper`] | renews the lease, and with it learns this host's assignments |
//! | [`watcher`] | hears at once of new assignments, and of those that are likely to come |
//! | [`founding`] | claims the sandboxes that ran here before the host had a cluster |
//! | [`reconciler`] | compares the assignments with the sandboxes that run here |
//! | [`arrival`], [`departure`] | start a sandbox here; hand one to another host |
//! | [`search`] | finds the host for a creation, a fork or a restore, and passes the request on |
//! | [`kept_calls`] | passes a restore to the host that keeps the sandbox's calls to a model |
//! | [`mover`], [`rebalance`] | give sandboxes away: for a drain, for lack of memory, for balance |
//! | [`resize`] | gives a sandbox new limits, on a host that has room for them |
//! | [`prefetch`], [`readiness`] | fetch in advance, so that moves and failovers are short |
//! | [`forwarding`], [`exec`] | pass requests and commands on to a sandbox's host |
//! | [`link_monitor`] | finds broken links to other hosts, and detours around them |
//! | [`entrypoint`] | starts the entrypoint of a new sandbox, on whichever host has that |
//! | [`fleet`], [`evacuation`], [`forks`] | requests of operators and users for several hosts |

mod arrival;
mod arrival_events;
mod departure;
pub(crate) mod entrypoint;
pub(crate) mod evacuation;
pub(crate) mod exec;
pub(crate) mod fleet;
pub(crate) mod forks;
pub(crate) mod forwarding;
pub(crate) mod founding;
pub(crate) mod held_requests;
pub(crate) mod kept_calls;
pub(crate) mod lease_keeper;
pub(crate) mod link_monitor;
pub(crate) mod mover;
pub(crate) mod prefetch;
pub(crate) mod readiness;
pub(crate) mod rebalance;
pub(crate) mod reconciler;
mod removal;
pub(crate) mod resize;
pub(crate) mod search;
pub(crate) mod watcher;
