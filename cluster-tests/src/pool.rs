//! Lends running hosts and clusters to one test after another, so that tests share their starts.
//!
//! Nextest runs each test in its own process. So a *lender*, `tidepool-test-lender`, owns each host
//! or cluster, and outlives the test that has started it. `ops/test` names the directory of the
//! lenders in `TIDEPOOL_TEST_POOL`; without it, each test starts its own daemons.
//!
//! | file in that directory | purpose |
//! |---|---|
//! | `open` | lenders end when it is gone |
//! | `lenders` | each lender holds a shared lock, so an exclusive lock waits for their end |
//! | `KIND-N.lock` | the test that holds it may use the lender at `KIND-N.sock` |

use std::fs::{self, File};
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::ops::Deref;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tidepool_testing::cpu_times::{charge_running_test, measure_tree};
use tidepool_testing::has_happened_within;

use crate::cleanup::remove_all_but_the_image;
use crate::{TestHost, program, wait_until};

/// An idle daemon uses CPU too. After this time, it has cost about as much as a new start.
const IDLE_TIME: Duration = Duration::from_secs(20);
const POLL: Duration = Duration::from_millis(20);
/// A test sends this if it has passed. After a failure, no other test gets its daemons.
const PASSED: &[u8] = b"+";

/// A host or a cluster, as its lender sees it.
pub trait Lendable {
    /// Tells a test how to reach it.
    fn describe(&self) -> Value;
    /// Is called again and again while a test has it.
    fn serve(&mut self) {}
    /// Removes what a test has left. Returns whether another test can have it.
    fn reset(&mut self) -> bool;
}

impl Lendable for TestHost {
    fn describe(&self) -> Value {
        self.dir().to_string_lossy().into()
    }

    fn reset(&mut self) -> bool {
        remove_all_but_the_image(self).is_some()
    }
}

/// A host with the image `small` and no sandboxes, whose daemon other tests have used before.
///
/// A test can neither end nor configure the daemon. Take [`TestHost::new`] also if the test depends
/// on the store's contents, or on the log, the events or the conditions of the host.
pub struct SharedHost {
    host: TestHost,
    _loan: Option<Loan>,
}

impl SharedHost {
    pub fn borrow() -> Self {
        let loan = Loan::take("host");
        let dir = loan.as_ref().and_then(|loan| loan.description.as_str());
        Self {
            host: dir.map_or_else(TestHost::new, |dir| TestHost::of_lender(dir.into())),
            _loan: loan,
        }
    }
}

impl Deref for SharedHost {
    type Target = TestHost;

    fn deref(&self) -> &TestHost {
        &self.host
    }
}

/// The sole use of a lender's host or cluster, until this is dropped.
pub(crate) struct Loan {
    pub(crate) description: Value,
    lender: UnixStream,
    _slot: File,
}

impl Loan {
    /// Takes an idle lender of this kind, or starts one. Returns `None` if there is no pool.
    pub(crate) fn take(kind: &str) -> Option<Self> {
        let pool = PathBuf::from(std::env::var_os("TIDEPOOL_TEST_POOL")?);
        let (path, slot) = (0..).find_map(|n| {
            let path = pool.join(format!("{kind}-{n}"));
            let slot = File::create(path.with_extension("lock")).expect("a lock file");
            slot.try_lock().ok().map(|()| (path, slot))
        })?;
        let (lender, description) =
            ask_lender(&path.with_extension("sock")).unwrap_or_else(|| start_lender(kind, &path));
        Some(Self {
            description,
            lender,
            _slot: slot,
        })
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = self.lender.write_all(PASSED);
        }
        let _ = self.lender.shutdown(std::net::Shutdown::Write);
        // After its reset, the lender tells the CPU time that this test has cost it.
        let mut used_ms = String::new();
        let _ = self.lender.read_to_string(&mut used_ms);
        charge_running_test(Duration::from_millis(used_ms.parse().unwrap_or(0)));
    }
}

fn ask_lender(socket: &Path) -> Option<(UnixStream, Value)> {
    let lender = UnixStream::connect(socket).ok()?;
    let line = BufReader::new(&lender).lines().next()?.ok()?;
    Some((lender, serde_json::from_str(&line).ok()?))
}

fn start_lender(kind: &str, path: &Path) -> (UnixStream, Value) {
    let (socket, log) = (path.with_extension("sock"), path.with_extension("log"));
    let _ = fs::remove_file(&socket);
    // The timer reaps the orphans of the lender, so that their CPU time can be found.
    let mut timer = Command::new(program("tidepool-test-timer"));
    timer.arg(program("tidepool-test-lender"));
    timer.arg(kind).arg(&socket).process_group(0);
    timer.env_remove("TIDEPOOL_TEST_CPU_TIMES");
    timer.stdin(Stdio::null()).stdout(Stdio::null());
    timer.stderr(File::create(&log).expect("a log file"));
    let mut timer = timer.spawn().expect("the lender starts");
    let mut answer = None;
    wait_until("the lender answers", || {
        answer = ask_lender(&socket);
        answer.is_some() || timer.try_wait().expect("a child").is_some()
    });
    answer.unwrap_or_else(|| panic!("{}", fs::read_to_string(log).unwrap_or_default()))
}

/// The work of a lender: starts its daemons, and lends them while tests ask for them.
pub fn lend<T: Lendable>(socket: &Path, start: impl FnOnce() -> T) {
    let lenders = File::create(socket.with_file_name("lenders")).expect("a lock file");
    lenders.lock_shared().expect("the lock");
    let listener = UnixListener::bind(socket).expect("a socket");
    listener.set_nonblocking(true).expect("a socket");
    let mut lent = start();
    let mut charged = Duration::ZERO;
    while let Some(mut test) = wait_for_test(&listener, &socket.with_file_name("open")) {
        let is_reusable = serve_test(&mut test, &mut lent) && lent.reset();
        let used = measure_tree(std::os::unix::process::parent_id());
        let _ = write!(test, "{}", used.saturating_sub(charged).as_millis());
        charged = used;
        if !is_reusable {
            break;
        }
    }
    // The next test starts another lender, and need not wait for the end of these daemons.
    drop(listener);
}

fn wait_for_test(listener: &UnixListener, open: &Path) -> Option<UnixStream> {
    let mut test = None;
    has_happened_within(IDLE_TIME, || {
        test = listener.accept().ok();
        test.is_some() || !open.exists()
    });
    Some(test?.0)
}

/// Returns at the end of the test, and tells whether it has passed.
fn serve_test(test: &mut UnixStream, lent: &mut impl Lendable) -> bool {
    let _ = writeln!(test, "{}", lent.describe());
    test.set_read_timeout(Some(POLL)).expect("a socket");
    loop {
        match test.read(&mut [0]) {
            Err(e) if matches!(e.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                lent.serve();
            }
            read => return read.is_ok_and(|count| count == PASSED.len()),
        }
    }
}
