//! Long texts of `--help`, for `cli` and `commands`. A text named `*_AFTER` follows the options.

pub(crate) const LONG_ABOUT: &str = "\
Tidepool runs agent sandboxes that survive the death of their host. Each command in a sandbox is \
one turn. At the end of a turn Tidepool captures what the turn changed: files, processes, both or \
nothing. It returns the exit code only after the checkpoint is committed.

Commands send their requests to a host daemon, tidepool-host: over its unix socket, or with --hosts \
over the network.";

pub(crate) const AFTER: &str = "\
`tidepool --help` shows a first session and the exit codes. `tidepool COMMAND --help` explains a \
command.";

pub(crate) const AFTER_LONG: &str = "\
A first session:

  As root, check this host. The package has started its daemon, tidepool-host:
    tidepool status

  Import a root file system as an image: a directory, a tar file or an OCI layout:
    tidepool image import debian ./rootfs.tar

  Create a sandbox and run commands in it. Each exec is one turn:
    tidepool sandbox create web --image debian
    tidepool exec web -- sh -c 'echo hello >/root/note'
    tidepool exec web -- cat /root/note
    tidepool exec -it web -- bash

  See the changes of each turn. The turn that only read a file is clean:
    tidepool turn list web
    tidepool turn list web --evidence
    tidepool checkpoint diff web @1

  Remove the sandbox and restore it. A restore after a crash works the same way:
    tidepool sandbox rm web
    tidepool restore web
    tidepool exec web -- cat /root/note

  Return to an earlier turn, or experiment with a fork:
    tidepool rollback web --to @2
    tidepool fork web experiment
    tidepool checkpoint merge experiment --into web --dry-run

  Remove the sandboxes with all their checkpoints:
    tidepool sandbox rm web experiment --forget

Names:
  SANDBOX      a name, an id, or an id prefix of at least 4 digits
  CHECKPOINT   an id, a unique prefix of it, or @N for the end of turn N; turn 1 is the creation

Output:
  Data goes to stdout, everything else to stderr. With --json stdout is one line of JSON,
  also for a failure: {\"error\":{\"kind\":...,\"message\":...,\"exit_code\":...}}.
  Tables are for people and may change; use --json in scripts.
  Times are in UTC, sizes in base-2 units.

Exit codes:
  0    success
  1    failure, or permission denied
  2    invalid arguments or request
  3    partial success: some of several operations failed
  10   not found
  11   conflict with the current state, or fenced by another host
  12   unavailable: no daemon or store responds; a retry may help
  13   corrupt stored data
  130  cancelled
  `exec` returns the exit code of its command; see `tidepool exec --help`.";

pub(crate) const IMAGE_PULL: &str = "\
Pull an image from a registry. The host fetches only the layers that the cluster lacks. If the \
name has another image, it moves, and sandboxes keep the image that they have. The account that \
`docker login` has stored for the registry goes to the host, for this pull alone.";

pub(crate) const IMAGE_PULL_AFTER: &str = "\
Examples:
  tidepool image pull python:3.12-slim
  tidepool image pull images.example.com/team/app:1 --username ci --password-stdin <token.txt";

pub(crate) const IMAGE_IMPORT: &str = "\
Import an image. The source is a root file system, an OCI layout or an archive of `docker save`, \
each as a directory or a tar file (plain, gzip, zstd, xz or bzip2). The host reads the path; a \
file that it lacks is uploaded. Only data that the store lacks is sent there. The source is not \
needed after the import. An archive with paths that lead out of the image is refused.";

pub(crate) const IMAGE_IMPORT_AFTER: &str = "\
Examples:
  tidepool image import debian ./rootfs.tar.gz
  tidepool image import tools /srv/tools --kind directory
  docker save app:1 | tidepool image import app:1 - --replace";

pub(crate) const IMAGE_LIST_AFTER: &str = "\
Examples:
  tidepool image list
  tidepool image list --json | jq -r '.[].name'";

pub(crate) const SANDBOX_CREATE_AFTER: &str = "\
Examples:
  tidepool sandbox create web --image debian
  tidepool sandbox create web debian --memory 2GiB --pids 512 --network -e LANG=C.UTF-8
  tidepool sandbox create web debian --mount ./data:/data:ro";

pub(crate) const SANDBOX_LIST_AFTER: &str = "\
A `dead` sandbox does not run. Restore it with `tidepool restore SANDBOX`.

The whole list begins with the oldest sandbox. Pages have another order, which never changes.

Examples:
  tidepool sandbox list
  tidepool sandbox list --limit 100
  tidepool sandbox list --json | jq -r '.[] | select(.state == \"dead\") | .name'";

pub(crate) const SANDBOX_SHOW_AFTER: &str = "\
Example:
  tidepool sandbox show web";

pub(crate) const SANDBOX_RM: &str = "\
Stop sandboxes and delete their processes, mounts, namespaces and files on this host. Changes \
since the last checkpoint are lost. Their checkpoints and turns are kept, so `tidepool restore \
SANDBOX` brings a sandbox back. With --forget they are deleted too, and nothing can be restored. \
To keep the newest changes too, use `tidepool sandbox stop`.

If only some of several sandboxes can be removed, the exit code is 3.";

pub(crate) const SANDBOX_RM_AFTER: &str = "\
Examples:
  tidepool sandbox rm web                 keeps its checkpoints
  tidepool sandbox rm web api --forget    deletes everything
  tidepool sandbox rm web --dry-run       shows what would be lost";

pub(crate) const SANDBOX_STOP: &str = "\
Freeze a sandbox, take a checkpoint of all its files and processes, and end it. Nothing is lost, \
and no work is repeated after `tidepool restore SANDBOX`.

If the checkpoint fails, the sandbox runs on. If its processes cannot be saved, --files-only stops \
it without them.";

pub(crate) const SANDBOX_STOP_AFTER: &str = "\
Example:
  tidepool sandbox stop web && tidepool restore web";

pub(crate) const SANDBOX_PAUSE_AFTER: &str = "\
Example:
  tidepool sandbox pause web && tidepool sandbox resume web";

pub(crate) const SANDBOX_RESUME_AFTER: &str = "\
Example:
  tidepool sandbox resume web";

pub(crate) const EXEC: &str = "\
Run a command in a sandbox as one turn. Its output appears immediately. `tidepool exec` ends \
after the turn is committed, so a returned exit code is safe.

Each turn has an idempotency key: a random one, or that of --key. After a broken connection, \
retry the same command with the same key: you get the output and exit code of the first run, and \
nothing runs twice. Only if a restore has undone an uncommitted turn, the command runs again. A \
used key with another command is refused with exit code 11; the command, -e, -w, -u and -i must \
be the same. A key is honoured until a retention rule lets its turn expire.

The first 512 MiB of stdout and of stderr are recorded. If the record is incomplete, \
`tidepool exec` warns on stderr.

With -it the command gets the terminal; press Ctrl-] three times in a row to stop waiting. \
Without -t, Ctrl-C sends SIGINT to the command, and a second Ctrl-C within 2 seconds stops \
waiting. The command may then still run in the sandbox: see `tidepool command`.";

pub(crate) const EXEC_AFTER: &str = "\
Exit codes:
  The code of the command; 128 + N if signal N ended it; 124 after --timeout.
  141 if the reader of the output closed the pipe.

  If `tidepool exec` itself fails, its code is 1, 2, 10 to 13 or 130; see `tidepool --help`.
  The command may return the same codes. Only a failure of `tidepool exec` prints a line on
  stderr that starts with `tidepool: error:`, and with --json the document {\"error\": ...}.

With --json the output is one line of JSON at the end, with status, turn, replayed,
stdout_base64 and stderr_base64. Further fields appear only if they are true:
  stdout_truncated, stderr_truncated   the output was over 64 MiB; the document has its start
  truncated                            the recorded output is incomplete
  output_changed                       the command ran again after a failover and printed other
                                       output than before; the document has the new output

Examples:
  tidepool exec web -- ls -la /root
  tidepool exec -it web -- bash
  tar c src | tidepool exec -i web -w /root -- tar x
  tidepool exec web --timeout 5m -e CI=1 -- make test
  tidepool exec web --key build-42 -- make install    safe to retry";

pub(crate) const RUN_AFTER: &str = "\
The agent reaches its model through the host, which checkpoints the sandbox at each request. The
sandbox stays when the agent ends. Retried with the same --name and --key, this command follows
the same agent, also after a restore.

Examples:
  tidepool run --agent claude --image dev -e ANTHROPIC_API_KEY=$KEY -- claude -p 'fix the build'
  tidepool run --agent other --image dev --model-url openai=http://gpu:8000 -- python3 agent.py";

pub(crate) const COMMAND_LIST: &str = "\
List the commands that run in a sandbox, or in all sandboxes.

  running      its client waits for the result
  detached     its client is gone; retry the command with its key to get the result
  committing   it ended, and its checkpoint is being committed";

pub(crate) const COMMAND_LIST_AFTER: &str = "\
Examples:
  tidepool command list
  tidepool command list web --json | jq -r '.[].key'";

pub(crate) const COMMAND_KILL: &str = "\
Send a signal to a running command and the processes of its session. Its turn is committed as \
usual. Background processes that started a session of their own go on.";

pub(crate) const COMMAND_KILL_AFTER: &str = "\
Examples:
  tidepool command kill web build-42
  tidepool command kill web build-42 --signal KILL    if it ignores TERM";

pub(crate) const CP_AFTER: &str = "\
A copy into a sandbox is a turn: it is committed when the command returns.

Examples:
  tidepool cp data.csv web:/srv/      to /srv/data.csv
  tidepool cp project/. web:/code     the entries of a directory
  tidepool cp web:/code/out .         to ./out
  tidepool cp web:/var/log/app.log -  to stdout; a directory comes as a tar";

pub(crate) const LS_AFTER: &str = "\
Examples:
  tidepool ls web
  tidepool ls web:/srv --depth 3 --json";

pub(crate) const EGRESS_AFTER: &str = "\
Examples:
  tidepool sandbox create web debian --allow pypi.org --allow '*.pythonhosted.org'
  tidepool egress allow web github.com:443";

pub(crate) const SECRET_AFTER: &str = "\
Examples:
  tidepool secret set GH_TOKEN --host api.github.com <token.txt
  tidepool sandbox create web debian --secret GH_TOKEN";

pub(crate) const WRITE_AFTER: &str = "\
Examples:
  tidepool write list web
  tidepool write resolve web 7 --as done";

pub(crate) const TRANSACTION_AFTER: &str = "\
Examples:
  tidepool transaction begin web --writes defer
  tidepool transaction commit web";

pub(crate) const PORT_AFTER: &str = "\
A failover closes open connections. New ones wait for the restored server.

Examples:
  tidepool port web 8080
  tidepool port db 5432 --listen 127.0.0.1:15432";

pub(crate) const TURN_LIST: &str = "\
List the turns of a sandbox, oldest first.

  VERDICT   what was captured: clean (nothing), files, processes, or full (both)
  CAPTURED  data read for the checkpoint
  SENT      data that the store did not have yet
  FROZEN    how long the sandbox was frozen
  WAITED    how long the result of the turn waited for the commit";

pub(crate) const TURN_LIST_AFTER: &str = "\
Examples:
  tidepool turn list web
  tidepool turn list web --last 1 --evidence
  tidepool turn list web --json | jq '.[] | {turn, verdict}'";

pub(crate) const CHECKPOINT_CREATE_AFTER: &str = "\
Every exec already ends with a checkpoint. Use this one for changes by processes between two execs.

Example:
  tidepool checkpoint create web";

pub(crate) const CHECKPOINT_LIST_AFTER: &str = "\
Example:
  tidepool checkpoint list web";

pub(crate) const CHECKPOINT_SHOW_AFTER: &str = "\
Examples:
  tidepool checkpoint show web @3
  tidepool checkpoint show web 1f2e3d4c";

pub(crate) const CHECKPOINT_DIFF_AFTER: &str = "\
Examples:
  tidepool checkpoint diff web @2        from turn 2 to the newest
  tidepool checkpoint diff web @2 @5";

pub(crate) const CHECKPOINT_MERGE: &str = "\
Apply the file changes that a fork has made since it began to another sandbox: the one it was \
forked from, or any other fork of that. Processes of the sandbox go on and see the new files. \
Memory is not merged.

A path that both have changed in different ways is a conflict. Nothing is applied then, and the \
exit code is 11, unless --ours or --theirs decides.";

pub(crate) const CHECKPOINT_MERGE_AFTER: &str = "\
The sandbox gets a checkpoint first, so that `tidepool rollback` can undo the merge.

Examples:
  tidepool checkpoint merge experiment --into web --dry-run    lists changes and conflicts
  tidepool checkpoint merge experiment --into web
  tidepool checkpoint merge experiment --into web --theirs     conflicts: take the fork's version";

pub(crate) const RESTORE: &str = "\
Restore the files of a sandbox, and its processes if the checkpoint has them. Connections to the \
outside are closed. A running sandbox is refused with exit code 11 unless --force stops it first.

Large files and memory arrive after the start, and each part is checked before a program reads \
it. To learn now whether the checkpoint is whole, add --verify.";

pub(crate) const RESTORE_AFTER: &str = "\
Examples:
  tidepool restore web
  tidepool restore web --checkpoint @3 --force
  tidepool restore web --verify
  tidepool restore web --dry-run";

pub(crate) const ROLLBACK: &str = "\
Return a sandbox to an earlier checkpoint. A running sandbox is stopped first, and its later \
changes are undone. Later checkpoints stay in `tidepool checkpoint list` for as long as they are \
kept.";

pub(crate) const ROLLBACK_AFTER: &str = "\
Examples:
  tidepool rollback web --to @3
  tidepool rollback web --to @3 --dry-run    lists the paths that change";

pub(crate) const FORK: &str = "\
Create a new sandbox from a checkpoint of another. Without --checkpoint a running sandbox gets a \
new checkpoint first, so that the fork starts from its current state; it keeps running. Both \
share all unchanged data.";

pub(crate) const FORK_AFTER: &str = "\
Examples:
  tidepool fork web experiment
  tidepool fork web before --checkpoint @2
  tidepool fork web trial --checkpoint @2 --verify    fails if that checkpoint is damaged";

pub(crate) const STATUS_AFTER: &str = "\
The exit code is 12 if the daemon does not respond or its store is not ready. With --fail-on, it
is 1 if the cluster has such a condition.

Examples:
  tidepool status
  tidepool status --fail-on critical
  tidepool status --json | jq -r '.conditions[]?.kind'";

pub(crate) const EVENTS_AFTER: &str = "\
With --follow and --json, each event is one line of JSON. If its host is lost, the command goes on
at the next one of --hosts, and misses nothing.

Examples:
  tidepool events
  tidepool events --sandbox web --limit 1000
  tidepool events --follow --kind failover";

pub(crate) const HOST_INVITE_AFTER: &str = "\
Whoever has the token can read everything in the cluster until it ends.

Example: three machines, three commands:
  tidepool-host --listen 10.0.0.1:7440
  tidepool host invite --uses 2
  tidepool-host --listen 10.0.0.2:7440 --join TOKEN";

pub(crate) const HOST_EVACUATE: &str = "\
Move all sandboxes of a host to others before its machine is taken away, such as a spot instance. \
A sandbox leaves when its running command has ended. Ten seconds before the deadline, commands \
that still run are interrupted; their callers wait while they run again on the new host.

If sandboxes remain at the deadline, the exit code is 3.";

pub(crate) const COMPLETIONS_AFTER: &str = "\
Examples:
  tidepool completions bash > /etc/bash_completion.d/tidepool
  tidepool completions zsh > \"${fpath[1]}/_tidepool\"
  tidepool completions fish > ~/.config/fish/completions/tidepool.fish";

pub(crate) const NODE_AFTER: &str = "\
Example: remove a lost node, and get a token for its successor:
  tidepool node replace 2

Without a host, name a node and an operator's certificate:
  tidepool node --store 10.0.0.1:7480 --identity ./operator list";

pub(crate) const SCRUB_AFTER: &str = "\
Each node verifies its own data and replaces a damaged chunk by a good copy from another node. If \
no good copy is left, the chunk is quarantined and the exit code is 13. An upload of the same \
data heals it.

Example: scrub every node at 64 MiB per second, and show the progress:
  tidepool scrub start --pace 64MiB
  tidepool scrub status";
