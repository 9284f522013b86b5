//! Reads a Compose project as Docker Compose does, without IO. The daemon's API calls
//! [`read_project`]. See `docs/design/93-compose.md`.
//!
//! Imports go down this list:
//! - `meaning` turns the merged document into a [`Project`], and refuses what a group cannot do.
//! - `document` loads the files, and merges them into one document.
//! - `text` has the small languages: YAML, variables, env files, commands, sizes and paths.
//! - `input`, `project`, `value`, `budget` and `error` are the types of all three.

mod budget;
mod document;
mod error;
mod input;
mod meaning;
mod project;
mod text;
mod value;

pub use error::ComposeError;
pub use input::{Input, MAX_FILES, MAX_INPUT_BYTES};
pub use project::*;
pub use text::units::find_signal;

/// Reads a project. After [`ComposeError::NeedsFile`], add that file to the input and call again.
pub fn read_project(input: &Input) -> Result<Project, ComposeError> {
    input.check_limits()?;
    let budget = budget::Budget::default();
    let document = document::load_project(input, &budget)?;
    meaning::interpret_project(document, input, &budget).map_err(|e| e.within(&input.files[0]))
}
