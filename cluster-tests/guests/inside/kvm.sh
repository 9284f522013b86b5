# shellcheck shell=bash
# The steps of `ops/test --guests kvm`. Each step builds on the steps before it. A store and two
# hosts keep their state in the working directory.
# shellcheck disable=SC2016 # The sandbox expands its own scripts.

# A turn that changes little sends less than the random bytes in the memory or on the disk.
MAX_INCREMENT_BYTES=$((3 << 20))
# The process keeps a word in its memory only. It replies to each line, and appends the line.
FILL='cd /root; mkfifo in out
    dd if=/dev/urandom of=/dev/shm/memory bs=1M count=3; dd if=/dev/urandom of=disk bs=1M count=3
    (while read line <in; do word=$word$line; echo $word >out; done) >/dev/null 2>&1 &'
# Overwrites two pages of each file, at the page $1.
CHANGE='cd /root; for file in /dev/shm/memory disk; do
    dd if=/dev/urandom of=$file bs=4k count=2 seek=$1 conv=notrunc,fsync 2>/dev/null; done; line=$RANDOM'
# A direct read comes from the disk, and not from the page cache.
DESCRIBE='cd /root; echo $line >in; cat out; md5sum /dev/shm/memory
    set -o pipefail; dd if=disk iflag=direct bs=128k status=none | md5sum'

# on HOST ARGUMENT...
on() { /input/bin/tidepool --socket "$PWD/$1.sock" "${@:2}"; }

# wait_for_start PID COMMAND...
wait_for_start() {
    until "${@:2}"; do
        kill -0 "$1"
        [ "$SECONDS" -lt "$HANG_SECONDS" ]
        sleep 1
    done
}

# start_vm_host NAME OPTION...: probes are for containers, and take long to load.
start_vm_host() {
    NO_COLOR=1 TIDEPOOL_VM_PROGRAMS=/input/vm /input/bin/tidepool-host --host-name "$1" \
        --state-dir "$PWD/$1" --socket "$PWD/$1.sock" --runc /input/bin/runc --probes walk \
        --store "$(awk '{print $NF; exit}' store.out)" --store-identity identity \
        --criu /input/bin/criu --domain-key domain.key --checkpoint-idle-after 0s "${@:2}" &
    echo "$!" >"$1.pid"
    wait_for_start "$!" test -S "$1.sock"
}

stop_vm_host() {
    kill "$(<"$1.pid")"
    tail --pid "$(<"$1.pid")" --follow /dev/null
}

# change_microvm HOST SANDBOX PAGE: notes the new state, and checks the size of its checkpoint.
change_microvm() {
    local sent
    on "$1" exec "$2" -- sh -ec "$CHANGE; $DESCRIBE" sh "$3" | tee "$2.state"
    expect_equal "the lines of the state" 3 "$(grep --count . "$2.state")"
    sent="$(on "$1" turn list "$2" --json | grep -oP '"sent_bytes": *\K\d+' | tail -n 1)"
    echo "@sent_bytes $sent"
    ((sent > 0 && sent < MAX_INCREMENT_BYTES))
}

# compare_microvm HOST SANDBOX
compare_microvm() { on "$1" exec "$2" -- sh -ec "$DESCRIBE" | diff "$2.state" -; }

step_kvm_start() {
    modprobe --all kvm_amd tun
    /input/bin/tidepool-store run --data store --listen 127.0.0.1:0 >store.out &
    wait_for_start "$!" test -s store.out
    /input/bin/tidepool-store issue-client --role host --data store --out identity
    (umask 077 && head --bytes 32 /dev/urandom >domain.key)
    start_vm_host first
    on first image import busybox /input/busybox
}

# Before its first microVM, a host compares a guest with a copy of the written pages and blocks.
step_kvm_create() {
    local flag
    on first sandbox create box busybox --isolation vm --memory 256M --disk 64M --require-processes
    on first exec box -- sh -ec "$FILL cat /proc/cpuinfo" | grep ^flags | tee flags
    expect_equal "the status" \
        "KVM with the CPU model zen; checkpoints read only written pages and blocks" \
        "$(on first status --json | read_field microvms)"
    for flag in x2apic tsc_deadline_timer ibpb ssbd; do grep --quiet --word-regexp $flag flags; done
    find "/proc/$(pgrep --exact qemu-tidepool)/fd" -lname '*kvm-vcpu*' | grep .
    echo "@accelerator kvm"
}

step_kvm_increments() {
    change_microvm first box 10
    change_microvm first box 11
}

step_kvm_restart() {
    local qemu
    qemu="$(pgrep --exact qemu-tidepool)"
    stop_vm_host first
    start_vm_host first
    change_microvm first box 300
    expect_equal "the pid of QEMU" "$qemu" "$(pgrep --exact qemu-tidepool)"
}

step_kvm_restore() {
    on first restore --force box
    compare_microvm first box
}

step_kvm_fork() {
    on first fork box copy
    cp box.state copy.state
    compare_microvm first copy
    change_microvm first copy 500
    compare_microvm first box
    on first sandbox rm box
}

# The second host would boot guests with another CPU, so it has to take the stored model.
step_kvm_second_host() {
    on first sandbox rm copy
    stop_vm_host first
    start_vm_host second --vm-cpu basic
    on second restore copy
    compare_microvm second copy
    on second sandbox rm copy
    stop_vm_host second
}
