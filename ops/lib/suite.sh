# shellcheck shell=bash
# Fetches packages of any Debian suite without touching the system's own. Sourced after lib.sh by
# install-programs, ops/packaging/bundle-programs and ops/lint. Needs no root.

# The suite whose CRIU and runc are recent enough.
# shellcheck disable=SC2034 # The scripts that source this file read it.
PROGRAMS_SUITE=forky
# Ubuntu 24.04 has Debian's keys only up to this suite, whose updates bring the later keys.
KEYRING_SUITE=bookworm

# private_apt WORK ARGUMENT...: apt-get with all state, sources and hooks in WORK. The machine's
# proxies and certificates stay.
private_apt() {
    local work="$1"
    shift
    # Signatures are checked, ages are not: a frozen mirror or a wrong clock can at worst give an
    # older version. Apt's own sandbox user could not read a directory below a private home.
    apt-get -qq -o Dir::State="$work" -o Dir::State::lists="$work/lists" \
        -o Dir::State::status="$work/status" \
        -o Dir::Etc::sourcelist="$work/etc/sources.list" -o Dir::Etc::sourceparts=- \
        -o Dir::Etc::preferences=- -o Dir::Etc::preferencesparts="$work/etc/preferences.d" \
        -o Dir::Cache="$work/cache" -o Dir::Cache::archives="$work/cache/archives" \
        -o Acquire::Check-Valid-Until=false -o Acquire::Check-Date=false \
        -o Acquire::Languages=none -o Acquire::Retries=5 -o Acquire::PDiffs=false \
        -o APT::Sandbox::User=root -o APT::Update::Post-Invoke::= -o DPkg::Lock::Timeout=120 "$@"
}

# fetch_lists WORK MIRROR SUITE KEYRING
fetch_lists() {
    mkdir -p "$1"/{lists/partial,cache/archives/partial,etc/preferences.d}
    : >"$1/status"
    echo "deb [signed-by=$4] $2 $3 main" >"$1/etc/sources.list"
    private_apt "$1" -o APT::Update::Error-Mode=any update >&2
}

# fetch_keyring WORK MIRROR: puts Debian's newer keys into WORK/keyring.gpg. The machine's own keys
# verify the package that has them.
fetch_keyring() (
    fetch_lists "$1" "$2" "$KEYRING_SUITE" "$APT_KEYRING" && cd "$1" &&
        private_apt "$1" download debian-archive-keyring >&2 &&
        dpkg-deb --extract debian-archive-keyring_*.deb . &&
        cp usr/share/keyrings/debian-archive-keyring.gpg keyring.gpg
)

# open_suite WORK SUITE: fetches the suite's package lists. The package database is empty, so an
# `install` brings all dependencies, libc too.
open_suite() {
    local work="$1" suite="$2" mirror
    mirror="$(apt_mirror)" || exit 1
    require_keyring
    ! fetch_lists "$work" "$mirror" "$suite" "$APT_KEYRING" || return 0
    if [ "$suite" != "$KEYRING_SUITE" ]; then
        say "this machine's keys may be too old for suite $suite; trying those of $KEYRING_SUITE"
        fetch_keyring "$work/keys" "$mirror" &&
            fetch_lists "$work" "$mirror" "$suite" "$work/keys/keyring.gpg" && return 0
    fi
    die "the package lists of suite $suite could not be fetched from $mirror:" \
        "check the network, or name another mirror in TIDEPOOL_DEBIAN_MIRROR"
}

# fetch_packages WORK SUITE NAME...: downloads packages and all that they depend on into
# WORK/cache/archives.
fetch_packages() {
    local work="$1" suite="$2"
    shift 2
    open_suite "$work" "$suite"
    private_apt "$work" -y --no-install-recommends --download-only install "$@" >&2 ||
        die "these packages of suite $suite could not be fetched: $*"
}
