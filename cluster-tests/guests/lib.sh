# shellcheck shell=bash
# The cache of the make-* scripts of this directory, which source it.

# shellcheck source=ops/lib.sh
. "$(dirname "${BASH_SOURCE[0]}")/../../ops/lib.sh"
# shellcheck source=ops/lib/suite.sh
. "$TIDEPOOL_OPS/lib/suite.sh"

GUEST_CACHE="$TIDEPOOL_CACHE/guests"

# print_cached NAME FUNCTION: prints the cache directory NAME. If it is missing, `FUNCTION OUT`
# fills it first, in a scratch directory. The name of a directory includes the hash of the calling
# script, so a changed recipe builds anew and replaces the old result.
print_cached() {
    local name="$1" build="$2" result
    result="$GUEST_CACHE/$name.$(sha256sum <"$0" | cut -c 1-12)"
    mkdir -p "$GUEST_CACHE"
    (
        flock 9
        [ ! -d "$result" ] || exit 0
        say "guests: making $name (once)"
        scratch="$(mktemp -d "$GUEST_CACHE/.scratch.XXXXXX")"
        trap 'rm -rf "$scratch"' EXIT
        cd "$scratch" || exit
        mkdir out
        "$build" "$scratch/out" >&2
        rm -rf "${GUEST_CACHE:?}/$name".*
        mv -T out "$result"
    ) 9>"$GUEST_CACHE/.lock-$name"
    printf '%s\n' "$result"
}
