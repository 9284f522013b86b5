//! `tidepool status` and `tidepool host show`: the state of one host daemon and its store.

use tidepool_host_client::calls;
use tidepool_proto::api::HostStatus;

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, fields};

pub(crate) async fn run(client: &Client, ui: Ui) -> Result<(), Failure> {
    let status = client.ask(&calls::read_status()).await?;
    ui.print_result(&status, || describe(&status))?;
    if !status.store.ready {
        return Err(Failure::unavailable(
            "the store is not ready; see the warnings above and the daemon's log",
        )
        .already_reported());
    }
    Ok(())
}

fn describe(s: &HostStatus) -> String {
    let tool = |version: &Option<String>| {
        version
            .as_deref()
            .map_or("missing".to_owned(), human::escape)
    };
    let store = &s.store;
    let warnings: Vec<String> = s.warnings.iter().map(|w| human::escape(w)).collect();
    let mut probes = vec![human::escape(&s.probe_set)];
    probes.extend(s.probe_fallbacks.iter().map(|w| human::escape(w)));
    let shortcuts = s.shortcuts.iter().map(|shortcut| {
        let state = if shortcut.on { "on" } else { "off" };
        let reason = shortcut
            .reason
            .as_ref()
            .map(|reason| format!(" ({reason})"));
        human::escape(&format!(
            "{}: {state}{}",
            shortcut.name,
            reason.unwrap_or_default()
        ))
    });
    fields(&[
        ("host", human::escape(&s.host)),
        (
            "daemon",
            format!(
                "{}, up {}",
                human::escape(&s.version),
                human::duration(s.uptime_s)
            ),
        ),
        ("state", human::escape(&s.state_dir)),
        ("kernel", human::escape(&s.kernel)),
        ("probes", probes.join("\n")),
        ("shortcuts", shortcuts.collect::<Vec<_>>().join("\n")),
        ("runc", tool(&s.runc)),
        ("criu", tool(&s.criu)),
        (
            "store",
            format!(
                "{}, {}; {}, {}{}",
                human::escape(&store.endpoint),
                if store.ready { "ready" } else { "not ready" },
                human::count(store.chunks, "chunk", "chunks"),
                human::size(store.chunk_bytes),
                match store.copies {
                    Some(copies) => format!(", each on {}", human::count(copies, "node", "nodes")),
                    None => String::new(),
                }
            ),
        ),
        (
            "sandboxes",
            format!(
                "{} running of {}{}",
                s.sandboxes_running,
                s.sandboxes_total,
                match store.logical_bytes {
                    0 => String::new(),
                    bytes => format!("; {} if they shared nothing", human::size(bytes)),
                }
            ),
        ),
        ("warnings", warnings.join("\n")),
    ])
}
