//! A container of runc alone, which nothing freezes, dumps or restores. Tests compare the results
//! of programs in a sandbox with their results here.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

/// The default of container engines, which the commands of a sandbox have too.
const CAPABILITIES: &str = "AUDIT_WRITE CHOWN DAC_OVERRIDE FOWNER FSETID KILL MKNOD \
    NET_BIND_SERVICE NET_RAW SETFCAP SETGID SETPCAP SETUID SYS_CHROOT";
/// The shell reaps orphans while it waits for `cat`. Both end with the test, even a killed one.
const INIT: &str = "echo ready; cat; exit";
/// Runs in the bundle, in a mount namespace of its own.
const LAUNCH: &str = r#"umask 022; mkdir upper work rootfs
    mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=work" overlay rootfs
    exec "$0" --root state run "$2""#;

/// A running container with only a loopback network. Dropping it removes it.
pub struct PlainContainer {
    bundle: tempfile::TempDir,
    name: String,
    runc: Child,
    root: PathBuf,
}

impl PlainContainer {
    /// Starts a container on an overlay above `rootfs`, which stays as it is.
    pub fn start(rootfs: &Path) -> Self {
        let bundle = tempfile::TempDir::with_prefix_in("tp-plain-", "/var/tmp").expect("a bundle");
        let name = bundle.path().file_name().expect("a name");
        let name = name.to_string_lossy().into_owned();
        let config = build_config(&name).to_string();
        fs::write(bundle.path().join("config.json"), config).expect("written");
        let runc = Command::new("unshare")
            .args(["--mount", "--propagation", "private", "sh", "-ec", LAUNCH])
            .arg(find_runc())
            .arg(rootfs.canonicalize().expect("the root exists"))
            .arg(&name)
            .current_dir(bundle.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare runs");
        let mut this = Self {
            root: format!("/proc/{}/cwd/rootfs", runc.id()).into(),
            bundle,
            name,
            runc,
        };
        let said = BufReader::new(this.runc.stdout.as_mut().expect("piped"));
        let first = said.lines().next().and_then(Result::ok);
        assert_eq!(first.as_deref(), Some("ready"), "runc started no container");
        this
    }

    /// Prepares a command that runs inside, as root in `/`. It ends once its output is closed.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(find_runc());
        command.arg("--root").arg(self.bundle.path().join("state"));
        command.args(["exec", &self.name]).args(arguments);
        command.stdin(Stdio::null());
        command
    }

    /// Returns the path by which the test reaches the container's files.
    pub fn root(&self) -> &Path {
        &self.root
    }
}

impl Drop for PlainContainer {
    fn drop(&mut self) {
        // This closes the input of init first.
        let _ = self.runc.wait();
    }
}

/// Finds the runc that the daemons of tests use.
pub fn find_runc() -> PathBuf {
    let path_of = |variable| std::env::var_os(variable).map(PathBuf::from);
    let home = path_of("HOME").map(|home| home.join(".cache/tidepool"));
    let cache = path_of("TIDEPOOL_CACHE").or(home);
    let installed = cache.map(|cache| cache.join("runc/runc"));
    let found = path_of("TIDEPOOL_RUNC").or(installed.filter(|path| path.exists()));
    found.unwrap_or_else(|| "runc".into())
}

fn build_config(name: &str) -> Value {
    let capabilities = Vec::from_iter(CAPABILITIES.split(' ').map(|name| format!("CAP_{name}")));
    let mounts = [
        ("/proc", "proc", "nosuid,noexec,nodev"),
        ("/dev", "tmpfs", "nosuid,mode=755"),
        ("/dev/pts", "devpts", "ptmxmode=0666,mode=0620,gid=5"),
        ("/dev/shm", "tmpfs", "nosuid,noexec,nodev,mode=1777"),
        ("/sys", "sysfs", "nosuid,noexec,nodev,ro"),
    ];
    let mounts = mounts.map(|(point, kind, options)| {
        let options = Vec::from_iter(options.split(','));
        json!({"destination": point, "type": kind, "source": kind, "options": options})
    });
    let namespaces = ["pid", "ipc", "uts", "mount", "network"].map(|kind| json!({"type": kind}));
    json!({
        "ociVersion": "1.0.2",
        "process": {
            "user": {"uid": 0, "gid": 0, "umask": 0o022},
            "args": ["sh", "-c", INIT],
            "env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
            "cwd": "/",
            "capabilities": {
                "bounding": capabilities,
                "effective": capabilities,
                "permitted": capabilities,
            },
        },
        "root": {"path": "rootfs"},
        // The name that `/etc/hosts` has in the roots of `ops/rootfs`.
        "hostname": "sandbox",
        "mounts": mounts,
        "linux": {
            "cgroupsPath": format!("/{name}"),
            "namespaces": namespaces,
            "resources": {"devices": [{"allow": false, "access": "rwm"}]},
            "readonlyPaths": ["/proc/sys", "/proc/sysrq-trigger"],
        },
    })
}
