//! E2B's templates. A build of one is an image from the host's builder, and then a fork that never
//! runs, with the servers of the start command in it. `docs/design/73-e2b-templates.md` has more.
//!
//! | module | responsibility |
//! |---|---|
//! | `routes`, `uploads` | the requests |
//! | `build` | one build, in the gateway that was asked to start it |
//! | `launch` | the start and ready commands; sandboxes from a build |
//! | `steps` | E2B's steps as those of the builder |
//! | `template`, `record` | the place of a template in the store; its builds and tags |

mod build;
mod launch;
mod record;
mod routes;
mod steps;
mod template;
mod uploads;

pub(crate) use launch::find_snapshot_of_build;
pub(crate) use routes::{delete_template, find_template_id, list_routes};
pub(crate) use uploads::list_signed_routes;
