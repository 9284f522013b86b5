//! `run -it` and `exec -it` on a real terminal, while their sandbox dies and comes back.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};

use rustix::fs::{Mode, OFlags};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, stdout_of};
use tidepool_cluster_tests::{Fleet, TestHost, program, wait_until};

const OTHER_SCREEN: &str = "\x1b[?1049h";
const NORMAL_SCREEN: &str = "\x1b[?1049l";

/// The command line on a pseudo-terminal.
struct Terminal {
    child: Child,
    keyboard: File,
    /// The output after the text of the last `expect`.
    unread: Arc<Mutex<String>>,
}

impl Terminal {
    fn open(host: &TestHost, line: &str) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC);
        let master = master.unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let device = rustix::fs::open(name, flags, Mode::empty()).unwrap();
        let stdio = || device.try_clone().unwrap();
        let mut command = Command::new(program("tidepool"));
        command.env_remove("TIDEPOOL_HOSTS").env("TERM", "xterm");
        command
            .arg("--socket")
            .arg(host.socket())
            .args(line.split(' '));
        command.stdin(stdio()).stdout(stdio()).stderr(stdio());
        let terminal = Self {
            child: command.spawn().unwrap(),
            keyboard: master.into(),
            unread: Arc::default(),
        };
        let (mut screen, unread) = (
            terminal.keyboard.try_clone().unwrap(),
            terminal.unread.clone(),
        );
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(n @ 1..) = screen.read(&mut buffer) {
                unread
                    .lock()
                    .unwrap()
                    .push_str(&String::from_utf8_lossy(&buffer[..n]));
            }
        });
        terminal
    }

    fn type_line(&mut self, line: &str) {
        write!(self.keyboard, "{line}\r").unwrap();
    }

    fn expect(&self, text: &str) {
        wait_until(&format!("the terminal shows {text:?}"), || {
            let mut unread = self.unread.lock().unwrap();
            let end = unread.find(text).map(|at| at + text.len());
            end.map(|end| unread.replace_range(..end, "")).is_some()
        });
    }

    /// Sets a variable of the shell, switches the screen as an editor does, and saves both.
    fn begin_work(&mut self, host: &TestHost) {
        self.expect("# ");
        self.type_line(r"mark=$((6 * 7)); printf '\033[?1049h'");
        self.expect(OTHER_SCREEN);
        host.cli(["checkpoint", "create", "box"]).json();
    }

    fn expect_same_shell(&mut self) {
        for text in [NORMAL_SCREEN, "attached again", OTHER_SCREEN] {
            self.expect(text);
        }
        self.type_line("echo mark is $mark");
        self.expect("mark is 42");
    }

    fn finish(&mut self) -> Option<i32> {
        wait_until("the command line ends", || {
            self.child.try_wait().unwrap().is_some()
        });
        self.child.wait().unwrap().code()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the terminal shows: {:?}", self.unread);
        }
    }
}

#[test]
fn terminal_of_run_outlives_restores_and_a_restart_of_the_daemon() {
    let mut host = TestHost::new();
    let line = "run -it --rm --name box -e COLOUR=green --network none small bash";
    let mut terminal = Terminal::open(&host, line);
    terminal.begin_work(&host);
    assert_eq!(stdout_of(&host.exec("box", "echo $COLOUR")), "green\n");

    host.kill_and_restore("box");
    terminal.expect_same_shell();
    host.cli(["restore", "box", "--force"]).json();
    terminal.expect_same_shell();
    host.kill();
    host.start();
    terminal.expect_same_shell();

    terminal.type_line("exit 7");
    terminal.expect(NORMAL_SCREEN);
    assert_eq!(terminal.finish(), Some(7));
    assert_eq!(host.cli(["inspect", "box"]).code, EXIT_NOT_FOUND);
    check_background_command(&host);
}

fn check_background_command(host: &TestHost) {
    host.cli(["run", "-d", "--name=db", "small", "sleep", "999"])
        .json();
    assert_eq!(host.cli(["exec", "-d", "db", "no-such-program"]).code, 127);
    assert_eq!(
        host.cli(["exec", "-d", "db", "true"]).json()["started"],
        true
    );
    host.cli(["stop", "db"]).json();
    assert_eq!(host.cli(["ps"]).json(), serde_json::json!([]));
    host.cli(["start", "db"]).json();
    assert_eq!(stdout_of(&host.exec("db", "pgrep -c sleep")), "1\n");
    host.cli(["rm", "-f", "db"]).json();
    host.create("db");
}

#[test]
#[ignore = "needs three hosts and a failover: ops/test --long"]
fn terminal_follows_its_sandbox_to_another_host() {
    let mut fleet = Fleet::new(3);
    fleet
        .host(0)
        .cli(["sandbox", "create", "box", "small", "--host=host-0"])
        .json();
    let mut terminal = Terminal::open(fleet.host(1), "exec -it box bash");
    terminal.begin_work(fleet.host(1));
    fleet.kill_machine(0);
    terminal.expect_same_shell();
    terminal.type_line("exit 7");
    assert_eq!(terminal.finish(), Some(7));
}
