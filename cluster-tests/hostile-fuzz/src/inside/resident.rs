//! A long-lived process in the well-behaved sandbox. `neighbour.rs` changes its memory in some
//! turns, and compares it with a copy on the host.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tidepool_cluster_tests::random::Random;

/// First argument of the program when it is to start, be or change a resident process.
pub(crate) const FLAG: &str = "--tp-resident";

const BYTES: usize = 4 << 20;
/// Bytes that one change touches.
const CHANGED: usize = 64 << 10;
/// Only to end a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// The memory of a resident process, or the copy with which it is compared.
pub(crate) struct Memory(Vec<u8>);

impl Memory {
    pub(crate) fn new() -> Self {
        Self(vec![0; BYTES])
    }

    pub(crate) fn change(&mut self, seed: u64) {
        let mut random = Random::new(seed);
        let start = random.below((BYTES - CHANGED) as u64) as usize;
        random.fill(&mut self.0[start..start + CHANGED]);
    }

    pub(crate) fn hash(&self) -> String {
        blake3::hash(&self.0).to_hex().to_string()
    }
}

/// Runs `start`, `serve` or `change SEED`.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    match words[..] {
        ["start"] => start(),
        ["serve"] => serve(),
        ["change", seed] => {
            println!("{}", request_change(seed)?);
            Ok(())
        }
        _ => bail!("a resident process can start, serve or change"),
    }
}

fn address() -> Result<SocketAddr> {
    Ok(SocketAddr::from_abstract_name("tp-resident")?)
}

/// Starts the resident process and waits until it serves.
fn start() -> Result<()> {
    let program = std::env::current_exe()?;
    let mut command = Command::new(program);
    command.args([FLAG, "serve"]).process_group(0);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.spawn()?;
    let asking = UnixDatagram::unbound()?;
    while asking.connect_addr(&address()?).is_err() {
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Changes its memory by each seed that it receives, and answers with the hash of all of it.
fn serve() -> Result<()> {
    let socket = UnixDatagram::bind_addr(&address()?)?;
    let (mut memory, mut seed) = (Memory::new(), [0; 8]);
    loop {
        let (_, sender) = socket.recv_from(&mut seed)?;
        memory.change(u64::from_le_bytes(seed));
        socket.send_to_addr(memory.hash().as_bytes(), &sender)?;
    }
}

fn request_change(seed: &str) -> Result<String> {
    let seed: u64 = seed.parse()?;
    let name = format!("tp-request-{}", std::process::id());
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    socket.set_read_timeout(Some(HANG_TIMEOUT))?;
    socket
        .send_to_addr(&seed.to_le_bytes(), &address()?)
        .context("the resident process is gone")?;
    let mut answer = [0; 100];
    let length = socket
        .recv(&mut answer)
        .context("the resident process does not answer")?;
    Ok(String::from_utf8_lossy(&answer[..length]).into_owned())
}
