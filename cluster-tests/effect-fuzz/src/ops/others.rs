//! Changes to the state of another process, which may be sleeping. `Held::operate` passes the
//! `other` lines of a script here.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixDatagram;
use std::sync::atomic::AtomicU8;

use anyhow::{Context, Result, bail, ensure};

use super::own::{FIRST_PORT, limit_core_size};
use crate::script::SLOTS;

/// The target of writes from other processes. All are forks, so its address is the same in each.
static POKED: AtomicU8 = AtomicU8::new(0);

pub(super) fn operate(pids: &[i32; SLOTS], words: &[&str]) -> Result<()> {
    let word = |i: usize| words.get(i).copied().context("too few words");
    let number = |i: usize| -> Result<u64> { Ok(word(i)?.parse()?) };
    let pid = || -> Result<i32> {
        let pid = pids.get(number(1)? as usize).copied().unwrap_or(0);
        ensure!(pid > 0, "nobody there");
        Ok(pid)
    };
    match word(0)? {
        // The signal is blocked in all processes, so it stays pending.
        "signal" => call_checked(|pid| send_signal(pid, libc::SIGUSR1), pid()?),
        "nice" => {
            let (who, nice) = (pid()? as u32, number(2)? as i32 % 19);
            // SAFETY: no pointers.
            let answer = unsafe { libc::setpriority(libc::PRIO_PROCESS, who, nice) };
            ensure!(answer == 0, "{}", std::io::Error::last_os_error());
            Ok(())
        }
        "limit" => limit_core_size(pid()?, number(2)?),
        "score" => Ok(fs::write(
            format!("/proc/{}/oom_score_adj", pid()?),
            format!("{}", number(2)? % 1000),
        )?),
        "poke" => {
            let memory = fs::File::options()
                .write(true)
                .open(format!("/proc/{}/mem", pid()?))?;
            Ok(memory.write_all_at(&[number(2)? as u8], POKED.as_ptr() as u64)?)
        }
        "datagram" => {
            UnixDatagram::unbound()?.send_to(&[number(2)? as u8], word(1)?)?;
            Ok(())
        }
        "connect" => {
            let mut stream = TcpStream::connect(("127.0.0.1", FIRST_PORT + number(1)? as u16))?;
            Ok(stream.write_all(b"hello")?)
        }
        other => bail!("no such operation on others: {other}"),
    }
}

fn call_checked(what: impl Fn(i32) -> i32, pid: i32) -> Result<()> {
    ensure!(what(pid) == 0, "{}", std::io::Error::last_os_error());
    Ok(())
}

fn send_signal(pid: i32, signal: i32) -> i32 {
    // SAFETY: no pointers.
    unsafe { libc::kill(pid, signal) }
}
