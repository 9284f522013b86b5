//! Sends each request to a node that can answer it, and repeats it until one does.
//!
//! - `dispatch`: finds the route of a request; sends pins and puts to several shards at once
//! - `router`: sends one request along one route, with retries; keeps the cluster map fresh
//! - `hedging`: sends an urgent request to further nodes while its leader is late
//! - `known_nodes`: chooses the next node from the map and from recent failures
//! - `split`, `route`, `topology`, `unreachable_nodes`: the data these three work with

mod dispatch;
mod hedging;
mod known_nodes;
pub(crate) mod own_node;
mod route;
mod router;
mod split;
mod topology;
mod unreachable_nodes;

pub(crate) use route::Route;
pub(crate) use router::Router;
