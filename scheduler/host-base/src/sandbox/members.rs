//! Chooses the container of a request. A group has one for each service, and every other sandbox
//! has one without a name.

use std::time::Duration;

use tidepool_proto::TreeId;
use tidepool_proto::api::groups::Service;
use tidepool_proto::api::volumes::VolumeAccess;
use tidepool_runtime::{InitClient, JobInfo, SandboxError};
use tidepool_scheduler_core::groups::{find_default, find_service};

use crate::backend::abilities::Ability;
use crate::backend::instance::{Instance, Member};
use crate::error::{HostError, Result};
use crate::key::is_file_job;
use crate::sandbox::RunningSandbox;
use crate::sandbox::record::SandboxRecord;

/// The longest wait for a question about freezes. Init is frozen while its host has no lease.
pub const INIT_TIME: Duration = Duration::from_secs(2);

impl SandboxRecord {
    /// Finds the service that a request means. A sandbox that is no group has none.
    pub fn choose_service(&self, wanted: Option<&str>) -> Result<Option<&Service>> {
        let name = &self.name;
        let (plan, wanted) = match (&self.spec.group, wanted) {
            (None, None) => return Ok(None),
            (None, Some(_)) => return Ability::Services.require(name, &self.spec).map(|()| None),
            (Some(plan), None) => return Ok(plan.services().get(find_default(&plan.group))),
            (Some(plan), Some(wanted)) => (plan, wanted),
        };
        let Some(position) = find_service(&plan.group, wanted) else {
            let names = Vec::from_iter(plan.services().iter().map(|own| own.name.as_str()));
            return Err(HostError::invalid(format!(
                "{name} has no service \"{wanted:.80}\"; its services are {}",
                names.join(", ")
            )));
        };
        Ok(plan.services().get(position))
    }

    /// As [`Self::choose_service`], but returns the name.
    pub fn name_service(&self, wanted: Option<&str>) -> Result<Option<String>> {
        Ok(self.choose_service(wanted)?.map(|own| own.name.clone()))
    }

    /// Returns the user and the variables with which commands start in a service.
    pub fn find_defaults(&self, wanted: Option<&str>) -> Result<(&str, &[String])> {
        let default = self.choose_service(None)?.map(|own| &own.name);
        Ok(match self.choose_service(wanted)? {
            Some(own) if Some(&own.name) != default => {
                (own.user.as_deref().unwrap_or(""), &own.env[..])
            }
            _ => (self.spec.user.as_str(), &self.spec.env[..]),
        })
    }

    /// Lists the images on which its containers run, each with its name.
    pub fn list_images(&self) -> Vec<(&str, TreeId)> {
        let Some(plan) = &self.spec.group else {
            return vec![(self.image_name.as_str(), self.image)];
        };
        let names = plan.services().iter().map(|own| own.image.as_str());
        names.zip(plan.images.iter().copied()).collect()
    }

    /// Lists the images of its further services, and its mounted images.
    pub(crate) fn list_further_images(&self) -> Vec<String> {
        let mounts = self.volumes.iter();
        let mounted = mounts.filter(|own| own.access == VolumeAccess::Image);
        let of_services = self.list_images().into_iter().map(|(name, _)| name);
        let names = of_services.chain(mounted.map(|own| own.name.as_str()));
        let further = names.filter(|name| *name != self.image_name);
        further.map(str::to_owned).collect()
    }
}

/// Finds the member of a service, whose name has been checked, or else the default member.
pub fn find_member<'a>(instance: &'a dyn Instance, service: Option<&str>) -> &'a Member {
    let members = instance.list_members();
    let named = (members.iter()).find(|own| service.is_some() && own.service.as_deref() == service);
    let found = named.or_else(|| members.iter().find(|own| own.is_default));
    found.expect("each instance has a default member")
}

/// Finds the init that has a job. If none has it, the result is an init that says so.
pub async fn find_init_of(members: &[Member], key: &str) -> Option<InitClient> {
    let (last, others) = members.split_last()?;
    for member in others {
        if member.init.describe(key).await.is_ok() {
            return Some(member.init.clone());
        }
    }
    Some(last.init.clone())
}

/// Lists the running commands, each with its container.
pub async fn list_running(members: Vec<Member>) -> Result<Vec<(Member, JobInfo)>, SandboxError> {
    let mut running = Vec::new();
    for member in members {
        for job in member.init.list().await? {
            if job.status.is_none() && !is_file_job(&job.job) {
                running.push((member.clone(), job));
            }
        }
    }
    Ok(running)
}

impl RunningSandbox {
    pub(crate) fn list_members(&self) -> Vec<Member> {
        self.instance.list_members().to_vec()
    }

    /// Lets the freeze that has just ended count against the time limits of commands.
    pub async fn count_pause(&self, ms: u64) {
        for member in self.list_members() {
            // An older init refuses, and counts every freeze.
            let _ = tokio::time::timeout(INIT_TIME, member.init.count_pause(ms)).await;
        }
    }
}
