# shellcheck shell=sh
# The command of a host's pod: checks the node, and starts the daemon with the pod's arguments.

# A signal waits for the check, which removes its trial sandbox.
trap 'exit 143' TERM

# Some systems mount /var with noexec. This changes only the pod's own mount.
mount -o remount,bind,exec /var/lib/tidepool

# The sandboxes of an earlier pod are frozen, and must not wait for a check.
if ! ls /run/netns/tp-* >/dev/null 2>&1 && ! tidepool-host --check "$@"; then
    # A node that has had a daemon may need a daemon again, for example to free its disk.
    if [ "${REQUIRE_CHECK:-}" = true ] && [ ! -e "${TIDEPOOL_STATE_DIR:-/var/lib/tidepool}/host.lock" ]; then
        echo "mend this node, or set host.requireCheck=false to use it as it is" >&2
        exit 12
    fi
fi
exec tidepool-host "$@"
