//! HTTP requests for servers inside sandboxes. As at E2B, a sandbox's id is all that they need,
//! unless its ports are private. [`route_to_port`] sees every request before the other routes.

use std::io;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::http::Version;
use axum::middleware::Next;
use axum::response::Response;
use futures::StreamExt;
use tidepool_host_client::{Connection, calls};
use tidepool_proto::Epoch;

use crate::admission::{Holder, find_team_of, remove_api_key};
use crate::commit::{CommitGroup, commit_state};
use crate::durable_ports::DurablePorts;
use crate::error::{Code, Error, Result, allow};
use crate::gateway::{Gateway, find_header, is_same_secret};
use crate::record::Record;
use crate::sandbox::Sandbox;

/// The port of E2B's services for processes and files, which the gateway answers itself.
pub const ENVD_PORT: u16 = 49983;
/// The port at which E2B's interpreter runs code.
const INTERPRETER_PORT: u16 = 49999;
/// No sandbox has a shorter id. The host would take one for a prefix, and search the store.
const MIN_ID: usize = 16;
const TRAFFIC_TOKEN: &str = "e2b-traffic-access-token";

/// Finds the sandbox and port of a request: in the SDKs' headers, or in the name `PORT-ID.DOMAIN`.
pub(crate) fn find_target(headers: &HeaderMap) -> Option<(&str, u16)> {
    if let Some(id) = find_header(headers, "E2b-Sandbox-Id") {
        let port = find_header(headers, "E2b-Sandbox-Port");
        return Some((id, port.map_or(Ok(ENVD_PORT), str::parse).ok()?));
    }
    let (label, _) = find_header(headers, "Host")?.split_once('.')?;
    let (port, id) = label.split_once('-')?;
    id.starts_with("e2b").then_some((id, port.parse().ok()?))
}

/// Passes a request to a server inside a sandbox, if it is meant for one.
pub(crate) async fn route_to_port(
    State(gateway): State<Arc<Gateway>>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let Some((id, port)) = find_target(request.headers()).filter(|(_, port)| *port != ENVD_PORT)
    else {
        return Ok(next.run(request).await);
    };
    let gateway = match find_team_of(id) {
        // A read-only token, or one that is revoked by now, has seen the sandbox's id too.
        Some(team) if port == INTERPRETER_PORT => {
            let path = request.uri().path();
            admit_to_interpreter(&gateway, (team, id), path, request.headers()).await?
        }
        Some(team) => gateway.act_for(team, None),
        None => gateway,
    };
    let sandbox = Sandbox::new(&gateway, id)?;
    if id.len() < MIN_ID {
        return Err(sandbox.describe_absence(Code::NotRunning));
    }
    let token = find_header(request.headers(), TRAFFIC_TOKEN).map(String::from);
    let record = sandbox
        .wake_if(|record| check_token(&sandbox, record, token.as_deref()))
        .await?;
    let headers = request.headers_mut();
    if record.network.is_private() || gateway.team().is_some() {
        headers.remove(TRAFFIC_TOKEN);
    }
    if let Some(masked) = record.network.mask_host(port)
        && let Some(own) = headers.insert("host", masked.parse().map_err(Error::invalid)?)
    {
        headers.insert("x-forwarded-host", own);
    }
    let call = calls::open_port(&sandbox.id, port);
    let opened = allow(Code::NotFound, sandbox.ask(call).await)?;
    let closed = || {
        Code::NotRunning.because(format!(
            "the sandbox runs, but its port is not open: {port}"
        ))
    };
    let server = Connection::over_port(opened.ok_or_else(closed)?).await?;

    remove_api_key(&gateway, request.headers_mut());
    // Older releases took any metadata.
    let chosen = DurablePorts::from_metadata(&record.metadata).unwrap_or_default();
    if !(chosen.as_ref().unwrap_or(&gateway.config.durable_ports)).contains(port) {
        return Ok(server.relay(request).await?.map(Body::new));
    }
    // Read after the connection is open, which a later restore would break.
    let epoch = sandbox.read_info().await?.epoch;
    let response = server.relay(request).await?.map(Body::new);
    hold_end(response, sandbox, epoch).await
}

/// Admits a member of a team to the interpreter of its sandbox. The JavaScript SDK shows no access
/// token in its calls for contexts, but it does show the traffic token.
async fn admit_to_interpreter(
    gateway: &Arc<Gateway>,
    (team, sandbox): (&str, &str),
    path: &str,
    headers: &HeaderMap,
) -> Result<Arc<Gateway>> {
    let refusal = match Holder::prove(gateway, sandbox, headers) {
        Ok(holder) => return holder.admit(gateway, true).await,
        Err(refusal) => refusal,
    };
    let Some(sent) = find_header(headers, TRAFFIC_TOKEN).filter(|_| is_about_contexts(path)) else {
        return Err(refusal);
    };
    let of_team = gateway.act_for(team, None);
    match sent.split_once('.') {
        Some((token_id, _))
            if is_same_secret(sent, &of_team.derive_contexts_token(token_id, sandbox)) =>
        {
            Holder { sandbox, token_id }.admit(gateway, true).await
        }
        // The traffic token of a sandbox with private ports is the same for all members.
        None if is_same_secret(sent, &of_team.derive_traffic_token(sandbox)) => Ok(of_team),
        _ => Err(refusal),
    }
}

/// Returns whether a path lists, creates, removes or restarts contexts. None of these runs code.
fn is_about_contexts(path: &str) -> bool {
    let is_id = |id: &str| (id.bytes()).all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    match Vec::from_iter(path.split('/'))[..] {
        ["", "contexts"] => true,
        ["", "contexts", id] | ["", "contexts", id, "restart"] => is_id(id),
        _ => false,
    }
}

fn check_token(sandbox: &Sandbox, record: &Record, token: Option<&str>) -> Result<()> {
    let is_right =
        |token| is_same_secret(token, &sandbox.gateway.derive_traffic_token(&sandbox.id));
    if record.network.is_private() && !token.is_some_and(is_right) {
        return Err(Code::Denied.because(format!("this sandbox's ports need its {TRAFFIC_TOKEN}")));
    }
    Ok(())
}

/// Lets a response stream, but keeps its end from the client until a checkpoint is committed.
async fn hold_end(mut response: Response, sandbox: Sandbox, epoch: Epoch) -> Result<Response> {
    if response.status().is_informational() {
        return Ok(response);
    }
    // In HTTP/1.0, a response that breaks off may look whole.
    *response.version_mut() = Version::HTTP_11;
    let length = response.body().size_hint().exact();
    if length == Some(0) {
        commit_response(&sandbox, epoch).await?;
        return Ok(response);
    }
    Ok(response.map(|body| {
        let start = Some((body.into_data_stream(), length, sandbox));
        Body::from_stream(futures::stream::try_unfold(
            start,
            move |state| async move {
                let Some((mut pieces, left, sandbox)) = state else {
                    return Ok::<_, io::Error>(None);
                };
                let piece = pieces.next().await.transpose().map_err(io::Error::other)?;
                let len = piece.as_ref().map_or(0, |piece| piece.len() as u64);
                let left = left.map(|left| left.saturating_sub(len));
                match piece {
                    Some(piece) if left != Some(0) => {
                        Ok(Some((piece, Some((pieces, left, sandbox)))))
                    }
                    last => {
                        drop(pieces);
                        let committed = commit_response(&sandbox, epoch).await;
                        committed.map_err(|e| io::Error::other(e.message))?;
                        Ok(last.map(|piece| (piece, None)))
                    }
                }
            },
        ))
    }))
}

async fn commit_response(sandbox: &Sandbox, epoch: Epoch) -> Result<()> {
    let group = CommitGroup::join(sandbox, "ports");
    if group.commit(epoch, commit_state(sandbox)).await? {
        return Ok(());
    }
    Err(Code::Unavailable.because("the sandbox was restored, and may lack this request's effects"))
}
