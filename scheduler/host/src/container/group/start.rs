//! Starts, restores and adopts groups, for the back end in `container/mod.rs`.
//!
//! The first member carries all that is known of the group's disk and files. After a failure, the
//! caller destroys the claim, and its members with it.

use std::sync::Arc;

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_runtime::{SandboxName, State};
use tidepool_scheduler_core::groups::{GroupSpec, find_default};

use super::capturer::GroupCapturer;
use super::images::{GroupImages, StagedGroup};
use super::instance::GroupInstance;
use super::members::{MemberPlanner, PlannedMember};
use super::volumes::NewVolumes;
use crate::backend::instance::Member;
use crate::backend::{Adoption, Launch, Started, offer_files_only};
use crate::container::capturer::ContainerCapturer;
use crate::container::early_changes::EarlyChanges;
use crate::container::host::ContainerHost;
use crate::container::large_files::watch_large_files;
use crate::container::observe::take_file_effects;
use crate::container::observed::ObservedContainer;
use crate::container::staging::{StagedCheckpoint, StagedFiles};
use crate::container::start::Starter;
use crate::error::{Context, Result};
use crate::progress::Reporter;

pub(crate) struct GroupStarter<'a> {
    host: &'a Arc<ContainerHost>,
    launch: &'a Launch<'a>,
    plan: &'a GroupSpec,
}

impl<'a> GroupStarter<'a> {
    /// Returns nothing for a sandbox that is no group.
    pub(crate) fn new(host: &'a Arc<ContainerHost>, launch: &'a Launch<'a>) -> Option<Self> {
        let plan = launch.spec.group.as_deref()?;
        Some(Self { host, launch, plan })
    }

    pub(crate) async fn start_fresh(&self, report: &Reporter) -> Result<Started> {
        let (host, launch) = (self.host, self.launch);
        let limit = launch.spec.disk_bytes.unwrap_or(host.limits.disk_bytes);
        host.disks.create_disk(launch.dir, limit).await?;
        let volumes = NewVolumes {
            store: host.store.clone(),
            plan: self.plan.clone(),
            archives: launch.archives.to_vec(),
            files: launch.dir.upper(),
            staging_dir: host.staging_dir.clone(),
        };
        tasks::spawn_blocking(move || volumes.fill()).await??;
        let members = self.plan_members(true)?;
        let launches = self.describe_launches(&members);
        let starters = self.list_starters(&launches);
        host.runtime.claim_group(&launch.name, launch.spec).await?;
        let mut running = self.start_inits(&starters, report).await?;
        running[0].large_files = watch_large_files(host, launch.dir.upper(), None).await;
        starters[0].reserve_inodes().await?;
        self.hand_over(&starters, running, None)
    }

    pub(crate) async fn start_staged(
        &self,
        staged: &StagedCheckpoint,
        report: &Reporter,
    ) -> Result<Started> {
        let running = self.begin_staged(staged, report).await?;
        let committed = staged.group.as_ref().map(|group| group.images.clone());
        self.finish_staged(running, &staged.files, committed).await
    }

    /// Does the slow part of a start, and returns the members.
    pub(crate) async fn begin_staged(
        &self,
        staged: &StagedCheckpoint,
        report: &Reporter,
    ) -> Result<Vec<ObservedContainer>> {
        let (host, launch) = (self.host, self.launch);
        staged.files.move_to(launch.dir)?;
        let index = Some(staged.files.index.clone());
        let (large_files, names) = tokio::join!(
            watch_large_files(host, launch.dir.upper(), index.clone()),
            host.runtime.claim_group(&launch.name, launch.spec),
        );
        let (names, members) = (names?, self.plan_members(false)?);
        let launches = self.describe_launches(&members);
        let starters = self.list_starters(&launches);
        let mut running = match &staged.group {
            Some(images) => {
                let restored = self.restore_members(&starters, &names, images, report);
                restored.await.map_err(offer_files_only)?
            }
            None => self.start_inits(&starters, report).await?,
        };
        let first = &mut running[0];
        (first.large_files, first.committed_index) = (large_files, index.clone());
        first.index = index;
        Ok(running)
    }

    pub(crate) async fn finish_staged(
        &self,
        mut running: Vec<ObservedContainer>,
        files: &StagedFiles,
        committed: Option<GroupImages>,
    ) -> Result<Started> {
        let (host, launch, members) = (self.host, self.launch, self.plan_members(false)?);
        let launches = self.describe_launches(&members);
        let starters = self.list_starters(&launches);
        if launch.is_new_fork {
            let mut renewals = Vec::new();
            for (member, own) in members.iter().zip(&running) {
                renewals.push(self.renew_identity(member, own.init_pid as i32));
            }
            join_all(renewals).await;
        }
        starters[0].reserve_inodes().await?;
        // The first readings name every file. The disk itself tells which have changed so far.
        for member in &running {
            take_file_effects(host, member).await?;
        }
        let (first, stamps) = (&mut running[0], files.stamps.clone());
        first.early_changes = Some(EarlyChanges::search(&launch.dir.disk(), stamps));
        let warnings = (members.iter()).map(|m| host.runtime.read_restore_warnings(&m.name));
        let (lost, at_risk): (Vec<_>, Vec<_>) =
            (warnings.map(|own| (own.lost_identities, own.programs_at_risk))).unzip();
        let lost = (self.join_warnings(lost)).or_else(|| files.lost_numbers.clone());
        Ok(Started {
            identity_lost: lost.filter(|_| committed.is_some()),
            programs_at_risk: self.join_warnings(at_risk),
            ..self.hand_over(&starters, running, committed)?
        })
    }

    pub(crate) async fn adopt(&self, paused: bool) -> Result<Adoption> {
        let (runtime, claim) = (&self.host.runtime, &self.launch.name);
        let disk = self.host.watched_disks.add(claim, self.launch.dir)?;
        let (mut inits, mut is_frozen) = (Vec::new(), false);
        for position in 0..self.plan.services().len() {
            let state = runtime
                .state(&claim.name_member(&position.to_string())?)
                .await?;
            is_frozen |= matches!(state, State::Paused(_));
            match state {
                State::Running(created) | State::Paused(created) => inits.push(created),
                State::Stopped => {}
                State::Created(_) | State::Absent => return Ok(Adoption::Absent),
            }
        }
        if disk.is_some_and(|disk| disk.find_failure().is_some()) {
            return Ok(Adoption::Dead);
        }
        if inits.len() < self.plan.services().len() {
            // The other members have run on.
            runtime.kill(claim).await?;
            return Ok(Adoption::Dead);
        }
        let members = self.plan_members(false)?;
        if paused {
            // The last daemon may have died before the freeze, or during a dump.
            runtime.pause(claim).await?;
            for member in &members {
                runtime.undo_interrupted_dump(&member.name).await?;
            }
        } else if is_frozen {
            runtime.resume(claim).await?;
        }
        let launches = self.describe_launches(&members);
        let starters = self.list_starters(&launches);
        let mut running = Vec::new();
        for (starter, created) in starters.iter().zip(&inits) {
            running.push(starter.observe_container(created)?);
        }
        running[0].large_files = watch_large_files(self.host, self.launch.dir.upper(), None).await;
        (self.hand_over(&starters, running, None)).map(Adoption::Alive)
    }

    fn plan_members(&self, is_new: bool) -> Result<Vec<PlannedMember>> {
        let planner = MemberPlanner {
            launch: self.launch,
            plan: self.plan,
            is_new,
        };
        planner.plan_members()
    }

    fn describe_launches<'b>(&'b self, members: &'b [PlannedMember]) -> Vec<Launch<'b>> {
        let members = members.iter().enumerate();
        (members.map(|(at, member)| member.describe_launch(self.launch, (self.plan, at)))).collect()
    }

    fn list_starters<'b>(&'b self, launches: &'b [Launch<'b>]) -> Vec<Starter<'b>> {
        let both = launches.iter().zip(self.plan.services());
        (both.map(|(launch, own)| Starter::new(self.host, launch).for_service(&own.name))).collect()
    }

    /// Names the service of the first failure. No start is cancelled: its programs would outlive
    /// the clean-up.
    fn collect_started<T>(&self, results: Vec<Result<T>>) -> Result<Vec<T>> {
        let both = results.into_iter().zip(self.plan.services());
        (both.map(|(result, own)| result.context(format!("service {}", own.name)))).collect()
    }

    async fn start_inits(
        &self,
        starters: &[Starter<'_>],
        report: &Reporter,
    ) -> Result<Vec<ObservedContainer>> {
        let mut starts = Vec::new();
        for starter in starters {
            starts.push(starter.start_init(report));
        }
        self.collect_started(join_all(starts).await)
    }

    /// Leaves all members frozen, with their connections.
    async fn restore_members(
        &self,
        starters: &[Starter<'_>],
        names: &[SandboxName],
        staged: &StagedGroup,
        report: &Reporter,
    ) -> Result<Vec<ObservedContainer>> {
        let mut restores = Vec::new();
        for (starter, images) in starters.iter().zip(&staged.members) {
            restores.push(starter.restore_processes(images, &staged.dumped_on, report));
        }
        let running = self.collect_started(join_all(restores).await)?;
        let runtime = &self.host.runtime;
        runtime
            .rebuild_connections(names, staged.shared.path())
            .await?;
        Ok(running)
    }

    /// A service keeps its host name, by which the others know it.
    async fn renew_identity(&self, member: &PlannedMember, init_pid: i32) {
        let renewed =
            (self.host.runtime).renew_identity(&member.name, init_pid, &member.spec.hostname);
        if let Err(e) = renewed.await {
            let fork = self.launch.sandbox;
            tracing::warn!(%fork, error = %e, "a service of a fork keeps its parent's identity");
        }
    }

    fn join_warnings(&self, warnings: Vec<Option<String>>) -> Option<String> {
        let both = warnings.into_iter().zip(self.plan.services());
        let lines = both.filter_map(|(line, own)| Some(format!("{}: {}", own.name, line?)));
        Some(Vec::from_iter(lines).join("; ")).filter(|text| !text.is_empty())
    }

    fn hand_over(
        &self,
        starters: &[Starter<'_>],
        mut running: Vec<ObservedContainer>,
        committed: Option<GroupImages>,
    ) -> Result<Started> {
        let (host, launch) = (self.host, self.launch);
        running[0].disk = host.watched_disks.add(&launch.name, launch.dir)?;
        let mut services = Vec::new();
        for ((starter, member), own) in starters.iter().zip(&running).zip(self.plan.services()) {
            services.push(Member {
                service: Some(own.name.clone()),
                init: starter.build_init_client()?,
                instance: Arc::new(starter.build_instance(member)),
            });
        }
        let default = find_default(&self.plan.group);
        let instance = GroupInstance {
            runtime: host.runtime.clone(),
            name: launch.name.clone(),
            inits: GroupInstance::open_inits(&running),
            default,
            services,
        };
        let follow = |mut member: ObservedContainer| {
            // Its init has the state of its program, so even a lone init needs a process image.
            member.pristine = None;
            ContainerCapturer::new(host.clone(), member)
        };
        Ok(Started {
            init: instance.services[default].init.clone(),
            instance: Arc::new(instance),
            capturer: Box::new(GroupCapturer {
                host: host.clone(),
                claim: launch.name.clone(),
                plan: self.plan.clone(),
                members: running.into_iter().map(follow).collect(),
                committed,
                pending: None,
            }),
            pristine: None,
            identity_lost: None,
            programs_at_risk: None,
        })
    }
}
