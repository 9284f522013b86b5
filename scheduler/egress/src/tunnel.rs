//! Connections whose bytes pass unread.

use std::io;

use rustix::net::{Shutdown, shutdown};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tidepool_proto::api::egress::{WriteInfo, WriteState};
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::book::Admission;
use crate::entry::Entry;
use crate::ledger::Ticket;
use crate::proxy::EgressProxy;
use crate::refusal::Refusal;
use crate::rules::Treatment;
use crate::target::Destination;

const PIPE_BYTES: usize = 512 << 10;

/// Allows a connection that may write unseen. A sandbox with a ledger gets an entry for it.
pub(crate) async fn admit_tunnel(
    proxy: &EgressProxy,
    to: &Destination,
) -> Result<Option<Ticket>, Refusal> {
    proxy.judge(to)?;
    match proxy.treatment() {
        Treatment::Pass => return Ok(None),
        Treatment::Record => {}
        Treatment::Defer | Treatment::Reject => {
            let text = format!(
                "the sandbox may send no writes, so only plain requests of HTTP/1 can reach {to}"
            );
            return Err(Refusal::of_write("rejected", text));
        }
    }
    let info = WriteInfo {
        method: "TCP".into(),
        host: to.host(),
        port: to.address.port(),
        state: WriteState::Opaque,
        ..proxy.keeper.describe_moment()
    };
    let (ledger, new) = (
        &proxy.ledger,
        Entry {
            info,
            ..Entry::default()
        },
    );
    let (admission, ticket) = ledger
        .admit(new, || proxy.treatment() == Treatment::Record)
        .await?;
    if let Admission::New(entry) = admission {
        ledger.commit_intent(&entry, &[]).await?;
        ledger.edit_in_memory(ticket.number, |entry| {
            entry.delivered_in = proxy.keeper.epoch()
        });
    }
    Ok(Some(ticket))
}

/// Passes bytes both ways within the kernel, until both sides have closed.
pub(crate) async fn join_sockets(a: &TcpStream, b: &TcpStream) -> io::Result<()> {
    let (there, back) = tokio::join!(pass_bytes(a, b), pass_bytes(b, a));
    there.and(back)
}

/// A failure ends only this direction: a server may refuse an upload and still send its reason.
async fn pass_bytes(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let passed = splice_all(from, to).await;
    let _ = shutdown(to, Shutdown::Write);
    passed
}

async fn splice_all(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (outlet, inlet) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    // A smaller pipe is only slower.
    let _ = fcntl_setpipe_size(&inlet, PIPE_BYTES);
    let flags = SpliceFlags::MOVE | SpliceFlags::NONBLOCK;
    loop {
        let fill = || Ok(splice(from, None, &inlet, None, PIPE_BYTES, flags)?);
        let mut left = from.async_io(Interest::READABLE, fill).await?;
        if left == 0 {
            return Ok(());
        }
        while left > 0 {
            let drain = || Ok(splice(&outlet, None, to, None, left, flags)?);
            let moved = to.async_io(Interest::WRITABLE, drain).await?;
            left -= moved;
        }
    }
}
