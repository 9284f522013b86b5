//! Reads the limits, the replicas and the restart policy of a service. Each can be written among
//! the keys of the service, or below `deploy`.

use std::collections::BTreeMap;

use super::keys;
use super::section::Section;
use crate::error::Result;
use crate::project::{Limits, Restart};
use crate::text::units::{parse_number, parse_size};
use crate::value::Value;

const MIN_CPU_MILLIS: u32 = 100;
const DEFAULT_CPU_PERIOD_US: f64 = 100_000.0;

pub(super) fn is_scaled_to_zero(service: &Section<'_>) -> bool {
    let replicas = match service.peek("deploy") {
        Some(Value::Map(deploy)) => deploy.get("replicas"),
        _ => None,
    };
    let count = service.peek("scale").or(replicas);
    count.is_some_and(|count| [Value::Integer(0), "0".into()].contains(count))
}

pub(super) fn read_deployment(service: &mut Section<'_>) -> Result<(Limits, Restart)> {
    let mut deploy = service.take_section("deploy")?;
    service.allow_only("scale", &["1"])?;
    deploy.allow_only("replicas", &["1"])?;
    deploy.allow_only("mode", &["replicated"])?;
    let mut resources = deploy.take_section("resources")?;
    let limits = read_limits(service, resources.take_section("limits")?)?;
    (resources.take_section("reservations")?).finish(&keys::RESERVATIONS)?;
    resources.finish(&keys::NONE)?;
    let mut restart = read_restart(service)?;
    if deploy.has("restart_policy") {
        restart = read_restart_policy(deploy.take_section("restart_policy")?)?;
    }
    deploy.finish(&keys::DEPLOY)?;
    Ok((limits, restart))
}

fn read_limits(service: &mut Section<'_>, mut deployed: Section<'_>) -> Result<Limits> {
    let memory = [
        deployed.take("memory", parse_size)?,
        service.take("mem_limit", parse_size)?,
    ];
    let pids: [Option<i64>; 2] = [
        deployed.take("pids", parse_number)?,
        service.take("pids_limit", parse_number)?,
    ];
    let period = service.take("cpu_period", parse_number::<f64>)?;
    let period = period
        .filter(|us| *us > 0.0)
        .unwrap_or(DEFAULT_CPU_PERIOD_US);
    let cpus = [
        deployed.take("cpus", parse_number::<f64>)?,
        service.take("cpus", parse_number)?,
        (service.take("cpu_quota", parse_number::<f64>)?).map(|quota| quota / period),
    ];
    deployed.finish(&keys::NONE)?;
    let cpus = cpus.into_iter().flatten().find(|cpus| *cpus > 0.0);
    let cpu_millis = cpus.map(|cpus| (cpus * 1000.0).round() as u32);
    if cpu_millis.is_some_and(|millis| millis < MIN_CPU_MILLIS) {
        service.warn("cpus", "is raised to 0.1, the lowest limit");
    }
    let pids = pids.into_iter().flatten().find(|count| *count > 0);
    Ok(Limits {
        memory_bytes: memory.into_iter().flatten().find(|bytes| *bytes > 0),
        pids: pids.map(|count| count.try_into().unwrap_or(u32::MAX)),
        cpu_millis: cpu_millis.map(|millis| millis.max(MIN_CPU_MILLIS)),
        shm_bytes: service
            .take("shm_size", parse_size)?
            .filter(|bytes| *bytes > 0),
    })
}

/// A single number is both the soft and the hard limit.
pub(super) fn read_ulimits(service: &mut Section<'_>) -> Result<BTreeMap<String, [i64; 2]>> {
    let read = |(name, value): (String, Value)| {
        let values = match value {
            Value::Map(mut both) => {
                ["soft", "hard"].map(|key| both.remove(key).unwrap_or_default())
            }
            both => [both.clone(), both],
        };
        let [soft, hard] = values.map(|value| parse_number(value).map_err(|e| e.within(&name)));
        Ok((name, [soft?, hard?]))
    };
    let all = service.take("ulimits", |value| {
        value.into_map()?.into_iter().map(read).collect()
    });
    Ok(all?.unwrap_or_default())
}

fn read_restart(service: &mut Section<'_>) -> Result<Restart> {
    let text = service.take_text("restart")?.unwrap_or_default();
    let (policy, retries) = text.split_once(':').unwrap_or((&text, "0"));
    match (policy, retries.parse::<u32>()) {
        ("" | "no" | "false", _) => Ok(Restart::Never),
        ("always" | "unless-stopped", _) => Ok(Restart::Always),
        ("on-failure", Ok(count)) => Ok(Restart::OnFailure(Some(count).filter(|n| *n > 0))),
        _ => service.fail(
            "restart",
            "choose no, always, unless-stopped or on-failure[:COUNT]",
        ),
    }
}

fn read_restart_policy(mut policy: Section<'_>) -> Result<Restart> {
    let retries = policy.take("max_attempts", parse_number::<u32>)?;
    let restart = match policy.take_text("condition")?.as_deref() {
        None | Some("none" | "no") => Restart::Never,
        Some("on-failure") => Restart::OnFailure(retries.filter(|count| *count > 0)),
        Some("any" | "always" | "unless-stopped") => Restart::Always,
        Some(_) => return policy.fail("condition", "choose none, on-failure or any"),
    };
    policy.finish(&keys::RESTART_POLICY)?;
    Ok(restart)
}
