//! Completes the request for a group with the settings of its images, and with limits.
//! `create.rs` calls this.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_compose::find_signal;
use tidepool_fs::NullSink;
use tidepool_proto::api::groups::{Group, MAX_GROUP_ARCHIVE_BYTES, Service};
use tidepool_proto::api::teams::TeamSettings;
use tidepool_proto::api::{CreateSandbox, ImageInfo};
use tidepool_proto::teams::find_team;
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::groups::image_volumes::share_image_volumes;
use tidepool_scheduler_core::groups::limits::MIN_CPU_MILLIS;
use tidepool_scheduler_core::groups::{GroupSpec, check_group, check_settings, find_default};

use crate::backend::abilities::check_parts;
use crate::builds::show_context;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::images::joined::join_images;
use crate::operations::groups::volumes::{FirstFiles, OwnVolumes};
use crate::operations::image_settings::check_user;
use crate::progress::Reporter;
use crate::sandbox::record::SandboxRecord;

/// Each checkpoint holds the specification, together with notes.
const MAX_SPEC_BYTES: usize = 60 << 10;
/// The highest limit of a sandbox.
const MAX_PIDS: u32 = 1 << 22;

pub(crate) struct PlannedGroup {
    plan: GroupSpec,
    archives: BTreeMap<String, FirstFiles>,
    /// The request has a limit of memory, and one of CPU time.
    has_limits: (bool, bool),
    /// The `VOLUME`s of each service's image.
    pub(crate) declared: Vec<Vec<String>>,
}

/// Among the variables of a service, this prefix and a name hide that variable of the image.
pub(crate) const UNSET_PREFIX: &str = "TIDEPOOL_UNSET=";

/// Checks what can be checked without any image.
pub(crate) fn check_request(request: &CreateSandbox) -> Result<()> {
    let settings = Service {
        shm_bytes: request.shm_bytes,
        tmpfs: request.tmpfs.clone(),
        ulimits: request.ulimits.clone(),
        extra_hosts: request.extra_hosts.clone(),
        ..Service::default()
    };
    check_settings(&Group::default(), &settings).map_err(HostError::invalid)?;
    let Some(group) = &request.group else {
        return Ok(());
    };
    if !request.image.is_empty() || request.run_entrypoint {
        let text = "a group takes neither an image nor run_entrypoint: each service has an image, \
                    and runs its program";
        return Err(HostError::invalid(text));
    }
    check_group(group).map_err(HostError::invalid)
}

/// Takes the group out of a request. Also returns the image that stands for the group: that of its
/// default service, with the settings of that service and the files of all.
pub(crate) async fn plan_group(
    host: &Host,
    request: &mut CreateSandbox,
    report: &Reporter,
) -> Result<Option<(PlannedGroup, ImageInfo)>> {
    check_request(request)?;
    let Some(mut group) = request.group.take() else {
        return Ok(None);
    };
    let mut archives = take_archives(&mut group)?;
    for volume in &mut group.volumes {
        if let Some(key) = volume.context.take() {
            let found = show_context(host, find_team(&request.name), &key).await;
            let found = found.context(format!("filling the volume {}", volume.name))?;
            let files = FirstFiles::Context(Box::new(found));
            archives.insert(volume.name.clone(), files);
            volume.archive = Some(String::new());
        }
    }
    let default = find_default(&group);
    move_settings(request, &mut group.services[default]);
    let mut images = Vec::new();
    for service in &mut group.services {
        let doing = format!("service {}", service.name);
        let image = host.images.obtain_image(&service.image, report).await;
        let image = image.context(&doing)?;
        complete_service(service, &image).context(&doing)?;
        images.push(image);
    }
    let declared = Vec::from_iter(images.iter().map(|image| image.volumes.clone()));
    share_image_volumes(&mut group, &declared);
    // Only now is it known which services have a health check.
    check_group(&group).map_err(HostError::invalid)?;
    let service = &mut group.services[default];
    let mut image = ImageInfo {
        env: std::mem::take(&mut service.env),
        cwd: service.cwd.take().unwrap_or_default(),
        user: service.user.take().unwrap_or_default(),
        ..images[default].clone()
    };
    let images = images.iter().map(|image| image.tree).collect();
    let plan = GroupSpec::new(group, images);
    image.tree = join_images(&host.store, &plan, NullSink).await?;
    let planned = PlannedGroup {
        plan,
        archives,
        has_limits: (request.memory_bytes.is_some(), request.cpu_millis.is_some()),
        declared,
    };
    Ok(Some((planned, image)))
}

/// Moves those settings of a creation into a service that only a single container can have.
fn move_settings(request: &mut CreateSandbox, service: &mut Service) {
    service.shm_bytes = request.shm_bytes.take().or(service.shm_bytes);
    service.tmpfs.append(&mut request.tmpfs);
    service.ulimits.append(&mut request.ulimits);
    service.extra_hosts.append(&mut request.extra_hosts);
}

fn take_archives(group: &mut Group) -> Result<BTreeMap<String, FirstFiles>> {
    let (mut archives, mut bytes) = (BTreeMap::new(), 0);
    for volume in &mut group.volumes {
        let Some(text) = volume.archive.as_mut().map(std::mem::take) else {
            continue;
        };
        let volume = volume.name.clone();
        let tar = STANDARD.decode(text).map_err(|e| {
            HostError::invalid(format!(
                "the archive of the volume {volume} is not base64: {e}"
            ))
        })?;
        bytes += tar.len();
        archives.insert(volume, FirstFiles::Archive(tar.into()));
    }
    if bytes > MAX_GROUP_ARCHIVE_BYTES {
        return Err(HostError::invalid(format!(
            "the archives of a group may have {} MiB; upload more as a context",
            MAX_GROUP_ARCHIVE_BYTES >> 20
        )));
    }
    Ok(archives)
}

fn complete_service(service: &mut Service, image: &ImageInfo) -> Result<()> {
    let command = service.command.take();
    service.command = Some(match service.entrypoint.take() {
        Some(entrypoint) if entrypoint == [""] => command.unwrap_or(image.cmd.clone()),
        Some(entrypoint) => [entrypoint, command.unwrap_or_default()].concat(),
        None => [
            image.entrypoint.clone(),
            command.unwrap_or(image.cmd.clone()),
        ]
        .concat(),
    });
    let check = service.health_check.take();
    let of_image = image.config().health_check;
    service.health_check = check.and_then(|check| check.inherit(of_image.as_ref()));
    service.stop_signal = service.stop_signal.or(find_signal(&image.stop_signal));
    service.image.clone_from(&image.name);
    let unset = Vec::from_iter(
        service
            .env
            .extract_if(.., |own| own.starts_with(UNSET_PREFIX)),
    );
    let is_kept = |variable: &&String| {
        let name = variable.split('=').next();
        (unset.iter()).all(|own| own.strip_prefix(UNSET_PREFIX) != name)
    };
    service
        .env
        .splice(..0, image.env.iter().filter(is_kept).cloned());
    service.cwd.get_or_insert_with(|| image.cwd.clone());
    if service.user.is_none() {
        check_user(image)?;
        service.user = Some(image.user.clone());
    }
    Ok(())
}

impl PlannedGroup {
    /// Makes the record of a single container that of the group. Its limits become the defaults of
    /// the services. Returns the volumes of the group.
    pub(crate) fn complete_record(
        mut self,
        host: &Host,
        record: &mut SandboxRecord,
        team: Option<&TeamSettings>,
    ) -> Result<OwnVolumes> {
        let defaults = self.choose_defaults(&record.spec, team);
        for service in &mut self.plan.group.services {
            service.memory_bytes = service.memory_bytes.or(defaults.memory_bytes);
            service.pids = service.pids.or(defaults.pids);
            service.cpu_millis = service.cpu_millis.or(defaults.cpu_millis);
            check_service(service).context(format!("service {}", service.name))?;
        }
        let (spec, services) = (&mut record.spec, self.plan.services().iter());
        let add_memory = |all: u64, own: &Service| Some(all.saturating_add(own.memory_bytes?));
        let add_pids = |all: u32, own: &Service| Some(MAX_PIDS.min(all + own.pids?));
        let add_cpus = |all: u32, own: &Service| Some(all.saturating_add(own.cpu_millis?));
        spec.memory_bytes = services.clone().try_fold(0, add_memory);
        spec.pids = services.clone().try_fold(0, add_pids);
        spec.cpu_millis = services.clone().try_fold(0, add_cpus);
        spec.group = Some(Box::new(self.plan.clone()));
        check_parts(&record.name, spec, [])?;
        spec.validate()?;
        let bytes = serde_json::to_vec(spec)
            .map_err(HostError::caused_by)?
            .len();
        if bytes > MAX_SPEC_BYTES {
            return Err(HostError::invalid(format!(
                "the settings of the group have {bytes} bytes, and {MAX_SPEC_BYTES} are possible; \
                 move long variables and commands into files"
            )));
        }
        // The group's disk has to hold the files, and until then that of the host.
        let limit = record.spec.disk_bytes.unwrap_or(u64::MAX);
        let bytes: u64 = self.archives.values().map(FirstFiles::count_bytes).sum();
        if bytes > limit {
            return Err(HostError::invalid(format!(
                "the binds have {} MiB, and the disk has {} MiB; raise --disk",
                bytes.div_ceil(1 << 20),
                limit >> 20
            )));
        }
        Ok(OwnVolumes {
            plan: self.plan,
            archives: self.archives,
            staging_dir: host.state.sandboxes(),
            max_bytes: limit.min(host.disks.space.read_free_bytes()? / 2),
        })
    }

    /// Limits that nobody has asked for share what the other limits leave of a team's quota.
    fn choose_defaults(&self, one: &SandboxSpec, team: Option<&TeamSettings>) -> SandboxSpec {
        let (mut defaults, services) = (one.clone(), self.plan.services());
        let share_out = |quota: u64, read: fn(&Service) -> Option<u64>| {
            let left = services
                .iter()
                .filter_map(read)
                .fold(quota, u64::saturating_sub);
            left / services
                .iter()
                .filter(|own| read(own).is_none())
                .count()
                .max(1) as u64
        };
        if let Some(quota) = team.and_then(|team| team.memory_bytes)
            && !self.has_limits.0
        {
            let share = share_out(quota, |own| own.memory_bytes).max(one.min_memory_bytes());
            defaults.memory_bytes = one.memory_bytes.map(|bytes| bytes.min(share));
        }
        if let Some(quota) = team.and_then(|team| team.cpu_millis)
            && !self.has_limits.1
        {
            let share = share_out(quota, |own| own.cpu_millis.map(u64::from));
            let share = u32::try_from(share).unwrap_or(u32::MAX);
            defaults.cpu_millis = (one.cpu_millis).map(|own| own.min(share.max(MIN_CPU_MILLIS)));
        }
        defaults
    }
}

/// Applies the limits that every container has.
fn check_service(service: &Service) -> Result<()> {
    let spec = SandboxSpec {
        hostname: service.hostname.clone().unwrap_or_default(),
        env: service.env.clone(),
        cwd: service.cwd.clone().unwrap_or_default(),
        user: service.user.clone().unwrap_or_default(),
        memory_bytes: service.memory_bytes,
        pids: service.pids,
        cpu_millis: service.cpu_millis,
        ..SandboxSpec::default()
    };
    Ok(spec.validate()?)
}
