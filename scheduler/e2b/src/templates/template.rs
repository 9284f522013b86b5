//! A template in the store: the annotation of an empty fork that never runs.

use std::sync::Arc;

use tidepool_host_client::calls;
use tidepool_proto::api::{
    Annotation, BuildBase, BuildEvent, BuildImage, CreateSandbox, ForkRequest,
};

use super::record::TemplateRecord;
use crate::error::{Code, Result, allow};
use crate::gateway::Gateway;
use crate::host::generate_id;
use crate::record::{Phase, Record, compute_end_ms, now_ms};

const ID_PREFIX: &str = "tpl";
const ID_DIGITS: usize = 20;
/// The empty parent counts against a team's quota for a moment.
const EMPTY_MEMORY_BYTES: u64 = 64 << 20;

/// A template that may exist.
#[derive(Clone)]
pub(super) struct Template {
    pub(super) gateway: Arc<Gateway>,
    pub(super) id: String,
}

impl Template {
    /// An id follows from the name, so that neither needs a listing.
    pub(super) fn new(gateway: &Arc<Gateway>, name_or_id: &str) -> Self {
        let name = name_or_id.to_ascii_lowercase();
        let is_hash = |d: &str| d.len() == ID_DIGITS && d.bytes().all(|b| b.is_ascii_hexdigit());
        let id = if name.strip_prefix(ID_PREFIX).is_some_and(is_hash) {
            name
        } else {
            let hash = blake3::hash(name.as_bytes()).to_string();
            format!("{ID_PREFIX}{}", &hash[..ID_DIGITS])
        };
        let gateway = gateway.clone();
        Self { gateway, id }
    }

    fn name_holder(&self) -> String {
        format!("e2b-template-{}", self.id)
    }

    /// Returns the template's record, or `None` if there is no such template.
    pub(super) async fn find_record(&self) -> Result<Option<TemplateRecord>> {
        allow(Code::NotFound, self.read_record().await)
    }

    pub(super) async fn read_record(&self) -> Result<TemplateRecord> {
        self.update_record(|_| Ok(())).await
    }

    /// Changes the record atomically, and returns the new one.
    pub(super) async fn update_record(
        &self,
        change: impl Fn(&mut TemplateRecord) -> Result<()>,
    ) -> Result<TemplateRecord> {
        let (host, holder) = (&self.gateway.host, self.name_holder());
        let absent = || Code::NotFound.because("there is no such template");
        loop {
            let read = host.ask(calls::read_annotation(&holder)).await;
            let mut annotation = allow(Code::NotFound, read)?.ok_or_else(absent)?;
            let old: TemplateRecord =
                serde_json::from_str(&annotation.text).map_err(|_| absent())?;
            let mut record = old.clone();
            record.fail_silent_builds(now_ms());
            change(&mut record)?;
            if record == old {
                return Ok(record);
            }
            let dropped = record.enforce_limits();
            annotation.text = encode_record(&record);
            let replaced = host.ask(calls::replace_annotation(&holder, &annotation));
            // A conflict means that another writer came first.
            if allow(Code::Conflict, replaced.await)?.is_some() {
                for build in dropped {
                    remove_sandbox(&self.gateway, &name_snapshot(&build)).await?;
                }
                return Ok(record);
            }
        }
    }

    /// Makes the template, unless it exists.
    pub(super) async fn create(&self, name: &str) -> Result<()> {
        if self.find_record().await?.is_some() {
            return Ok(());
        }
        let empty = BuildBase::Image {
            name: "scratch".into(),
        };
        let image = provide_image(&self.gateway, empty).await?;
        // With this record, any gateway removes the parent if this one dies.
        let parent = Record {
            phase: Phase::Killed,
            end_ms: compute_end_ms(None),
            ..Record::default()
        };
        let parent = CreateSandbox {
            name: generate_id(),
            image,
            memory_bytes: Some(EMPTY_MEMORY_BYTES),
            annotation: parent.encode(),
            key: generate_id(),
            ..CreateSandbox::default()
        };
        let record = TemplateRecord {
            name: name.to_owned(),
            created_ms: now_ms(),
            build_count: 0,
            builds: Vec::new(),
            tags: Default::default(),
        };
        let holder = ForkRequest {
            name: self.name_holder(),
            stopped: true,
            annotation: encode_record(&record),
            key: generate_id(),
            ..ForkRequest::default()
        };
        let host = &self.gateway.host;
        host.ask(calls::create_sandbox(&parent)).await?;
        let forked = host.ask(calls::fork_sandbox(&parent.name, &holder)).await;
        remove_sandbox(&self.gateway, &parent.name).await?;
        allow(Code::Conflict, forked).map(drop)
    }

    /// Removes the template with its builds. Sandboxes that came from them run on.
    pub(super) async fn remove(&self, record: &TemplateRecord) -> Result<()> {
        for build in &record.builds {
            remove_sandbox(&self.gateway, &name_snapshot(&build.id)).await?;
        }
        remove_sandbox(&self.gateway, &self.name_holder()).await
    }
}

/// Returns the name of an image in the build cache that has the files of `base`.
pub(super) async fn provide_image(gateway: &Gateway, base: BuildBase) -> Result<String> {
    let request = BuildImage {
        base: Some(base),
        ..BuildImage::default()
    };
    let mut events = gateway.host.ask(calls::build_image(&request)).await?;
    loop {
        match events.next_event().await? {
            BuildEvent::Done { result } => return Ok(result.name),
            BuildEvent::Error { error, .. } => return Err(error.into()),
            _ => {}
        }
    }
}

/// Lists all templates, newest first.
pub(super) async fn list_templates(
    gateway: &Arc<Gateway>,
) -> Result<Vec<(Template, TemplateRecord)>> {
    let mut all = Vec::new();
    let is_template = |a: &Annotation| serde_json::from_str::<TemplateRecord>(&a.text).is_ok();
    for annotation in gateway.list_annotations(is_template).await? {
        if let Ok(mut record) = serde_json::from_str::<TemplateRecord>(&annotation.text) {
            record.fail_silent_builds(now_ms());
            all.push((Template::new(gateway, &record.name), record));
        }
    }
    all.sort_by(|(a, of_a), (b, of_b)| (of_b.created_ms, &b.id).cmp(&(of_a.created_ms, &a.id)));
    Ok(all)
}

/// Returns the name of the sandbox that holds a build's files and processes.
pub(super) fn name_snapshot(build: &str) -> String {
    format!("e2b-build-{build}")
}

pub(super) async fn remove_sandbox(gateway: &Gateway, name: &str) -> Result<()> {
    let removed = gateway.host.ask(calls::remove_sandbox(name, true)).await;
    allow(Code::NotFound, removed).map(drop)
}

fn encode_record(record: &TemplateRecord) -> String {
    serde_json::to_string(record).expect("a record has only text keys")
}
