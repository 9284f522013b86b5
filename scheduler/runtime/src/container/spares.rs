//! The methods of [`Containers`] that create a container before its sandbox is known.

use super::containers::{Containers, Created};
use crate::config::{Layers, SandboxName, SandboxSpec};
use crate::error::{Result, SandboxError, blocking};
use crate::init_client::setup::{open_setup_pipe, write_setup};
use crate::resources::destroy::clean_up_failure;
use crate::resources::record::Record;
use crate::root::first_files::FirstFiles;
use crate::root::identity;
use crate::root::user_namespace::run_as_root_inside;
use std::io::PipeWriter;
use tidepool_init::auth::Key;

/// A created container that lacks its host name, its first files and the set-up of its init.
pub struct SpareContainer {
    record: Record,
    created: Created,
    setup: PipeWriter,
}

impl SandboxSpec {
    /// Returns the settings that a spare container must have, if one can serve. It would show an
    /// outdated source of a mount, and its router would lack rules.
    pub fn for_spare(&self) -> Option<Self> {
        let is_single = self.group.is_none() && self.member.is_none();
        let has_no_mounts = self.mounts.is_empty() && self.bound_dirs.is_empty();
        (is_single && has_no_mounts && !self.filtered).then(|| Self {
            hostname: String::new(),
            env: Vec::new(),
            cwd: String::new(),
            user: String::new(),
            init: None,
            ..self.clone()
        })
    }
}

impl Containers {
    /// Does the slow part of [`Self::create`], on an empty upper and with this host's own init.
    pub async fn create_spare(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
    ) -> Result<SpareContainer> {
        let create = async {
            let filter = self.call_filters.find(spec, self.resources.init_digest());
            let record = self.create_resources(name, spec, layers, filter).await?;
            let (input, setup) = open_setup_pipe()?;
            let created = self.create_container(&record, spec, input).await?;
            let filters = &self.call_filters;
            filters
                .learn(&self.resources, &record, spec, created.init_pid)
                .await;
            Ok(SpareContainer {
                record,
                created,
                setup,
            })
        };
        let created = create.await;
        clean_up_failure(name, created, self.destroy(name)).await
    }

    /// Does the rest. After a failure, the caller destroys the container.
    pub async fn complete_spare(
        &self,
        spare: SpareContainer,
        spec: &SandboxSpec,
        key: &Key,
    ) -> Result<Created> {
        let SpareContainer {
            record,
            created,
            setup,
        } = spare;
        // While it waited, its process may have been killed, or frozen by a lease guard.
        if self.resources.cgroups.list_processes(&record.cgroup)? != [created.init_pid]
            || self.resources.cgroups.is_frozen(&record.cgroup)?
        {
            return Err(SandboxError::NotRunning(record.name.to_string()));
        }
        write_setup(setup, spec, key)?;
        let files = FirstFiles::new(spec.hostname_or(&record.name), spec);
        blocking(move || {
            run_as_root_inside(record.ids, || {
                files.write(&record.layers.merged, true)?;
                identity::set_hostname(created.init_pid, &files.hostname)
            })
        })
        .await?;
        Ok(created)
    }
}
