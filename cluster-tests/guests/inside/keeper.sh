# shellcheck shell=bash
# The sandbox `keeper`, whose process holds a random word in memory. steps.sh uses it to show that
# memory survives. The guest keeps its own copy of the word in a file.

WORD_FILE=/root/word
# Sends its argument to keeper.py and prints the response.
# shellcheck disable=SC2016
CLIENT='exec 3<>/dev/tcp/127.0.0.1/7000 && echo "$0" >&3 && read -r word <&3 && echo "$word"'

find_keeper_pid() { pgrep --full '^python3 -IS /root/keeper.py'; }

# An earlier step may have imported the image.
import_image() {
    tidepool image list | grep -w debian >/dev/null || tidepool image import debian /input/debian
}

start_keeper() {
    [ ! -e "$WORD_FILE" ] || return 0
    import_image
    tidepool sandbox create keeper --image debian
    tidepool cp /input/inside/keeper.py keeper:/root/keeper.py
    tidepool exec keeper -- sh -c '{ exec python3 -IS /root/keeper.py 2>/dev/null & } | cat'
    change_word tidepool exec keeper --
}

# change_word PREFIX...: gives the keeper a new word. PREFIX runs a command in its network.
change_word() {
    local word
    word="$(</proc/sys/kernel/random/uuid)"
    expect_equal "the new word" "$word" "$("$@" bash -c "$CLIENT" "$word")"
    echo "$word" >"$WORD_FILE"
}

# No turn follows this change, so only the commit at the shutdown can save it.
change_word_without_turn() { change_word nsenter --net --target "$(find_keeper_pid)"; }

check_word() {
    expect_equal "the word in memory" "$(<"$WORD_FILE")" \
        "$(tidepool exec keeper -- bash -c "$CLIENT" '')"
}

# Only looks: a command in the sandbox could be the reason for its restore.
wait_for_keeper() {
    local state
    while state="$(tidepool sandbox show keeper --json | read_field state)"; do
        [ "$state" != running ] || return 0
        [ "$SECONDS" -lt "$HANG_SECONDS" ] || break
        sleep 2
    done
    tidepool sandbox show keeper
    return 1
}
