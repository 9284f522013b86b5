//! The control API's handlers for metrics and logs. The metrics are one fresh sample; the log has a
//! line for each turn.

use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::Query;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::calls;
use tidepool_proto::api::TurnInfo;

use crate::control::documents::count_cpus;
use crate::error::Result;
use crate::record::{Phase, format_time, now_ms};
use crate::sandbox::Sandbox;

/// The time over which the use of processors is measured.
const SAMPLE_TIME: Duration = Duration::from_millis(100);
/// The log reaches back so many turns.
const MAX_TURNS: u64 = 10_000;
const DEFAULT_LINES: usize = 1000;

/// Seconds since the Unix epoch.
#[derive(Deserialize)]
pub(super) struct Period {
    start: Option<u64>,
    end: Option<u64>,
}

pub(super) async fn read_metrics(
    sandbox: Sandbox,
    Query(period): Query<Period>,
) -> Result<Json<Value>> {
    let now_s = now_ms() / 1000;
    // A missing `start` passes, as `None` sorts first. `end` gets a second of slack, because the
    // client's "now" is already past.
    let is_wanted = period.start <= Some(now_s) && period.end.is_none_or(|end| end >= now_s - 1);
    if sandbox.read_record().await?.phase != Phase::Running || !is_wanted {
        return Ok(Json(json!([])));
    }
    // Measuring would wake a sleeper.
    if sandbox.gateway.is_read_only() && sandbox.read_info().await?.asleep_since_ms.is_some() {
        return Ok(Json(json!([])));
    }
    let read_usage = || sandbox.ask(calls::read_usage(&sandbox.id));
    let (before, since) = (read_usage().await?, Instant::now());
    tokio::time::sleep(SAMPLE_TIME).await;
    let usage = read_usage().await?;
    let busy = Duration::from_micros(usage.cpu_us.saturating_sub(before.cpu_us));
    let used_cpus = busy.div_duration_f64(since.elapsed());
    let limits = sandbox.read_info().await?.limits;
    let share = (used_cpus / count_cpus(limits) as f64).min(1.0);
    Ok(Json(json!([{
        "timestamp": format_time(now_s * 1000),
        "timestampUnix": now_s,
        "cpuCount": count_cpus(limits),
        "cpuUsedPct": share * 100.0,
        "memUsed": usage.memory_bytes.saturating_sub(usage.cache_bytes),
        "memCache": usage.cache_bytes,
        "memTotal": limits.memory_bytes,
        "diskUsed": usage.disk_bytes,
        "diskTotal": limits.disk_bytes,
    }])))
}

#[derive(Deserialize)]
pub(super) struct LogQuery {
    /// Milliseconds since the Unix epoch.
    #[serde(alias = "start")]
    cursor: Option<u64>,
    limit: Option<usize>,
    direction: Option<String>,
    #[serde(default)]
    search: String,
}

/// Serves both `/sandboxes/{id}/logs` and its `/v2` form: the answer has the fields of each.
pub(super) async fn read_logs(
    sandbox: Sandbox,
    Query(query): Query<LogQuery>,
) -> Result<Json<Value>> {
    // This only checks that the sandbox exists for E2B clients.
    sandbox.read_record().await?;
    let from = sandbox.read_info().await?.turn.0.saturating_sub(MAX_TURNS) + 1;
    let call = calls::list_turns(&sandbox.id, from, MAX_TURNS as u32);
    let mut turns: Vec<TurnInfo> = sandbox.gateway.host.ask(call).await?;
    if query.direction.as_deref() == Some("backward") {
        turns.retain(|turn| turn.ended_ms <= query.cursor.unwrap_or(u64::MAX));
        turns.reverse();
    } else {
        turns.retain(|turn| turn.ended_ms >= query.cursor.unwrap_or(0));
    }
    let found = turns
        .iter()
        .filter(|turn| turn.command.contains(&query.search));
    let lines: Vec<Value> = found
        .take(query.limit.unwrap_or(DEFAULT_LINES))
        .map(describe_turn)
        .collect();
    Ok(Json(json!({"logs": lines, "logEntries": lines})))
}

fn describe_turn(turn: &TurnInfo) -> Value {
    let message = format!("turn {}: {}", turn.turn, turn.command);
    // E2B's command line parses each line as JSON.
    let line = json!({"level": "info", "logger": "tidepool", "message": message});
    json!({
        "timestamp": format_time(turn.ended_ms),
        "level": "info",
        "line": line.to_string(),
        "message": message,
        "fields": {"verdict": turn.verdict, "checkpoint": turn.checkpoint},
    })
}
