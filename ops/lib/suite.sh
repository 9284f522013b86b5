# shellcheck shell=bash
# Fetches packages of any Debian suite without touching the system's own. Sourced after lib.sh by
# install-programs, ops/packaging/bundle-programs and ops/lint. Needs no root.

# The suite whose CRIU and runc are recent enough.
# shellcheck disable=SC2034 # The scripts that source this file read it.
PROGRAMS_SUITE=forky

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

# open_suite WORK SUITE: fetches the suite's package lists. The package database is empty, so an
# `install` brings all dependencies, libc too.
open_suite() {
    local work="$1" suite="$2" mirror
    mirror="$(apt_mirror)" ||
        die "cannot fetch packages of suite $suite: this machine's apt sources name no mirror"
    mkdir -p "$work"/{lists/partial,cache/archives/partial,etc/preferences.d}
    : >"$work/status"
    echo "deb [signed-by=$APT_KEYRING] $mirror $suite main" >"$work/etc/sources.list"
    private_apt "$work" update >&2 ||
        die "the package lists of suite $suite could not be fetched from this machine's mirror"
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
