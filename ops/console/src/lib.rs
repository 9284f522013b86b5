//! The servers' side of the web console. The page itself is in `page/`, and its bundle in `dist/`.
//! `docs/design/90-console.md` has the reasons.
//!
//! - `relay`: the local server of `tidepool console`
//! - `files`: the bundle, which the daemon embeds and serves
//! - `guard`: the rules for browsers, which both servers apply

mod files;
mod guard;
mod relay;

pub use files::{PAGE_PATH, serve_files};
pub use guard::refuse_other_origins;
pub use relay::Relay;
