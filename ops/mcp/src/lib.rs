//! A server of the Model Context Protocol, whose tools work on the sandboxes of one team.
//! `tidepool mcp` runs it. It is an ordinary client of the hosts' API, and stores nothing.
//! See `docs/design/99-ssh-and-mcp.md`.
//!
//! Layers, from top to bottom; imports go down:
//! - `http`: the transport over HTTP, with a token in each request
//! - `server`: the protocol, and the transport over stdio
//! - `tools`: the list of tools, and a file for each group of them
//! - `tool`: the parts that all tools share; `excerpt`: output that is cut to a limit
//! - `cancellations`: the calls under way over HTTP; `stdin`: the requests over stdio

mod cancellations;
mod excerpt;
mod http;
mod server;
mod stdin;
mod tool;
mod tools;

pub use http::{HTTP_PATH, serve_http};
pub use server::{McpServer, Settings};
