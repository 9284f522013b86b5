# shellcheck shell=bash
# The steps of the guest test. `main` runs each in a subshell that ends at the first failed command.

# shellcheck source=cluster-tests/guests/inside/keeper.sh
. /input/inside/keeper.sh
# shellcheck source=cluster-tests/guests/inside/firewalls.sh
. /input/inside/firewalls.sh
# shellcheck source=cluster-tests/guests/inside/apparmor.sh
. /input/inside/apparmor.sh
# shellcheck source=cluster-tests/guests/inside/pod.sh
. /input/inside/pod.sh
# shellcheck source=cluster-tests/guests/inside/kvm.sh
. /input/inside/kvm.sh
# shellcheck source=cluster-tests/guests/inside/tests.sh
. /input/inside/tests.sh

# Far longer than any wait for an event. Ends a hang.
HANG_SECONDS=600
SCREEN_LINES=24
SCREEN_COLUMNS=80

# expect_equal SUBJECT EXPECTED ACTUAL
expect_equal() {
    [ "$2" != "$3" ] || return 0
    echo "$1: expected '$2', found '$3'" >&2
    return 1
}

# read_field NAME: prints the first string or number of this name in the JSON on stdin.
read_field() { grep --only-matching --perl-regexp "\"$1\": *\"?\\K[^\",}]*" | sed -n 1p; }

read_daemon_pid() { systemctl show --property MainPID --value tidepool-host; }

report_probe_set() {
    local status
    status="$(tidepool status --json)"
    echo "$status"
    echo "@probe_set $(read_field probe_set <<<"$status")"
}

# The disk comes from the oldest kernel, which shut down while the keeper ran.
step_upgrade() {
    wait_for_keeper
    check_word
}

# Returns the disk of the oldest kernel to the state of a server that never had Tidepool.
step_uninstall() {
    tidepool sandbox rm keeper
    if tidepool sandbox show served >/dev/null 2>&1; then tidepool sandbox rm served; fi
    dpkg --purge tidepool
    rm -rf /var/lib/tidepool /root/session "$WORD_FILE"
}

step_install() {
    expect_equal "the file system of cgroups" cgroup2fs "$(stat -f -c %T /sys/fs/cgroup)"
    dpkg --install /input/tidepool.deb
    systemctl is-active tidepool-host
    report_probe_set
}

step_check() {
    local output status=0
    output="$(tidepool-host --check 2>&1)" || status=$?
    echo "$output"
    expect_equal "the exit status" 0 "$status"
    [ "$(fold --width "$SCREEN_COLUMNS" <<<"$output" | wc -l)" -le "$SCREEN_LINES" ]
}

step_session() {
    mkdir session
    cd session || return
    import_image
    bash -e -v /input/session.sh
    expect_equal "the copied file" hello "$(<note)"
    expect_equal "the file from the fork's server" hello "$(
        tidepool exec copy -- bash -c 'exec 3<>/dev/tcp/127.0.0.1/8000 &&
            printf "GET /root/note HTTP/1.0\r\n\r\n" >&3 && cat <&3' | tail -n 1
    )"
    tidepool sandbox rm box copy
}

step_network() {
    local route='import socket
probe = socket.socket(type=socket.SOCK_DGRAM)
probe.connect(("192.0.2.1", 9))
print(len(socket.if_nameindex()) > 1)'
    import_image
    tidepool sandbox create linked --image debian --network
    expect_equal "the sandbox's route" True "$(tidepool exec linked -- python3 -IS -c "$route")"
    tidepool restore --force linked
    expect_equal "the restored route" True "$(tidepool exec linked -- python3 -IS -c "$route")"
    tidepool sandbox rm linked
}

step_images() {
    local options=/etc/tidepool/host.toml
    import_image
    systemctl stop tidepool-host
    rm -rf /var/lib/tidepool/fs/{images,contents}/*
    echo 'image-fetch = "used"' >>"$options"
    systemctl start tidepool-host
    tidepool sandbox create early --image debian --network
    tidepool exec early -- true
    ls -d /var/lib/tidepool/fs/images/*
    du -sh /var/lib/tidepool/fs/images
    expect_equal "the complete images" "" "$(find /var/lib/tidepool/fs/images -maxdepth 2 -name complete)"
    kill -KILL "$(read_daemon_pid)"
    sed -i '$d' "$options"
    systemctl restart tidepool-host
    expect_equal "a file that arrived late" "$(cksum </input/debian/usr/bin/tac)" \
        "$(tidepool exec early -- sh -c 'cksum </usr/bin/tac')"
    tidepool sandbox rm early
}

step_calls() {
    local sandbox table=(python3 -IS /root/calls.py)
    import_image
    tidepool sandbox create calls --image debian --require-processes
    tidepool cp /input/blocked_calls.py calls:/root/calls.py
    tidepool exec calls -- "${table[@]}" start
    tidepool fork calls restored
    for sandbox in calls restored; do
        tidepool exec "$sandbox" -- sh -c "${table[*]} rest; ${table[*]} finish" >found
        printf 'shorter\nshorter\n' | cat - /input/blocked_calls.txt | diff - found
        tidepool sandbox rm "$sandbox"
    done
}

step_disks() {
    local written describe='import os, zlib
print(zlib.crc32(open("/root/db", "rb").read()), os.stat("/root/db").st_ctime_ns, os.listdir("/root"))'
    import_image
    tidepool sandbox create large --image debian
    tidepool exec large -- python3 -IS -c 'import os
open("/root/db", "wb").write(os.urandom(9 << 20))
for number in range(90): open(f"/root/{number:060}", "w")'
    tidepool fork large served
    pgrep --full disk-server
    written="$(tidepool exec served -- python3 -IS -c "open('/root/db', 'r+b').write(b'row'); $describe")"
    tidepool restore --force served
    expect_equal "the restored files" "$written" "$(tidepool exec served -- python3 -IS -c "$describe")"
    tidepool sandbox rm large
    # The other one stays: its disk's servers must not hold up the shutdown.
}

step_restart() {
    local daemon keeper
    start_keeper
    daemon="$(read_daemon_pid)"
    keeper="$(find_keeper_pid)"
    systemctl restart tidepool-host
    [ "$(read_daemon_pid)" != "$daemon" ]
    expect_equal "the keeper's pid" "$keeper" "$(find_keeper_pid)"
    check_word
}

# The last step of the first boot.
step_remember() {
    start_keeper
    change_word_without_turn
}

# The first step of the second boot.
step_reboot() {
    systemctl is-active tidepool-host
    report_probe_set
    wait_for_keeper
    check_word
    tidepool sandbox rm keeper
}

step_fuzz() {
    local result
    # These seeds add writes by the host, busy processes, IPC objects and mounts, in turn.
    result="$(/input/tidepool-effect-fuzz --seeds 1..6 --turns 40 --json)" || {
        echo "$result"
        return 1
    }
    echo "$result"
    echo "@probe_set $(read_field probe_set <<<"$result")"
    expect_equal "the fuzzer's turns" 200 "$(read_field turns <<<"$result")"
    expect_equal "the missed changes" 0 "$(read_field missed <<<"$result")"
    result="$(/input/tidepool-effect-fuzz ranges --seeds 0..1 --turns 40 --json)" || true
    echo "$result"
    expect_equal "the missed ranges" 0 "$(read_field missed <<<"$result")"
    [ "$(read_field partial_reads <<<"$result")" -gt 10 ]
}

# For debugging: a root shell on the third serial port, until it exits.
step_shell() {
    setsid --ctty --wait bash -i <>/dev/ttyS2 >&0 2>&0 || true
}
