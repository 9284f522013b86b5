//! The port of `ssh -R`. The host's API can only connect into a sandbox, so each caller of the port
//! is joined with a connection that `tidepool ssh` makes to a second, temporary port.
//!
//! The first line of the output is the number of the port. Each later line names a temporary one.

use rustix::event::{PollFd, PollFlags, Timespec};
use std::io::{self, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

/// How long a caller waits for the connection from outside.
const JOIN_TIME: Timespec = Timespec {
    tv_sec: 30,
    tv_nsec: 0,
};
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

pub(super) fn listen(port: u16) -> io::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    let port = listener.local_addr()?.port();
    // As with sshd, one loopback address is enough: the kernel may lack IPv6.
    if let Ok(second) = TcpListener::bind((Ipv6Addr::LOCALHOST, port)) {
        thread::Builder::new().spawn(move || accept_callers(&second))?;
    }
    writeln!(io::stdout(), "{port}")?;
    accept_callers(&listener)
}

fn accept_callers(listener: &TcpListener) -> ! {
    loop {
        let accepted = listener.accept().and_then(|(caller, _)| {
            let temporary = open_temporary_port()?;
            thread::Builder::new().spawn(move || join(&caller, temporary))
        });
        if accepted.is_err() {
            // Descriptors or threads have run out. They come back when connections end.
            thread::sleep(FAILURE_PAUSE);
        }
    }
}

fn open_temporary_port() -> io::Result<TcpListener> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    writeln!(io::stdout(), "{}", listener.local_addr()?.port())?;
    Ok(listener)
}

fn join(caller: &TcpStream, temporary: TcpListener) -> io::Result<()> {
    let wait = || {
        let mut polled = [PollFd::new(&temporary, PollFlags::IN)];
        rustix::event::poll(&mut polled, Some(&JOIN_TIME))
    };
    if rustix::io::retry_on_intr(wait)? == 0 {
        return Ok(());
    }
    let (outside, _) = temporary.accept()?;
    drop(temporary);
    thread::scope(|scope| {
        thread::Builder::new().spawn_scoped(scope, || pass_on(caller, &outside))?;
        pass_on(&outside, caller);
        Ok(())
    })
}

fn pass_on(mut from: &TcpStream, mut to: &TcpStream) {
    let _ = to.set_nodelay(true);
    let how = match io::copy(&mut from, &mut to) {
        Ok(_) => Shutdown::Write,
        Err(_) => Shutdown::Both,
    };
    let _ = to.shutdown(how);
}
