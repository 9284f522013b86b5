//! Starts, restores and adopts the members of a sandbox, for the back end in `mod.rs`.
//!
//! Each way has the same steps: get the containers, open their files, and hand them over. After a
//! failure, the caller destroys the claim, and its members with it.

use std::sync::Arc;
use tidepool_runtime::RestoreWarnings;

use futures::future::join_all;
use serde::Deserialize;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_runtime::State;

use crate::backend::instance::Member;
use crate::backend::{Adoption, Launch, Started, offer_files_only};
use crate::container::capturer::ContainerCapturer;
use crate::container::files::SandboxFiles;
use crate::container::group::members::{locate_files, plan_members};
use crate::container::host::ContainerHost;
use crate::container::instance::ContainerInstance;
use crate::container::layout::Layout;
use crate::container::member::ObservedMember;
use crate::container::member::requests::Container;
use crate::container::member::start::MemberStarter;
use crate::container::observed::ObservedSandbox;
use crate::container::staging::{StagedCheckpoint, StagedFiles, StagedProcesses};
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;

pub(super) struct Starter<'a> {
    host: &'a Arc<ContainerHost>,
    launch: &'a Launch<'a>,
    layout: Layout,
}

impl<'a> Starter<'a> {
    pub(super) fn new(host: &'a Arc<ContainerHost>, launch: &'a Launch<'a>) -> Self {
        let layout = Layout::of(launch.spec);
        Self {
            host,
            launch,
            layout,
        }
    }

    pub(super) async fn start_fresh(&self, report: &Reporter) -> Result<Started> {
        let starters = self.claim_members(true).await?;
        let members = self.start_inits(&starters, report).await?;
        let files = SandboxFiles::open(self.host, self.launch, None).await?;
        files.reserve_inodes().await?;
        self.host.expect_more(self.launch);
        let observed = self.join_members(files, members);
        self.hand_over(&starters, observed).await
    }

    /// Does the slow part of a start, which does not depend on the name of a fork.
    pub(super) async fn begin_staged(
        &self,
        staged: &StagedCheckpoint,
        report: &Reporter,
    ) -> Result<ObservedSandbox> {
        staged.files.move_to(self.launch.dir)?;
        let (files, starters) = tokio::join!(
            SandboxFiles::open(self.host, self.launch, Some(staged.files.index.clone())),
            self.claim_members(staged.is_new),
        );
        let (files, mut starters) = (files?, starters?);
        let members = match &staged.processes {
            Some(processes) => {
                let restored = self.restore_members(&mut starters, processes, report);
                restored.await.map_err(offer_files_only)?
            }
            None => self.start_inits(&starters, report).await?,
        };
        files.watch_images()?;
        if staged.is_new {
            for starter in &starters {
                starter.write_first_files().await?;
            }
        }
        let group = (staged.processes.as_ref()).and_then(|processes| processes.group.as_ref());
        Ok(ObservedSandbox {
            group_images: group.map(|group| group.images.clone()),
            ..self.join_members(files, members)
        })
    }

    pub(super) async fn finish_staged(
        &self,
        mut observed: ObservedSandbox,
        files: &StagedFiles,
        has_processes: bool,
    ) -> Result<Started> {
        let starters = self.list_starters(false)?;
        if self.launch.is_new_fork {
            let mut renewals = Vec::new();
            for (starter, member) in starters.iter().zip(&observed.members) {
                renewals.push(starter.renew_identity(member.init_pid));
            }
            join_all(renewals).await;
        }
        observed.files.reserve_inodes().await?;
        // The first reading names every file. The disk itself tells which have changed so far.
        observed.take_file_effects().await?;
        observed.files.search_early_changes(files.stamps.clone());
        let members = observed.members.iter();
        let warnings = members.map(|member| self.host.runtime.read_restore_warnings(&member.name));
        let mut warnings = Vec::from_iter(warnings);
        let next_wake = warnings.iter().map(|own| own.next_wake).min();
        let mut take = |field: fn(&mut RestoreWarnings) -> &mut Option<String>| {
            Vec::from_iter(warnings.iter_mut().map(|own| field(own).take()))
        };
        let lost = take(|own| &mut own.lost_identities);
        let at_risk = take(|own| &mut own.programs_at_risk);
        let random = take(|own| &mut own.random_risk);
        let start_times = take(|own| &mut own.start_time_users);
        let at_risk = match has_processes {
            true => at_risk,
            false => Vec::from_iter(starters.iter().map(|own| own.member.lacking.clone())),
        };
        let lost = (self.layout.join_lines(lost.into_iter())).or(files.lost_numbers.clone());
        Ok(Started {
            identity_lost: lost.filter(|_| has_processes),
            programs_at_risk: self.layout.join_lines(at_risk.into_iter()),
            random_risk: (self.layout.join_lines(random.into_iter())).filter(|_| has_processes),
            start_time_users: self.layout.join_lines(start_times.into_iter()),
            next_wake: next_wake.unwrap_or_default(),
            ..self.hand_over(&starters, observed).await?
        })
    }

    pub(super) async fn adopt(&self, paused: bool) -> Result<Adoption> {
        let runtime = &self.host.runtime;
        let claim = &self.launch.name;
        let files = SandboxFiles::open(self.host, self.launch, None).await?;
        if files.has_failed() {
            return Ok(Adoption::Dead);
        }
        let mut living = Vec::new();
        let mut is_frozen = false;
        for position in 0..self.layout.count_members() {
            let state = runtime
                .state(&self.layout.name_member(claim, position)?)
                .await?;
            is_frozen |= matches!(state, State::Paused(_));
            match state {
                State::Running(created) | State::Paused(created) => living.push(created),
                State::Stopped => {}
                State::Created(_) | State::Absent => return Ok(Adoption::Absent),
            }
        }
        if living.len() < self.layout.count_members() {
            if !living.is_empty() {
                runtime.kill(claim).await?;
            }
            return Ok(Adoption::Dead);
        }
        let starters = self.list_starters(false)?;
        if paused {
            // The last daemon may have died before the freeze, or during a dump.
            runtime.pause(claim).await?;
            for starter in &starters {
                runtime.undo_interrupted_dump(&starter.member.name).await?;
            }
        } else if is_frozen {
            // A capture that was cut short left it frozen. Only a user's pause stays.
            runtime.resume(claim).await?;
        }
        let mut members = Vec::new();
        for (starter, created) in starters.iter().zip(&living) {
            let mut member = starter.observe(created)?;
            // Without that note, its checkpoints keep a process image.
            let note = self.launch.pristine;
            member.pristine = note.and_then(|note| MemoryFiles::deserialize(note).ok());
            starter.update_released_files().await;
            members.push(member);
        }
        let started = self.hand_over(&starters, self.join_members(files, members));
        started.await.map(Adoption::Alive)
    }

    /// A plain member makes its claim and its disk by itself. Those of a group come first.
    async fn claim_members(&self, is_new: bool) -> Result<Vec<MemberStarter<'a>>> {
        let Launch {
            name, dir, spec, ..
        } = self.launch;
        if self.layout.group.is_some() {
            let limit = spec.disk_bytes.unwrap_or(self.host.limits.disk_bytes);
            self.host.disks.create_disk(dir, limit).await?;
            std::fs::create_dir_all(dir.upper()).context("making the files of a group")?;
            self.host.runtime.groups().claim(name, spec).await?;
        }
        self.list_starters(is_new)
    }

    fn list_starters(&self, is_new: bool) -> Result<Vec<MemberStarter<'a>>> {
        let Self { host, launch, .. } = *self;
        let members = plan_members(launch, is_new)?.into_iter();
        Ok(Vec::from_iter(members.map(|member| MemberStarter {
            host,
            launch,
            member,
        })))
    }

    /// Names the service of the first failure. No start is cancelled: its programs would outlive
    /// the clean-up.
    fn collect_members(&self, all: Vec<Result<ObservedMember>>) -> Result<Vec<ObservedMember>> {
        let all = all.into_iter().enumerate();
        (all.map(|(at, member)| member.map_err(|e| self.layout.label_error(at, e)))).collect()
    }

    async fn start_inits(
        &self,
        starters: &[MemberStarter<'_>],
        report: &Reporter,
    ) -> Result<Vec<ObservedMember>> {
        let mut starts = Vec::new();
        for starter in starters {
            starts.push(starter.start_init(report));
        }
        self.collect_members(join_all(starts).await)
    }

    /// Leaves all members frozen, with their connections.
    async fn restore_members(
        &self,
        starters: &mut [MemberStarter<'_>],
        staged: &StagedProcesses,
        report: &Reporter,
    ) -> Result<Vec<ObservedMember>> {
        let (groups, mut volumes) = (self.host.runtime.groups(), None);
        if let Some(group) = &staged.group {
            let files = locate_files(self.launch)?;
            volumes = groups.prepare_volumes(files, group.shared.path()).await?;
        }
        if let Some(volumes) = &volumes {
            for (position, starter) in starters.iter_mut().enumerate() {
                volumes.replace_mounts(position, &mut starter.member.spec);
            }
        }
        let mut restores = Vec::new();
        for (starter, images) in starters.iter().zip(&staged.members) {
            restores.push(starter.restore_processes(images, &staged.whole.compat, report));
        }
        let members = self.collect_members(join_all(restores).await)?;
        if let Some(group) = &staged.group {
            let names = Vec::from_iter(members.iter().map(|member| member.name.clone()));
            if let Some(volumes) = volumes {
                groups.finish_volumes(volumes, &names).await?;
            }
            (groups.rebuild_connections(&names, group.shared.path())).await?;
        }
        Ok(members)
    }

    fn join_members(&self, files: SandboxFiles, members: Vec<ObservedMember>) -> ObservedSandbox {
        ObservedSandbox {
            host: self.host.clone(),
            claim: self.launch.name.clone(),
            layout: self.layout.clone(),
            files,
            members,
            group_images: None,
        }
    }

    async fn hand_over(
        &self,
        starters: &[MemberStarter<'_>],
        all: ObservedSandbox,
    ) -> Result<Started> {
        let runtime = &self.host.runtime;
        let mut size_gaps = vec![None; starters.len()];
        if self.launch.spec.own_size {
            for (gap, starter) in size_gaps.iter_mut().zip(starters) {
                *gap = runtime.explain_size_gap(&starter.member.name).await?;
            }
        }
        let mut members = Vec::new();
        let mut containers = Vec::new();
        for (position, (starter, own)) in starters.iter().zip(&all.members).enumerate() {
            let container = Arc::new(Container {
                runtime: runtime.clone(),
                name: own.name.clone(),
                init_pid: own.init_pid,
                root: self.launch.dir.locate_root(own.service.as_deref()),
                due_memory_limit: runtime.resources().read_due_memory_limit(&own.name).into(),
                size_gap: size_gaps[position],
            });
            members.push(Member {
                service: own.service.clone(),
                is_default: position == self.layout.find_default(),
                init: runtime.build_init_client(&own.name, &starter.member.init_key)?,
                inside: container.clone(),
            });
            containers.push(container);
        }
        let pristine = all.members.iter().find_map(|own| own.pristine.as_ref());
        let pristine = pristine.map(serde_json::to_value).transpose();
        Ok(Started {
            instance: Arc::new(ContainerInstance::new(&all, members, containers)),
            capturer: Box::new(ContainerCapturer::new(self.launch.id, all)),
            pristine: pristine.map_err(HostError::caused_by)?,
            identity_lost: None,
            programs_at_risk: None,
            random_risk: None,
            start_time_users: None,
            next_wake: Default::default(),
        })
    }
}
