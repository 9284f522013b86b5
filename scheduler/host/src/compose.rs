//! Gives the result of `scheduler/compose` the types of the API. `api/compose.rs` calls it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_compose::{self as read, ComposeError, Content, Input, Project};
use tidepool_proto::api::compose::*;
use tidepool_proto::api::groups::*;
use tidepool_proto::api::{BuildImage, BuildSecret};

use crate::error::{Context, HostError, Result};
use crate::operations::groups::plan::UNSET_PREFIX;

pub(crate) fn read_project(request: ReadCompose) -> Result<ComposeReading> {
    let input = Input {
        files: request.files,
        directory: request.directory,
        env_files: request.env_files,
        profiles: request.profiles,
        variables: request.variables,
        contents: request.contents,
    };
    match read::read_project(&input) {
        Ok(project) => Ok(ComposeReading::Complete {
            project: Box::new(convert_project(project)?),
        }),
        Err(ComposeError::NeedsFile(path)) => Ok(ComposeReading::NeedsFiles { paths: vec![path] }),
        Err(e @ ComposeError::Unsupported(_)) => {
            Err(HostError::invalid(format!("{:.300}: {e}", input.files[0])))
        }
        Err(ComposeError::Invalid(text)) => Err(HostError::invalid(text)),
    }
}

fn convert_project(project: Project) -> Result<ComposeProject> {
    let (services, volumes) = (project.services.len(), project.volumes.len());
    if services > MAX_SERVICES || volumes > MAX_GROUP_VOLUMES {
        return Err(HostError::invalid(format!(
            "the project has {services} services and {volumes} volumes, binds and secrets; \
             a sandbox has at most {MAX_SERVICES} and {MAX_GROUP_VOLUMES}"
        )));
    }
    let (mut volumes, mut copies) = (Vec::new(), Vec::new());
    for (name, content) in project.volumes {
        let archive = match content {
            Content::OfImage => None,
            Content::Copy { path, mounted } => {
                let volume = name.clone();
                copies.push(ComposeCopy {
                    volume,
                    path,
                    mounted,
                });
                None
            }
            Content::File {
                text,
                mode,
                uid,
                gid,
            } => Some(pack_file(&text, mode, uid, gid)?),
        };
        volumes.push(GroupVolume {
            name,
            archive,
            context: None,
        });
    }
    let networks = project.networks.into_iter();
    Ok(ComposeProject {
        name: project.name,
        images: list_images(&project.services),
        group: Group {
            services: project.services.into_iter().map(convert_service).collect(),
            default_service: Some(project.default_service),
            networks: Vec::from_iter(
                networks.map(|(name, internal)| GroupNetwork { name, internal }),
            ),
            volumes,
            start_timeout_s: None,
            quick_checks: project.has_quick_checks,
        },
        copies,
        ignored: project.ignored,
        warnings: project.warnings,
    })
}

fn pack_file(text: &str, mode: u32, uid: u32, gid: u32) -> Result<String> {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Regular);
    header.set_size(text.len() as u64);
    header.set_mode(mode);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    let mut archive = tar::Builder::new(Vec::new());
    let packed = archive.append_data(&mut header, read::ENTRY, text.as_bytes());
    let packed = packed.and_then(|()| archive.into_inner());
    Ok(STANDARD.encode(packed.context("packing a secret")?))
}

/// Lists each image once. A service without a build may name the image that another one builds.
fn list_images(services: &[read::Service]) -> Vec<ComposeImage> {
    let mut images = Vec::<(&read::Service, Vec<String>)>::new();
    for service in services {
        let builds_it = |other: &&read::Service| {
            service.build.is_none() && other.build.is_some() && other.image == service.image
        };
        let source = services.iter().find(builds_it).unwrap_or(service);
        let is_same = |other: &read::Service| {
            (&other.image, &other.build, other.pull, &other.platform)
                == (&source.image, &source.build, source.pull, &source.platform)
        };
        match images.iter_mut().find(|(other, _)| is_same(other)) {
            Some((_, users)) => users.push(service.name.clone()),
            None => images.push((source, vec![service.name.clone()])),
        }
    }
    let convert = |(source, services): (&read::Service, _)| ComposeImage {
        services,
        name: source.image.clone().unwrap_or_default(),
        build: source.build.clone().map(convert_build),
        pull: match source.pull {
            read::Pull::Missing => PullPolicy::Missing,
            read::Pull::Always => PullPolicy::Always,
            read::Pull::Never => PullPolicy::Never,
        },
        platform: source.platform.clone(),
    };
    images.into_iter().map(convert).collect()
}

/// The image gets no name, so that it cannot replace an image that other people use.
fn convert_build(build: read::Build) -> ComposeBuild {
    let encode = |(id, text): (String, String)| (id, BuildSecret(STANDARD.encode(text)));
    ComposeBuild {
        context: build.context,
        dockerfile: build.dockerfile,
        secret_files: build.secret_files,
        request: BuildImage {
            dockerfile: build.dockerfile_text.unwrap_or_default(),
            args: build.args,
            target: build.target,
            fresh_from: build.no_cache.then_some(0),
            pull: build.pull,
            network: build.network,
            secrets: build.secret_texts.into_iter().map(encode).collect(),
            ..BuildImage::default()
        },
    }
}

fn count_millis(time: Option<Duration>) -> Option<u64> {
    time.map(|time| time.as_nanos().div_ceil(1_000_000) as u64)
}

fn convert_service(service: read::Service) -> Service {
    let convert_network = |(network, aliases)| ServiceNetwork {
        network,
        aliases: Vec::from_iter(aliases),
    };
    let convert_mount = |mount: read::Mount| ServiceMount {
        volume: mount.volume,
        subpath: mount.subpath,
        target: mount.target,
        read_only: mount.read_only,
        no_copy: mount.no_copy,
    };
    let convert_tmpfs = |mount: read::Tmpfs| TmpfsMount {
        target: mount.target,
        size_bytes: mount.size_bytes,
        mode: mount.mode,
    };
    let convert_ulimit = |(name, [soft, hard]): (String, [i64; 2])| (name, Ulimit { soft, hard });
    Service {
        name: service.name,
        image: service.image.unwrap_or_default(),
        entrypoint: convert_entrypoint(service.entrypoint, service.command.is_some()),
        command: service.command,
        env: Vec::from_iter(
            (service.env.iter().map(|(k, v)| format!("{k}={v}"))).chain(
                service
                    .unset_env
                    .iter()
                    .map(|name| format!("{UNSET_PREFIX}{name}")),
            ),
        ),
        cwd: service.cwd,
        user: service.user,
        hostname: service.hostname,
        tty: service.tty,
        stdin_open: service.stdin_open,
        memory_bytes: service.limits.memory_bytes,
        pids: service.limits.pids,
        cpu_millis: service.limits.cpu_millis,
        shm_bytes: service.limits.shm_bytes,
        health_check: service.health_check.map(convert_health_check),
        depends_on: Vec::from_iter(service.depends_on.into_iter().map(convert_dependency)),
        restart: match service.restart {
            read::Restart::Never => Restart::Never,
            read::Restart::OnFailure(max_retries) => Restart::OnFailure { max_retries },
            read::Restart::Always => Restart::Always,
        },
        stop_signal: service.stop_signal,
        stop_grace_ms: count_millis(service.stop_grace),
        networks: service.networks.into_iter().map(convert_network).collect(),
        network_of: service.network_of,
        extra_hosts: service.extra_hosts,
        mounts: service.mounts.into_iter().map(convert_mount).collect(),
        tmpfs: service.tmpfs.into_iter().map(convert_tmpfs).collect(),
        ulimits: service.ulimits.into_iter().map(convert_ulimit).collect(),
        image_volumes_from: service.volumes_from,
    }
}

/// Under Docker, `[]` keeps the image's command and `[""]` drops it. The API has it the other way.
fn convert_entrypoint(entrypoint: Option<Vec<String>>, has_command: bool) -> Option<Vec<String>> {
    match entrypoint.as_deref() {
        Some([]) if !has_command => Some(vec![String::new()]),
        Some([word]) if word.is_empty() => Some(Vec::new()),
        _ => entrypoint,
    }
}

fn convert_health_check(check: read::HealthCheck) -> HealthCheck {
    HealthCheck {
        argv: check.argv,
        interval_ms: count_millis(check.interval),
        timeout_ms: count_millis(check.timeout),
        retries: check.retries,
        start_period_ms: count_millis(check.start_period),
        start_interval_ms: count_millis(check.start_interval),
    }
}

fn convert_dependency((service, dependency): (String, read::Dependency)) -> Dependency {
    Dependency {
        service,
        condition: match dependency.condition {
            read::Condition::Started => DependencyCondition::Started,
            read::Condition::Healthy => DependencyCondition::Healthy,
            read::Condition::Completed => DependencyCondition::Completed,
        },
        optional: dependency.is_optional,
    }
}

// Clients know these values from the API's types.
const _: () = assert!(MAX_COMPOSE_BYTES == read::MAX_INPUT_BYTES);
const _: () = assert!(MAX_COMPOSE_FILES == read::MAX_FILES);
