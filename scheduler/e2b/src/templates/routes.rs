//! The control API's handlers for templates, their builds and their tags.

use std::sync::Arc;

use axum::extract::{Extension, Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_basics::tasks;
use tidepool_host_client::calls;

use super::build::{Definition, TemplateBuild};
use super::record::{
    Build, DEFAULT_TAG, Resources, Status, TemplateRecord, check_name, split_reference,
};
use super::template::{Template, list_templates, name_snapshot};
use super::uploads::offer_upload;
use crate::error::allow;
use crate::error::{Code, Error, Result};
use crate::gateway::{ENVD_VERSION, Gateway};
use crate::record::{format_time, now_ms};

const PAGE_SIZE: usize = 100;
/// The most log entries in one answer.
const MAX_ENTRIES: usize = 100;

type WithGateway = Extension<Arc<Gateway>>;

pub(crate) fn list_routes() -> Router {
    Router::new()
        .route("/v3/templates", post(request_build))
        .route("/templates", get(list_all))
        .route("/v2/templates", get(list_all))
        .route("/v2/templates/{id}", get(show_template))
        .route("/v2/templates/{id}/builds/{build}", post(start_build))
        .route("/templates/{id}/builds", get(list_builds))
        .route("/templates/{id}/builds/{build}/status", get(show_build))
        .route("/templates/{id}/files/{hash}", get(offer_upload))
        .route("/templates/{id}/tags", get(list_tags))
        .route("/templates/tags", post(assign_tags).delete(remove_tags))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct NewBuild {
    name: Option<String>,
    alias: Option<String>,
    tags: Option<Vec<String>>,
    cpu_count: Option<u32>,
    max_cpu_count: Option<u32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<u32>,
    #[serde(rename = "maxMemoryMB")]
    max_memory_mb: Option<u32>,
    min_free_disk_mb: Option<u32>,
}

fn generate_uuid() -> String {
    let d = hex::encode(rand::random::<[u8; 16]>());
    let parts = [&d[..8], &d[8..12], &d[13..16], &d[17..20], &d[20..]];
    format!(
        "{}-{}-4{}-8{}-{}",
        parts[0], parts[1], parts[2], parts[3], parts[4]
    )
}

fn check_tags(tags: &[String]) -> Result<Vec<String>> {
    // A tag may come with the name of its template.
    let check = |tag: &String| split_reference(tag).map(|(name, tag)| tag.unwrap_or(name));
    tags.iter().map(check).collect()
}

async fn request_build(
    Extension(gateway): WithGateway,
    Json(new): Json<NewBuild>,
) -> Result<(StatusCode, Json<Value>)> {
    let (name, tag) = split_reference(&new.name.or(new.alias).unwrap_or_default())?;
    let mut tags = check_tags(&new.tags.unwrap_or_default())?;
    tags.extend(tag.filter(|tag| !tags.contains(tag)));
    if tags.is_empty() {
        tags.push(DEFAULT_TAG.into());
    }
    let build = Build {
        id: generate_uuid(),
        status: Status::Waiting,
        wanted_tags: tags.clone(),
        resources: Resources {
            cpus: new.cpu_count.max(new.max_cpu_count),
            memory_mb: new.memory_mb.max(new.max_memory_mb),
            disk_mb: new.min_free_disk_mb.filter(|mb| *mb > 0),
        },
        created_ms: now_ms(),
        updated_ms: now_ms(),
        failure: None,
        dropped_entries: 0,
        log: Default::default(),
    };
    let template = Template::new(&gateway, &name);
    template.create(&name).await?;
    let updated = template.update_record(|record| {
        if record.find_build(&build.id).is_none() {
            record.builds.push(build.clone());
            record.build_count += 1;
        }
        Ok(())
    });
    let names = [updated.await?.name];
    let answer = json!({
        "templateID": template.id, "buildID": build.id, "public": false,
        "names": names, "aliases": names, "tags": tags,
    });
    Ok((StatusCode::ACCEPTED, Json(answer)))
}

fn describe_absent_build(id: &str) -> Error {
    Code::NotFound.because(format!("the template has no build {id:?}"))
}

async fn start_build(
    Extension(gateway): WithGateway,
    Path((id, build_id)): Path<(String, String)>,
    Json(definition): Json<Definition>,
) -> Result<StatusCode> {
    let (template, started_ms) = (Template::new(&gateway, &id), now_ms());
    let updated = template.update_record(|record| {
        let build = record.builds.iter_mut().find(|build| build.id == build_id);
        let build = build.ok_or_else(|| describe_absent_build(&build_id))?;
        // An equal time means that only the answer to this update was lost.
        if build.status != Status::Waiting && build.updated_ms != started_ms {
            return Err(Error::invalid("the build was started already"));
        }
        (build.status, build.updated_ms) = (Status::Building, started_ms);
        Ok(())
    });
    let record = updated.await?;
    let build = record.find_build(&build_id);
    let build = build.ok_or_else(|| describe_absent_build(&build_id))?;
    tasks::spawn(TemplateBuild::new(template, build).run(definition));
    Ok(StatusCode::ACCEPTED)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogRange {
    logs_offset: Option<usize>,
}

async fn show_build(
    Extension(gateway): WithGateway,
    Path((id, build_id)): Path<(String, String)>,
    Query(range): Query<LogRange>,
) -> Result<Json<Value>> {
    let template = Template::new(&gateway, &id);
    let record = template.read_record().await?;
    let build = record.find_build(&build_id);
    let build = build.ok_or_else(|| describe_absent_build(&build_id))?;
    // Clients count entries, so those that were dropped still need their places.
    let describe = |index: usize| {
        let (ms, level, message) = match index.checked_sub(build.dropped_entries) {
            Some(kept) => (build.log[kept].ms, "info", build.log[kept].message.as_str()),
            None => (build.created_ms, "debug", "(no longer kept)"),
        };
        json!({"timestamp": format_time(ms), "level": level, "message": message})
    };
    let indices = range.logs_offset.unwrap_or(0)..build.dropped_entries + build.log.len();
    let entries: Vec<Value> = indices.take(MAX_ENTRIES).map(describe).collect();
    let logs: Vec<&Value> = entries.iter().map(|entry| &entry["message"]).collect();
    let mut answer = json!({
        "templateID": template.id, "buildID": build.id, "status": build.status,
        "logs": logs, "logEntries": entries,
    });
    if let Some(failure) = &build.failure {
        answer["reason"] = json!({"message": failure.message, "logEntries": []});
        if let Some(step) = &failure.step {
            answer["reason"]["step"] = json!(step);
        }
    }
    Ok(Json(answer))
}

fn describe_build(record: &TemplateRecord, build: &Build) -> Value {
    json!({
        "buildID": build.id,
        "status": build.status,
        "createdAt": format_time(build.created_ms),
        "updatedAt": format_time(build.updated_ms),
        "cpuCount": build.resources.cpus.unwrap_or(0),
        "memoryMB": build.resources.memory_mb.unwrap_or(0),
        "diskSizeMB": build.resources.disk_mb.unwrap_or(0),
        "envdVersion": ENVD_VERSION,
        "tags": record.list_tags_of(&build.id),
    })
}

/// Describes a template, with the fields of all of E2B's documents about one.
fn describe_template(template: &Template, record: &TemplateRecord) -> Value {
    let (newest, default) = (record.builds.last(), record.resolve_tag(None));
    let mut document = json!({
        "buildID": "", "cpuCount": 0, "memoryMB": 0, "diskSizeMB": 0, "envdVersion": ENVD_VERSION,
    });
    if let Some(build) = default.or(newest) {
        document = describe_build(record, build);
    }
    if let Some(build) = default {
        document["defaultBuild"] = describe_build(record, build);
    }
    let updated_ms = newest.map_or(record.created_ms, |build| build.updated_ms);
    let status = newest.map_or(Status::Waiting, |build| build.status);
    for (name, value) in [
        ("templateID", json!(template.id)),
        ("names", json!([record.name])),
        ("aliases", json!([record.name])),
        ("public", json!(false)),
        ("isDefault", json!(false)),
        ("createdAt", json!(format_time(record.created_ms))),
        ("updatedAt", json!(format_time(updated_ms))),
        ("createdBy", Value::Null),
        ("lastSpawnedAt", Value::Null),
        ("spawnCount", json!(0)),
        ("buildCount", json!(record.build_count)),
        ("buildStatus", json!(status)),
    ] {
        document[name] = value;
    }
    document
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Selection {
    limit: Option<usize>,
    /// The position of the page's first item. It stays valid when items are deleted.
    next_token: Option<String>,
    /// Lists with commas, for builds.
    statuses: Option<String>,
    tags: Option<String>,
}

impl Selection {
    /// Answers with one page. The items have their creation times and ids, and come newest first.
    fn answer(&self, items: Vec<(u64, String, Value)>) -> Response {
        let items = items
            .into_iter()
            .map(|(ms, id, item)| (format!("{ms:020}{id}"), item));
        let is_before = |at: &String| self.next_token.as_ref().is_some_and(|first| at > first);
        let mut rest = items.skip_while(|(position, _)| is_before(position));
        let page = rest.by_ref().take(self.limit.unwrap_or(PAGE_SIZE).max(1));
        let page: Vec<Value> = page.map(|(_, item)| item).collect();
        let next = rest
            .next()
            .map(|(position, _)| [("x-next-token", position)]);
        (next, Json(page)).into_response()
    }
}

async fn list_all(
    Extension(gateway): WithGateway,
    Query(page): Query<Selection>,
) -> Result<Response> {
    let all = list_templates(&gateway).await?;
    let describe = |(template, record): &(Template, TemplateRecord)| {
        let document = describe_template(template, record);
        (record.created_ms, template.id.clone(), document)
    };
    Ok(page.answer(all.iter().map(describe).collect()))
}

async fn show_template(
    Extension(gateway): WithGateway,
    Path(id): Path<String>,
) -> Result<Json<Value>> {
    let template = Template::new(&gateway, &id);
    let record = template.read_record().await?;
    Ok(Json(describe_template(&template, &record)))
}

async fn list_builds(
    Extension(gateway): WithGateway,
    Path(id): Path<String>,
    Query(page): Query<Selection>,
) -> Result<Response> {
    let record = Template::new(&gateway, &id).read_record().await?;
    let allows = |list: &Option<String>, test: &dyn Fn(&str) -> bool| {
        list.as_ref().is_none_or(|list| list.split(',').any(test))
    };
    let mut items = Vec::new();
    for build in record.builds.iter().rev() {
        let has_tag = |tag: &str| record.tags.get(tag).is_some_and(|t| t.build == build.id);
        let has_status = |status: &str| json!(build.status) == status;
        if allows(&page.tags, &has_tag) && allows(&page.statuses, &has_status) {
            items.push((
                build.created_ms,
                build.id.clone(),
                describe_build(&record, build),
            ));
        }
    }
    Ok(page.answer(items))
}

async fn list_tags(Extension(gateway): WithGateway, Path(id): Path<String>) -> Result<Json<Value>> {
    let record = Template::new(&gateway, &id).read_record().await?;
    let tags = record.tags.iter().map(|(name, tag)| {
        json!({"tag": name, "buildID": tag.build, "createdAt": format_time(tag.created_ms)})
    });
    Ok(Json(tags.collect()))
}

#[derive(Deserialize)]
struct TagChange {
    #[serde(alias = "name")]
    target: String,
    tags: Vec<String>,
}

async fn assign_tags(
    Extension(gateway): WithGateway,
    Json(change): Json<TagChange>,
) -> Result<(StatusCode, Json<Value>)> {
    let ((name, tag), tags) = (split_reference(&change.target)?, check_tags(&change.tags)?);
    let first = tags.first().ok_or_else(|| Error::invalid("name a tag"))?;
    let template = Template::new(&gateway, &name);
    let updated = template.update_record(|record| {
        let build = record.resolve_tag(tag.as_deref());
        let build = build.ok_or_else(|| describe_absent_build(&change.target))?;
        record.assign_tags(&build.id.clone(), &tags, now_ms());
        Ok(())
    });
    let record = updated.await?;
    let answer = json!({"tags": tags, "buildID": record.tags[first].build});
    Ok((StatusCode::CREATED, Json(answer)))
}

async fn remove_tags(
    Extension(gateway): WithGateway,
    Json(change): Json<TagChange>,
) -> Result<StatusCode> {
    let (name, tags) = (check_name(&change.target)?, check_tags(&change.tags)?);
    if tags.iter().any(|tag| tag == DEFAULT_TAG) {
        return Err(Error::invalid("the tag default cannot be removed"));
    }
    let template = Template::new(&gateway, &name);
    let updated = template.update_record(|record| {
        record.tags.retain(|tag, _| !tags.contains(tag));
        Ok(())
    });
    updated.await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Deletes a template with its builds. Returns whether there was one.
pub(crate) async fn delete_template(gateway: &Arc<Gateway>, name_or_id: &str) -> Result<bool> {
    let template = Template::new(gateway, name_or_id);
    let Some(record) = template.find_record().await? else {
        return Ok(false);
    };
    template.remove(&record).await?;
    Ok(true)
}

/// Returns the id of a template, if it has a ready build with the tag of `NAME[:TAG]`, or any.
pub(crate) async fn find_template_id(
    gateway: &Arc<Gateway>,
    reference: &str,
) -> Result<Option<String>> {
    let Ok((name, tag)) = split_reference(reference) else {
        return Ok(None);
    };
    let template = Template::new(gateway, &name);
    let Some(record) = template.find_record().await? else {
        return Ok(None);
    };
    let build = record.resolve_tag(tag.as_deref());
    let is_ready = |build: &&Build| tag.is_none() && build.status == Status::Ready;
    let Some(build) = build.or_else(|| record.builds.iter().rfind(is_ready)) else {
        return Ok(None);
    };
    // A retention rule may have removed the build alone.
    let read = calls::read_annotation(&name_snapshot(&build.id));
    Ok(allow(Code::NotFound, gateway.host.ask(read).await)?.map(|_| template.id))
}
