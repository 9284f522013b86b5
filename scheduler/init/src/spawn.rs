//! The start of a job: its user, environment and streams, then fork and exec. `server` calls it.

use crate::job_options::{USER_PREFIX, is_option, is_service};
use crate::limits::{Limit, list_limits};
use crate::parent::{self, OWN_PATH};
use crate::users::{self, Identity};
use crate::{own_size, remains, sys};
use std::ffi::{CString, OsString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use tidepool_init::WITHOUT_LOGIN;
use tidepool_init::message::{ErrorKind, SpawnRequest};

const DEFAULT_PATH: &[u8] = b"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The sandbox's defaults for jobs.
pub(crate) struct Defaults {
    pub(crate) user: Option<String>,
    pub(crate) cwd: Option<Vec<u8>>,
    pub(crate) env: Vec<Vec<u8>>,
}

/// A forked job: its process and our ends of its streams.
pub(crate) struct Spawned {
    /// The child of init. It is the job's parent if [`Report::Pid`] comes.
    pub(crate) pid: libc::pid_t,
    /// The working directory, for error messages.
    pub(crate) cwd: String,
    /// Init runs this program itself, as its file tool.
    pub(crate) is_own_program: bool,
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: OwnedFd,
    /// Absent for a job on a terminal, whose output is one stream.
    pub(crate) stderr: Option<OwnedFd>,
    /// Carries [`Report`]s of eight bytes each, and ends once the program runs.
    pub(crate) start_report: OwnedFd,
}

/// The answer to a refused spawn.
pub(crate) struct Refusal {
    pub(crate) kind: ErrorKind,
    pub(crate) text: String,
}

impl Refusal {
    fn invalid(text: &str) -> Self {
        Self {
            kind: ErrorKind::Invalid,
            text: text.into(),
        }
    }

    fn failed(text: String) -> Self {
        Self {
            kind: ErrorKind::SpawnFailed,
            text,
        }
    }
}

/// A step between fork and the new program. The child reports the number of a failed one.
#[derive(Clone, Copy)]
enum Step {
    Session = 0,
    User = 1,
    Directory = 2,
    Streams = 3,
    Exec = 4,
    Limits = 5,
}

/// The wording of each `Step` in error messages, indexed by its number.
const STEP_TEXTS: [&str; 6] = [
    "create the session of",
    "set the user of",
    "enter the working directory of",
    "set up the streams of",
    "run",
    "set the limits of",
];

/// A failed step in the child, and its errno.
pub(crate) struct StartFailure {
    step: u32,
    errno: i32,
}

/// A message of a new job to init.
pub(crate) enum Report {
    Pid(libc::pid_t),
    Failure(StartFailure),
}

/// Stands in place of a step in a [`Report::Pid`].
const PID_MARK: u32 = u32::MAX;

impl Report {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let (step, value) = bytes.split_at_checked(4)?;
        let value = i32::from_le_bytes(value.get(..4)?.try_into().ok()?);
        Some(match u32::from_le_bytes(step.try_into().ok()?) {
            // Init signals this pid, so it must not stand for several processes, or for init.
            PID_MARK if value > 1 => Self::Pid(value),
            step => Self::Failure(StartFailure { step, errno: value }),
        })
    }
}

impl StartFailure {
    pub(crate) fn kind(&self) -> ErrorKind {
        match (self.step == Step::Exec as u32, self.errno) {
            (true, libc::ENOENT | libc::ENOTDIR) => ErrorKind::ProgramNotFound,
            (true, _) => ErrorKind::ProgramNotExecutable,
            _ if self.step == Step::Directory as u32 => ErrorKind::Invalid,
            (false, _) => ErrorKind::SpawnFailed,
        }
    }

    pub(crate) fn describe(&self, program: &[u8], cwd: &str) -> String {
        let task = STEP_TEXTS
            .get(self.step as usize)
            .copied()
            .unwrap_or("start");
        let why = io::Error::from_raw_os_error(self.errno);
        let program = String::from_utf8_lossy(program);
        if self.step == Step::Directory as u32 {
            // The host knows this refusal by its beginning and its end, so both must fit.
            return format!("cannot {task} {program:.256}: {cwd:.512}: {why}");
        }
        format!("cannot {task} {program}: {why}")
    }
}

fn variable_name(var: &[u8]) -> &[u8] {
    var.split(|b| *b == b'=').next().unwrap_or(var)
}

/// Adds `NAME=value`. An existing variable of that name is overwritten only if `replace` is set.
fn set_variable(env: &mut Vec<Vec<u8>>, var: Vec<u8>, replace: bool) {
    match env
        .iter_mut()
        .find(|v| variable_name(v) == variable_name(&var))
    {
        Some(old) if replace => *old = var,
        Some(_) => {}
        None => env.push(var),
    }
}

fn is_login(request: &SpawnRequest) -> bool {
    !request.env.iter().any(|v| v == WITHOUT_LOGIN.as_bytes())
}

fn build_environment(
    defaults: &Defaults,
    request: &SpawnRequest,
    identity: &Identity,
) -> Vec<Vec<u8>> {
    let mut env = Vec::new();
    let given = defaults.env.iter().chain(&request.env);
    for var in given.filter(|var| !is_option(var)) {
        set_variable(&mut env, var.clone(), true);
    }
    set_variable(&mut env, [b"PATH=", DEFAULT_PATH].concat(), false);
    set_variable(
        &mut env,
        format!("HOME={}", identity.home).into_bytes(),
        false,
    );
    if is_login(request)
        && let Some(name) = &identity.name
    {
        set_variable(&mut env, format!("USER={name}").into_bytes(), false);
        set_variable(&mut env, format!("LOGNAME={name}").into_bytes(), false);
    }
    if request.tty.is_some() {
        set_variable(&mut env, b"TERM=xterm-256color".to_vec(), false);
    }
    if let Some(cpus) = own_size::describe_cpus(&defaults.env) {
        set_variable(&mut env, cpus, false);
    }
    env
}

/// Returns the working directory of a job. A relative one begins in that of the sandbox.
fn resolve_cwd(request: &SpawnRequest, defaults: &Defaults, env: &[Vec<u8>]) -> Vec<u8> {
    let home = env.iter().find_map(|v| v.strip_prefix(b"HOME="));
    let home = String::from_utf8_lossy(home.unwrap_or_default());
    let given = [&defaults.cwd, &request.cwd].into_iter().flatten();
    let expanded = given.map(|dir| OsString::from_vec(users::expand_home(dir, &home)));
    let mut cwd = PathBuf::from("/");
    cwd.extend(expanded);
    cwd.into_os_string().into_vec()
}

/// Lists the paths at which a program may be, in the order of the job's `PATH`.
fn find_candidates(program: &[u8], env: &[Vec<u8>]) -> Vec<Vec<u8>> {
    if program.contains(&b'/') {
        return vec![program.to_vec()];
    }
    let path = env
        .iter()
        .find_map(|v| v.strip_prefix(b"PATH="))
        .unwrap_or(DEFAULT_PATH);
    let dirs = path
        .split(|b| *b == b':')
        .map(|d| if d.is_empty() { &b"."[..] } else { d });
    dirs.map(|d| [d, b"/", program].concat()).collect()
}

fn to_c_strings(list: &[Vec<u8>]) -> Result<Vec<CString>, Refusal> {
    list.iter()
        .map(|s| {
            CString::new(s.clone())
                .map_err(|_| Refusal::invalid("an argument or variable contains a zero byte"))
        })
        .collect()
}

fn to_pointers(list: &[CString]) -> Vec<*const libc::c_char> {
    list.iter()
        .map(|s| s.as_ptr())
        .chain([std::ptr::null()])
        .collect()
}

/// Everything that the child needs, prepared before the fork.
struct ChildPlan {
    programs: Vec<CString>,
    argv: Vec<CString>,
    envp: Vec<CString>,
    /// The arguments of a script without an interpreter line, which `/bin/sh` runs.
    script_arguments: Vec<CString>,
    cwd: CString,
    identity: Identity,
    limits: Vec<Limit>,
    is_service: bool,
    streams: [OwnedFd; 3],
    tty: bool,
    start_report: OwnedFd,
}

/// Starts a job.
pub(crate) fn spawn(request: &SpawnRequest, defaults: &Defaults) -> Result<Spawned, Refusal> {
    let Some(program) = request.argv.first().filter(|p| !p.is_empty()) else {
        return Err(Refusal::invalid("the command is empty"));
    };
    let user = request
        .user
        .as_deref()
        .or(defaults.user.as_deref())
        .unwrap_or("0");
    let mut identity = users::find_user(user).map_err(|why| Refusal::invalid(&why))?;
    if !is_login(request) && !identity.groups.contains(&identity.gid) {
        identity.groups.push(identity.gid);
    }
    let mut env = build_environment(defaults, request, &identity);
    let cwd = resolve_cwd(request, defaults, &env);
    let no_streams = |e| Refusal::failed(format!("cannot create the streams of the job: {e}"));
    let (start_report, report) = sys::pipe().map_err(no_streams)?;
    let (ours, theirs) = create_streams(request, &identity).map_err(no_streams)?;
    let argv = to_c_strings(&request.argv)?;
    // The supervisor of a service has the output and the limits of that service.
    let is_tool = program == OWN_PATH.to_bytes();
    let supervises = is_tool && request.argv.get(1).is_some_and(|word| word == b"supervise");
    let is_own_program = is_tool && !supervises;
    if is_tool {
        let given = defaults.env.iter().chain(&request.env);
        env.extend(given.filter(|var| is_option(var)).cloned());
    }
    // Only root can end all processes of a run.
    if supervises && is_service(&request.env) {
        env.push(format!("{USER_PREFIX}{}", std::mem::take(&mut identity.uid)).into_bytes());
    }
    let plan = ChildPlan {
        programs: to_c_strings(&find_candidates(program, &env))?,
        script_arguments: argv[1..].to_vec(),
        argv,
        envp: to_c_strings(&env)?,
        cwd: CString::new(cwd)
            .map_err(|_| Refusal::invalid("the working directory contains a zero byte"))?,
        identity,
        limits: list_limits(if is_own_program { &[] } else { &defaults.env }),
        is_service: is_service(&request.env),
        streams: theirs,
        tty: request.tty.is_some(),
        start_report: report,
    };
    let pid = sys::fork().map_err(|e| Refusal::failed(format!("cannot fork: {e}")))?;
    if pid == 0 {
        if !is_own_program && parent::fork_job() {
            send_report(&plan, PID_MARK, std::process::id() as i32);
        }
        run_child(&plan);
    }
    let cwd = plan.cwd.to_string_lossy().into_owned();
    drop(plan);
    let [stdin, stdout, stderr] = ours;
    for fd in [
        stdin.as_ref(),
        stdout.as_ref(),
        stderr.as_ref(),
        Some(&start_report),
    ]
    .into_iter()
    .flatten()
    {
        sys::set_nonblocking(fd).map_err(no_streams)?;
    }
    let stdout = stdout.ok_or_else(|| Refusal::failed("the job has no output stream".into()))?;
    Ok(Spawned {
        pid,
        cwd,
        is_own_program,
        stdin,
        stdout,
        stderr,
        start_report,
    })
}

/// Our ends of stdin, stdout and stderr.
type OurEnds = [Option<OwnedFd>; 3];

/// Creates stdin, stdout and stderr of a job and returns our ends and the job's ends.
fn create_streams(
    request: &SpawnRequest,
    identity: &Identity,
) -> io::Result<(OurEnds, [OwnedFd; 3])> {
    if let Some((cols, rows)) = request.tty {
        let (ours, theirs) = sys::open_pty(cols, rows, identity.uid)?;
        let stdin = request.stdin.then(|| ours.try_clone()).transpose()?;
        return Ok((
            [stdin, Some(ours), None],
            [theirs.try_clone()?, theirs.try_clone()?, theirs],
        ));
    }
    let (in_ours, in_theirs) = if request.stdin {
        let (r, w) = sys::pipe()?;
        (Some(w), r)
    } else {
        (None, std::fs::File::open("/dev/null")?.into())
    };
    let (out_r, out_w) = sys::pipe()?;
    let (err_r, err_w) = sys::pipe()?;
    // A program can open /dev/stdout again only if it owns the pipe. /dev/null belongs to all.
    let pipes = [
        in_ours.as_ref().map(|_| &in_theirs),
        Some(&out_w),
        Some(&err_w),
    ];
    for fd in pipes.into_iter().flatten() {
        if identity.uid != 0 {
            // SAFETY: no pointers. A failure matters only to programs that reopen their streams.
            unsafe { libc::fchown(fd.as_raw_fd(), identity.uid, identity.gid) };
        }
    }
    Ok((
        [in_ours, Some(out_r), Some(err_r)],
        [in_theirs, out_w, err_w],
    ))
}

/// Turns the forked child into the job, or reports why that failed. Never returns.
fn run_child(plan: &ChildPlan) -> ! {
    let (step, error) = match start_program(plan) {
        Ok(never) => never,
        Err(e) => e,
    };
    send_report(plan, step as u32, error.raw_os_error().unwrap_or(libc::EIO));
    // SAFETY: ends this child without running the parent's clean-up.
    unsafe { libc::_exit(127) }
}

fn send_report(plan: &ChildPlan, step: u32, value: i32) {
    let message = [step.to_le_bytes(), value.to_le_bytes()].concat();
    let _ = sys::write(std::os::fd::AsFd::as_fd(&plan.start_report), &message);
}

fn start_program(plan: &ChildPlan) -> Result<!, (Step, io::Error)> {
    let at = |step: Step| move |e: io::Error| (step, e);
    // SAFETY: pointers are to data that `plan` owns, and lists end with a null pointer.
    unsafe {
        sys::check(libc::setsid()).map_err(at(Step::Session))?;
        if plan.tty {
            sys::check(libc::ioctl(plan.streams[0].as_raw_fd(), libc::TIOCSCTTY, 0))
                .map_err(at(Step::Session))?;
        }
        for (fd, stream) in plan.streams.iter().enumerate() {
            // Descriptors 0 to 2 are /dev/null, so `dup2` does not overwrite a stream of the job.
            sys::check(libc::dup2(stream.as_raw_fd(), fd as libc::c_int))
                .map_err(at(Step::Streams))?;
        }
        // This runs as root, so a job can start in a directory that its user cannot enter.
        sys::check(libc::chdir(plan.cwd.as_ptr())).map_err(at(Step::Directory))?;
        if plan.is_service {
            remains::mark_run().map_err(at(Step::Limits))?;
        }
        (plan.limits.iter().try_for_each(Limit::apply)).map_err(at(Step::Limits))?;
        let id = &plan.identity;
        sys::check(libc::setgroups(id.groups.len(), id.groups.as_ptr())).map_err(at(Step::User))?;
        sys::check(libc::setgid(id.gid)).map_err(at(Step::User))?;
        sys::check(libc::setuid(id.uid)).map_err(at(Step::User))?;
        sys::reset_signals();
        let envp = to_pointers(&plan.envp);
        let argv = to_pointers(&plan.argv);
        let mut why = io::Error::from_raw_os_error(libc::ENOENT);
        for program in &plan.programs {
            libc::execve(program.as_ptr(), argv.as_ptr(), envp.as_ptr());
            let e = io::Error::last_os_error();
            match e.raw_os_error() {
                Some(libc::ENOEXEC) => {
                    let mut shell = vec![c"/bin/sh".to_owned(), program.clone()];
                    shell.extend(plan.script_arguments.iter().cloned());
                    libc::execve(
                        c"/bin/sh".as_ptr(),
                        to_pointers(&shell).as_ptr(),
                        envp.as_ptr(),
                    );
                    return Err((Step::Exec, e));
                }
                Some(libc::ENOENT | libc::ENOTDIR) => {}
                // Try later directories, but report this error if none has the program.
                Some(libc::EACCES) => why = e,
                _ => return Err((Step::Exec, e)),
            }
        }
        Err((Step::Exec, why))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ann() -> Identity {
        Identity {
            uid: 1,
            gid: 1,
            groups: vec![],
            name: Some("ann".into()),
            home: "/home/ann".into(),
        }
    }

    #[test]
    fn environment_of_job_overrides_sandbox_and_defaults() {
        let defaults = Defaults {
            user: None,
            cwd: None,
            env: vec![b"A=1".to_vec(), b"PATH=/x".to_vec()],
        };
        let request = SpawnRequest {
            env: vec![b"A=2".to_vec()],
            tty: Some((1, 1)),
            ..SpawnRequest::default()
        };
        let env = build_environment(&defaults, &request, &ann());
        let text: Vec<_> = env
            .iter()
            .map(|v| String::from_utf8_lossy(v).into_owned())
            .collect();
        let expected = [
            "A=2",
            "PATH=/x",
            "HOME=/home/ann",
            "USER=ann",
            "LOGNAME=ann",
            "TERM=xterm-256color",
        ];
        assert_eq!(text, expected);
    }

    #[test]
    fn program_without_slash_is_searched_in_the_jobs_path() {
        let env = vec![b"PATH=/a::/b".to_vec()];
        assert_eq!(
            find_candidates(b"sh", &env),
            vec![b"/a/sh".to_vec(), b"./sh".to_vec(), b"/b/sh".to_vec()]
        );
        assert_eq!(find_candidates(b"./sh", &env), vec![b"./sh".to_vec()]);
    }

    #[test]
    fn start_failure_names_step_program_and_error() {
        let bytes = [4u32.to_le_bytes(), 2i32.to_le_bytes()].concat();
        let Some(Report::Failure(failure)) = Report::decode(&bytes) else {
            panic!("no failure");
        };
        assert_eq!(
            failure.describe(b"nope", "/"),
            "cannot run nope: No such file or directory (os error 2)"
        );
        assert!(Report::decode(&bytes[..7]).is_none());
    }
}
