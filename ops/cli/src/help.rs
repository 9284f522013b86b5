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
  An error of a host also has the API's `reason`, such as no_room.
  Tables are for people and may change; use --json in scripts.
  Times are in UTC, sizes in base-2 units.

Exit codes:
  0    success
  1    failure, or permission denied
  2    invalid arguments or request
  3    partial success: some of several operations failed
  10   not found
  11   conflict with the current state, or fenced by another host
  12   unavailable: no daemon or store responds, or the sandbox is not running
  13   corrupt stored data
  130  cancelled
  `exec` returns the exit code of its command; see `tidepool exec --help`.";

pub(crate) const IMAGE_PULL: &str = "\
Pull an image from a registry. The host fetches only the layers that the cluster lacks. If the \
cluster already has another image of this name, the name then refers to the new image. Existing \
sandboxes keep their old image.

If `docker login` has stored an account for the registry, the host uses that account, for this \
pull only.";

pub(crate) const IMAGE_PULL_AFTER: &str = "\
Examples:
  tidepool image pull python:3.12-slim
  tidepool image pull images.example.com/team/app:1 --username ci --password-stdin <token.txt";

pub(crate) const IMAGE_IMPORT: &str = "\
Import an image. The source is a root file system, an OCI layout or an archive of `docker save`, \
each as a directory or a tar file (plain, gzip, zstd, xz or bzip2).

The host reads the source from its own disk. If the host has no such file, this command uploads \
the file. You can delete the source after the import. An archive with paths that lead out of the \
image is refused.";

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
  tidepool sandbox create web debian --mount ./data:/data:ro
  tidepool sandbox create shop --compose compose.yaml --profile debug --network";

pub(crate) const SANDBOX_LIST_AFTER: &str = "\
The state `dead` means that a sandbox is not running: it was stopped or removed, or it has died.
Start it again with `tidepool restore SANDBOX`. A sandbox that waits for memory is `dead` too, but
starts by itself; its JSON has the field `stranded`.

Without --limit, the oldest sandbox comes first. With --limit, the order is arbitrary but stable,
so that you can fetch the next page with --after.

Examples:
  tidepool sandbox list
  tidepool sandbox list --limit 100
  tidepool sandbox list --json | jq -r '.[] | select(.state == \"paused\") | .name'";

pub(crate) const SANDBOX_SHOW_AFTER: &str = "\
Example:
  tidepool sandbox show web";

pub(crate) const SANDBOX_RM: &str = "\
Stop sandboxes and delete their processes, mounts, namespaces and files on their host. Changes \
since the last checkpoint are lost; to save these changes, use `tidepool sandbox stop` instead.

A sandbox's name, checkpoints and turns are kept, so `tidepool restore SANDBOX` brings the \
sandbox back. With --forget, the checkpoints and turns are deleted too, and the name becomes \
free.

If only some of several sandboxes can be removed, the exit code is 3.";

pub(crate) const SANDBOX_RM_AFTER: &str = "\
Examples:
  tidepool sandbox rm web                 keeps its checkpoints
  tidepool sandbox rm web api --forget    deletes everything
  tidepool sandbox rm web --dry-run       shows what would be lost";

pub(crate) const SANDBOX_STOP: &str = "\
Freeze a sandbox, take a checkpoint of all its files and processes, and end the sandbox. Its \
state is then `dead`. Nothing is lost, and no work is repeated after `tidepool restore SANDBOX`.

If the checkpoint fails, the sandbox keeps running. If the processes cannot be saved, \
--files-only stops the sandbox and saves only its files.";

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
Run a command in a sandbox as one turn. The command's output appears immediately. `tidepool exec` \
ends only after the turn is committed, so once you have the exit code, the turn survives the loss \
of the host.

Each turn has an idempotency key, which is random unless you set --key. After a broken \
connection, retry the same command with the same key: you get the output and exit code of the \
first run. The command runs a second time only if the sandbox was restored before the turn was \
committed. A retry must have the same command and the same -e, -w, -u and -i; otherwise it is \
refused with exit code 11. A key is valid until a retention rule lets its turn expire.

The first 512 MiB of stdout and of stderr are recorded. If the record is incomplete, `tidepool \
exec` warns on stderr.

With -it, the command gets the terminal; press Ctrl-] three times in a row to stop waiting. \
After a restore or a failover, the terminal attaches again by itself. \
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
With -d, the line has only the command's key, and whether the command has started.

Examples:
  tidepool exec web -- ls -la /root
  tidepool exec -it web -- bash
  tar c src | tidepool exec -i web -w /root -- tar x
  tidepool exec web --timeout 5m -e CI=1 -- make test
  tidepool exec web --key build-42 -- make install    safe to retry";

pub(crate) const RUN_AFTER: &str = "\
`tidepool run IMAGE` works like `docker run`, but the sandbox has no network unless you add
`--network bridge`. `-v NAME:PATH` stands for --volume, and `-v ./DIR:PATH` for --mount.

With --image or --agent, the command is an agent. The agent reaches its model through the host,
which checkpoints the sandbox at each request.

Without --rm, the sandbox keeps running when the command ends. To attach to the same command again,
even after a restore, repeat this command with the same --name and --key. After -d, `tidepool ps`
shows the command's exit code, and `tidepool wait` waits for it.

Examples:
  tidepool run -it --rm debian:12 bash
  tidepool run -d --name db -e POSTGRES_PASSWORD postgres:17
  tidepool run --agent claude --image dev -e ANTHROPIC_API_KEY=$KEY -- claude -p 'fix the build'
  tidepool run --agent other --image dev --model-url openai=http://gpu:8000 -- python3 agent.py";

pub(crate) const COMMAND_LIST: &str = "\
List the commands that run in a sandbox, or in all sandboxes.

  running      a client waits for the command's result
  detached     the client is gone; retry the command with its key to get the result
  committing   the command has ended, and its checkpoint is being committed";

pub(crate) const COMMAND_LIST_AFTER: &str = "\
Examples:
  tidepool command list
  tidepool command list web --json | jq -r '.[].key'";

pub(crate) const COMMAND_FOLLOW: &str = "\
Print the output of the command with this key, wait for its end, and exit with its code. In a \
fork, the command may have begun or ended before the fork. An unknown key is an error.";

pub(crate) const COMMAND_FOLLOW_AFTER: &str = "\
Examples:
  tidepool command follow web build-42";

pub(crate) const COMMAND_KILL: &str = "\
Send a signal to a running command and to the processes of its session. The command's turn is \
committed as usual. Background processes that started a session of their own keep running.";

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
The command runs until Ctrl-C, and works on whichever host the sandbox runs. A failover closes open
connections. New connections wait until the sandbox is restored.

Examples:
  tidepool port web 8080
  tidepool port db 15432:5432
  tidepool port db 5432 --listen 10.0.0.7:5432";

pub(crate) const TURN_LIST: &str = "\
List the turns of a sandbox, oldest first.

  VERDICT   what was captured: clean (nothing), files, processes, or full (both)
  CAPTURED  data read for the checkpoint
  SENT      data that the store did not have yet, such as files, memory or the command's output
  FROZEN    how long the sandbox was frozen
  WAITED    how long the result of the turn waited for the commit
  EVIDENCE  the changed paths and processes, and the first reason for the verdict";

pub(crate) const TURN_LIST_AFTER: &str = "\
Examples:
  tidepool turn list web
  tidepool turn list web --last 1 --evidence
  tidepool turn list web --json | jq '.[] | {turn, verdict}'";

pub(crate) const CHECKPOINT_READY_AFTER: &str = "\
The instances wait, frozen, on the sandbox's host, which removes them if it needs their memory.
Without options, the command counts the instances that wait.

Example:
  tidepool checkpoint ready web @4 --forks 8 --rollback";

pub(crate) const CHECKPOINT_CREATE_AFTER: &str = "\
Every exec already ends with a checkpoint. Use this command to save what background processes have
changed since then.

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
  tidepool checkpoint diff web @2 @5
  tidepool checkpoint diff web @2 --patch --dir /code --exclude '*.pyc' | git apply

If a limit keeps a changed file out of a patch, a warning names the file and the exit code is 3.";

pub(crate) const CHECKPOINT_MERGE: &str = "\
Apply the file changes of a fork to another sandbox. That sandbox is the fork's parent, or \
another fork of the same parent. Its processes keep running, and see the new files. Memory is not \
merged.

A path that both sandboxes have changed in different ways is a conflict. After a conflict, \
nothing is applied and the exit code is 11, unless you choose a side with --ours or --theirs.";

pub(crate) const CHECKPOINT_MERGE_AFTER: &str = "\
The sandbox gets a checkpoint first, so that `tidepool rollback` can undo the merge.

Examples:
  tidepool checkpoint merge experiment --into web --dry-run    lists changes and conflicts
  tidepool checkpoint merge experiment --into web
  tidepool checkpoint merge experiment --into web --theirs     conflicts: take the fork's version";

pub(crate) const RESTORE: &str = "\
Restore the files of a sandbox, and its processes if the checkpoint has them. The sandbox's \
connections to the outside are closed. A running sandbox is refused with exit code 11, unless you \
add --force.

Large files and memory arrive after the start, and each part is checked before a program reads \
it. To check the whole checkpoint before the start, add --verify.";

pub(crate) const RESTORE_AFTER: &str = "\
Examples:
  tidepool restore web
  tidepool restore web --checkpoint @3 --force
  tidepool restore web --verify
  tidepool restore web --dry-run";

pub(crate) const ROLLBACK: &str = "\
Return a sandbox to an earlier checkpoint. A running sandbox is stopped first, and its later \
changes are undone. The later checkpoints stay until you or a retention rule removes them, so a \
second rollback can undo the first. Turn numbers never go back.";

pub(crate) const ROLLBACK_AFTER: &str = "\
Examples:
  tidepool rollback web --to @3
  tidepool rollback web --to @3 --dry-run    lists the paths that change";

pub(crate) const FORK: &str = "\
Create a new sandbox, the fork, from a checkpoint of another sandbox, the parent. Without \
--checkpoint, a running parent gets a new checkpoint first, so that the fork starts from the \
parent's current state. The parent keeps running. Both sandboxes share all unchanged data.";

pub(crate) const FORK_AFTER: &str = "\
Examples:
  tidepool fork web experiment
  tidepool fork web before --checkpoint @2
  tidepool fork web trial --checkpoint @2 --verify    fails if that checkpoint is damaged";

pub(crate) const STATUS_AFTER: &str = "\
The exit code is 12 if the daemon does not respond or its store is not ready. With --fail-on, the
exit code is 1 if the cluster has a condition of that severity or worse.

Examples:
  tidepool status
  tidepool status --fail-on critical
  tidepool status --json | jq -r '.conditions[]?.kind'";

pub(crate) const HOST_SHOW_AFTER: &str = "\
This command prints the same as `tidepool status`. To show another host, name it with --hosts.

Example:
  tidepool host show";

pub(crate) const TOP_AFTER: &str = "\
Columns:
  TURN                       the number of the newest turn
  CLEAN, FILES, PROCS, FULL  how many turns had the verdict clean, files, processes or full
  WAITED, MAX                the median and the longest time that recent results waited for a commit
  SENT                       data that the checkpoints have sent to the store
  REPLAYED                   model responses that the agent got from the record after a restore
  UNPROTECTED                model responses that the agent got without a checkpoint";

pub(crate) const RETENTION_SET_AFTER: &str = "\
The new rule replaces the whole previous rule for the same sandboxes, so repeat the options that you
want to keep. The command prints the options of the rule that it has replaced.

Example:
  tidepool retention set --keep-last 10 --daily 7 --auto --expire-turns 30d";

pub(crate) const NODE_LIST_AFTER: &str = "\
Columns:
  REPLICAS  the replicas on the node: those of shards, and one of the cluster's own records
  LEADS     how many of these replicas are the leader, which orders the writes
  ANSWER    ok, or the node's problem: it does not respond, is full, or has found damaged data";

pub(crate) const EVENTS_AFTER: &str = "\
With --follow and --json, each event is one line of JSON. If the host is lost, the command continues
at the next host of --hosts, and misses no event.

Examples:
  tidepool events
  tidepool events --sandbox web --limit 1000
  tidepool events --follow --kind failover";

pub(crate) const HOST_INVITE_AFTER: &str = "\
Keep the join token secret: until it expires, its holder can read everything in the cluster.

Example: three machines, three commands:
  tidepool-host --listen 10.0.0.1:7440
  tidepool host invite --uses 2
  tidepool-host --listen 10.0.0.2:7440 --join TOKEN";

pub(crate) const HOST_EVACUATE: &str = "\
Move all sandboxes of a host to other hosts before its machine is taken away, such as a spot \
instance. Running commands move with their sandbox, and continue on the new host.

A command that reads input from its client cannot move. The evacuation waits for such a command \
until ten seconds before the deadline, and then breaks its connection.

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
Each node verifies its own data, and replaces a damaged chunk with a good copy from another node. If
no good copy is left, the chunk is quarantined and the exit code is 13. A later upload of the same
data repairs the chunk.

Columns:
  BODIES       the stored pieces of data that the node has read
  DAMAGED      the pieces that were damaged or missing
  REPAIRED     the damaged pieces that the node has replaced with a good copy
  QUARANTINED  the damaged pieces of which no node had a good copy
  ORPHANS      the pieces that nothing refers to, such as the remains of an interrupted upload

Example: scrub every node at 64 MiB per second, and show the progress:
  tidepool scrub start --pace 64MiB
  tidepool scrub status";
