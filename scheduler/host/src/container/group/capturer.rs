//! The [`Capturer`] of a group. It observes each member, and freezes all of them if the files or
//! any member need a capture: `frozen.rs` goes on from there.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tidepool_fs::TreeIndex;
use tidepool_inspector::FileEffects;
use tidepool_proto::ChunkName;
use tidepool_runtime::SandboxName;
use tidepool_scheduler_core::capture_policy::ProcessDemand;
use tidepool_scheduler_core::groups::networks::find_address;
use tidepool_scheduler_core::groups::{GroupSpec, find_default};

use super::frozen::{GroupCapture, GroupTurn};
use super::images::GroupImages;
use crate::backend::capturer::{Capture, CaptureRequest, Capturer, ProcessActivity};
use crate::backend::instance::refuse_merge;
use crate::container::capture::ContainerCapture;
use crate::container::capturer::{ContainerCapturer, summarize_capture};
use crate::container::files::CaptureContext;
use crate::container::host::ContainerHost;
use crate::error::Result;
use crate::images::joined::join_images;

pub(super) struct GroupCapturer {
    pub(super) host: Arc<ContainerHost>,
    pub(super) claim: SandboxName,
    pub(super) plan: GroupSpec,
    /// The first one knows the files of all.
    pub(super) members: Vec<ContainerCapturer>,
    /// The process images of the last checkpoint. Without them, all members are dumped.
    pub(super) committed: Option<GroupImages>,
    /// The process images of the capture that awaits its commit.
    pub(super) pending: Option<GroupImages>,
}

impl GroupCapturer {
    fn begin_turn<'a>(
        &'a self,
        request: &'a CaptureRequest<'a>,
        last_index: Option<&'a Arc<TreeIndex>>,
    ) -> GroupTurn<'a> {
        let describe = |member: &'a ContainerCapturer| CaptureContext {
            host: &self.host,
            running: &member.running,
            request,
            last_index,
        };
        GroupTurn {
            host: &self.host,
            claim: &self.claim,
            plan: &self.plan,
            request,
            members: self.members.iter().map(describe).collect(),
            committed: self.committed.as_ref(),
        }
    }

    async fn observe_and_capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        let previous = request.previous.and_then(|(_, m)| m.processes.as_ref());
        (self.committed).take_if(|images| Some(&images.whole) != previous);
        if request.previous.is_none() {
            join_images(&self.host.store, &self.plan, request.upload.sink()).await?;
        }
        // Put back only after the commit: if anything fails before, the next turn reads all files.
        let mut index = self.members[0].running.index.take();
        let mut seen = self.begin_turn(request, None).observe_members().await?;
        let first = &mut self.members[0].running;
        seen[0].files = first.add_early_changes(seen[0].files.clone()).await;
        if index.is_none() {
            let reason = "the last look at the files is not known".into();
            seen[0].files = FileEffects::Everything { reason };
        }
        let observed_at = Instant::now();
        let work = self.begin_turn(request, None).plan_work(&seen);
        let captured = if work.reads_files || !work.due.is_empty() {
            if let Some(last) = index.take() {
                let first = &mut self.members[0].running;
                index = first.secure_index(last, request, &mut seen[0]).await?;
            }
            let turn = self.begin_turn(request, index.as_ref());
            turn.capture_frozen(&seen, work).await?
        } else {
            request.turn.end_capture();
            GroupCapture::of_quiet(seen, self.committed.clone())
        };
        Ok(self.keep_for_commit(request, captured, index, observed_at))
    }

    /// Gives each member its part of a capture, and words all parts for the turn's record.
    fn keep_for_commit(
        &mut self,
        request: &CaptureRequest<'_>,
        mut captured: GroupCapture,
        mut index: Option<Arc<TreeIndex>>,
        observed_at: Instant,
    ) -> Capture {
        let (mut files, mut happened, mut not_covered) = (None, Vec::new(), Vec::new());
        let mut settlings = std::mem::take(&mut captured.settlings).into_iter();
        let observations = std::mem::take(&mut captured.observations);
        for (position, mut observation) in observations.into_iter().enumerate() {
            (observation.around.outside).retain(|connection| !self.ends_inside(connection));
            let own = ContainerCapture {
                files: captured.files.take(),
                processes: None,
                lacks_processes: None,
                dumped: false,
                kept_dump_at: None,
                watched_dump: None,
                observation,
                settling: settlings.next(),
                frozen_for: Duration::ZERO,
                captured_at: captured.at,
                reasons: Vec::new(),
            };
            let summary = summarize_capture(&own, observed_at);
            let service = &self.plan.services()[position].name;
            let name = |line: String| format!("{service}: {line}");
            (captured.reasons).extend(summary.reasons.into_iter().map(name));
            happened.extend(summary.happened.into_iter().map(name));
            not_covered.extend(summary.not_covered.into_iter().map(name));
            files = files.or(summary.files);
            self.members[position].pending = Some((own, index.take()));
        }
        if let ProcessDemand::Dropped(why) = request.processes {
            (captured.images, captured.dump_failure) = (None, Some(why.into()));
        }
        self.pending = captured.images;
        Capture {
            files,
            processes: self.pending.as_ref().map(|images| images.whole.clone()),
            lacks_processes: captured.dump_failure,
            dumped: captured.is_dumped,
            kept_dump_at: None,
            observed_at,
            captured_at: captured.at,
            frozen_for: captured.frozen_for,
            reasons: captured.reasons,
            happened,
            not_covered,
            beside_tree: Vec::new(),
        }
    }

    /// Returns whether a connection, as in `A:PORT to B:PORT`, leads to a service.
    fn ends_inside(&self, connection: &str) -> bool {
        let peer = connection.rsplit(' ').next().unwrap_or_default();
        let Ok(peer) = peer.parse::<std::net::SocketAddr>() else {
            return false;
        };
        let positions = 0..self.members.len();
        let mut addresses = positions.filter_map(|at| find_address(&self.plan.group, at));
        addresses.any(|address| peer.ip().to_canonical() == address)
    }
}

#[async_trait]
impl Capturer for GroupCapturer {
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        match self.observe_and_capture(request).await {
            Err(e) => Err(self.members[0].blame_disk(e).await),
            captured => captured,
        }
    }

    async fn allow_commit(&self, capture: &Capture) -> Result<()> {
        for member in &self.members {
            member.allow_commit(capture).await?;
        }
        Ok(())
    }

    async fn remember(&mut self, mut ignored_chunks: Option<HashSet<ChunkName>>) -> Result<()> {
        self.committed = self.pending.take();
        for member in &mut self.members {
            member.remember(ignored_chunks.take()).await?;
        }
        Ok(())
    }

    fn forget(&mut self) {
        self.pending = None;
        self.members.iter_mut().for_each(Capturer::forget);
    }

    fn knows_files(&self) -> bool {
        self.members[0].knows_files()
    }

    async fn read_activity(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity {
        let (default, mut all) = (find_default(&self.plan.group), ProcessActivity::Rested);
        for (position, member) in self.members.iter().enumerate() {
            // Each member has pids of its own.
            let is_exempt = |pid| position == default && is_exempt(pid);
            match member.read_activity(&is_exempt).await {
                ProcessActivity::MayHaveRun => return ProcessActivity::MayHaveRun,
                ProcessActivity::NoneLeft => all = ProcessActivity::NoneLeft,
                ProcessActivity::Rested => {}
            }
        }
        all
    }

    async fn may_have_new_files(&self) -> bool {
        for member in &self.members[1..] {
            if member.has_dirtied_files().await {
                return true;
            }
        }
        self.members[0].may_have_new_files().await
    }

    async fn read_files(&mut self) -> Result<TreeIndex> {
        Err(refuse_merge())
    }
}
