# shellcheck shell=bash
# Confined commands change files, in a sandbox with nested namespaces.
start() { mkdir work; }

check() {
    expect "$1" bwrap --unshare-all --ro-bind / / --proc /proc --dev /dev --bind work /mnt \
        sh -c 'echo >>/mnt/lines; wc -l </mnt/lines; touch /etc/forbidden 2>/dev/null'
}
