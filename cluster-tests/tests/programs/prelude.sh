# shellcheck shell=bash
# Precedes the script of every program.
cd /root || exit

# eventually COMMAND...: waits for its success. The time limit of the turn ends a hang.
eventually() { until "$@" >/dev/null 2>&1; do sleep 0.1; done; }

# expect TEXT COMMAND...: compares the command's output.
expect() {
    local seen
    seen="$("${@:2}" 2>&1)" || true
    [ "$seen" = "$1" ] || { echo "${*:2}: saw '$seen', wanted '$1'" >&2 && return 1; }
}

in_background() { "$@" </dev/null >>/root/log 2>&1 & }

is_listening() { : <>"/dev/tcp/127.0.0.1/$1"; }

# converse NAME COMMAND...: starts a program that answers each line of `ask NAME LINE` with one.
converse() {
    mkfifo "/root/$1.in" "/root/$1.out"
    "${@:2}" <>"/root/$1.in" 1<>"/root/$1.out" 2>&1 &
}

ask() {
    local line
    echo "$2" >"/root/$1.in"
    read -r line <"/root/$1.out"
    echo "$line"
}
