#!/bin/sh
# shellcheck disable=SC2153,SC3045 # The project sets the variables, and the shell is busybox.
# The program of every generated service. It writes what it sees into the shared volume /report.
# ROLE is `server` or `job`. It fails FAILURES times first, and ends with CODE.
me=/report/$NAME

describe_process() {
    id -u; id -g; pwd; umask
    [ -z "${NAMED:-}" ] || hostname
    env | sed "s/^HOSTNAME=$(hostname)$/HOSTNAME is right/" | sort
    for flag in ${LIMITS:-}; do echo "limit $flag $(ulimit -S "-$flag") $(ulimit -H "-$flag")"; done
    for path in ${SIZED:-}; do echo "$path $(stat -f -c '%T %b' "$path") $(stat -c %a "$path")"; done
}

describe_files() {
    for path in /shared /data /bound /single /run/secrets/*; do
        [ -e "$path" ] || continue
        find "$path" -exec stat -c '%n %f %u:%g' {} + -type f -exec md5sum {} + 2>/dev/null | sort
        [ -w "$path" ] && touch -c "$path" 2>/dev/null && echo "$path is writable"
    done
}

if [ "${1:-}" = look ]; then
    shift
    # docs/docker.md lists these variables of commands as a difference.
    unset USER LOGNAME
    describe_process
    describe_files
    for name in "$@"; do echo "$name: $(timeout 20 wget -qO- "http://$name:8000/" 2>/dev/null)"; done
    exit
fi

echo >>"$me.starts"
start=$(wc -l <"$me.starts")
{
    echo "start $start with $#: $*"
    describe_process
    grep -E '^(Groups|CapEff|NoNewPrivs)' /proc/self/status
    # The C library of a parent may leave its own signals, from 32 on, ignored.
    sed -nE 's/^(SigIgn|SigBlk).*(.{7})$/\1 \2/p' /proc/self/status
    for mark in ${AFTER:-}; do ls "/report/$mark"; done
    echo "daemons: $(grep -a -l 'sleep.77[7]' /proc/[0-9]*/cmdline | wc -l)"
    ls -A /scratch /dev/shm /tmp
} >>"$me.seen" 2>&1
touch /scratch/left /dev/shm/left /tmp/left 2>/dev/null
if [ "$start" -le "$FAILURES" ]; then
    setsid sleep 777 &
    exit 9
fi
if [ "$ROLE" = job ]; then
    sleep 0.3
    touch "$me.ready"
    exit "$CODE"
fi

trap 'echo USR2 >>"$me.signals"' USR2
for signal in ${TRAPS:-}; do
    # shellcheck disable=SC2064 # The name of the signal is meant as it is now.
    trap "echo $signal >>$me.signals; exit $CODE" "$signal"
done
[ -n "${TRAPS:-}" ] || trap '' TERM INT QUIT USR1
mkdir /tmp/www && echo "$NAME" >/tmp/www/index.html && httpd -p 8000 -h /tmp/www
sleep 0.3
touch "$me.ready"
while :; do
    sleep 999 &
    wait
done
