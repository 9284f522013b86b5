//! Ignore rules: paths, in gitignore syntax, whose changes alone ask for no checkpoint. A creation
//! checks them, and `Sandbox::new` parses them.

use tidepool_scheduler_core::agents::AgentProfile;

use crate::error::{HostError, Result};

/// Lists the ignore rules of a sandbox: the daemon's, its agent's, its own. Later ones win.
pub fn list_ignore_rules(
    host: &[String],
    agent: &Option<String>,
    own: &[String],
) -> Result<Vec<String>> {
    let of_agent = find_profile(agent)?.map_or(&[][..], |profile| &profile.ignore);
    Ok([host, of_agent, own].concat())
}

/// Finds the profile of a sandbox's agent, if it has one.
pub fn find_profile(agent: &Option<String>) -> Result<Option<&'static AgentProfile>> {
    let profile = agent.as_deref().map(AgentProfile::find);
    profile.transpose().map_err(HostError::invalid)
}
