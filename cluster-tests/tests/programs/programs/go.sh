# shellcheck shell=bash
# A static server that asks for MPTCP.
start() {
    in_background go-counter
    eventually is_listening 8000
}

check() { expect "$1" curl -s localhost:8000; }
