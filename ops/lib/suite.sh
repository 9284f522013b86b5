# shellcheck shell=bash
# Fetches packages of any Debian suite without touching the system's own. Sourced after lib.sh.
# Needs no root.

# shellcheck source=ops/lib/versions.sh
. "$TIDEPOOL_OPS/lib/versions.sh"

# shellcheck disable=SC2034 # The scripts that source this file read it.
TESTED_PROGRAMS="CRIU $TESTED_CRIU and runc $TESTED_RUNC"
# A package that Debian removes from testing usually stays in this suite.
UNSTABLE_SUITE=sid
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

# open_archive WORK ADDRESS SUITE: fetches the suite's package lists. The package database is
# empty, so an `install` brings all dependencies, libc too.
open_archive() {
    local work="$1" address="$2" suite="$3"
    require_keyring
    ! fetch_lists "$work" "$address" "$suite" "$APT_KEYRING" || return 0
    [ "$suite" != "$KEYRING_SUITE" ] || return 1
    say "this machine's keys may be too old for suite $suite; trying those of $KEYRING_SUITE"
    fetch_keyring "$work/keys" "$address" &&
        fetch_lists "$work" "$address" "$suite" "$work/keys/keyring.gpg"
}

# open_suite WORK SUITE: opens a suite of this machine's mirror.
open_suite() {
    local mirror
    mirror="$(apt_mirror)" || exit 1
    open_archive "$1" "$mirror" "$2" ||
        die "the package lists of suite $2 could not be fetched from $mirror:" \
            "check the network, or name another mirror in TIDEPOOL_DEBIAN_MIRROR"
}

# download_packages WORK NAME...: downloads packages of the open suite, and all that they depend
# on, into WORK/cache/archives.
download_packages() {
    private_apt "$1" -y --no-install-recommends --download-only install "${@:2}" >&2
}

# fetch_packages WORK SUITE NAME...: opens a suite, and downloads packages.
fetch_packages() {
    open_suite "$1" "$2"
    download_packages "$1" "${@:3}" || die "these packages of suite $2 could not be fetched: ${*:3}"
}

# fetch_from_archive WORK ADDRESS SUITE NAME...: likewise from any archive, but a failure only
# returns. The downloads of an earlier attempt are deleted.
fetch_from_archive() {
    rm -rf "$1"/{cache,keys,lists}
    open_archive "$1" "$2" "$3" && download_packages "$1" "${@:4}"
}

# Prints the snapshot with the tested versions. Debian's archive of snapshots lies in the domain of
# its main mirror.
find_snapshot() {
    find_main_mirror |
        sed -E "s#^https?://[^.]+(\\.[^/]+).*#https://snapshot\\1/archive/debian/$PROGRAMS_SNAPSHOT#"
}

# fetch_tested_programs WORK NAME...: downloads packages, with criu and runc in their tested
# versions. Prints where they come from. The mirror comes first, because the snapshot is slow.
fetch_tested_programs() {
    local work="$1" name mirror packages=()
    local snapshot="${TIDEPOOL_DEBIAN_SNAPSHOT:-$(find_snapshot)}"
    mirror="$(apt_mirror)" || exit 1
    for name in "${@:2}"; do
        case "$name" in
            criu) packages+=("criu=$TESTED_CRIU") ;;
            runc) packages+=("runc=$TESTED_RUNC") ;;
            *) packages+=("$name") ;;
        esac
    done
    if fetch_from_archive "$work" "$mirror" "$PROGRAMS_SUITE" "${packages[@]}"; then
        echo "Debian's suite $PROGRAMS_SUITE"
        return 0
    fi
    say "the mirror did not deliver ${packages[*]}; trying the snapshot $snapshot"
    fetch_from_archive "$work" "$snapshot" "$PROGRAMS_SUITE" "${packages[@]}" &&
        echo "a snapshot of Debian's suite $PROGRAMS_SUITE"
}

# fetch_present_programs WORK NAME...: likewise, in the versions that the mirror has today.
fetch_present_programs() {
    local mirror suite
    mirror="$(apt_mirror)" || exit 1
    for suite in "$PROGRAMS_SUITE" "$UNSTABLE_SUITE"; do
        say "trying the present versions of suite $suite"
        fetch_from_archive "$1" "$mirror" "$suite" "${@:2}" || continue
        echo "Debian's suite $suite"
        return 0
    done
    return 1
}

# find_program NAME: prints the path of the criu or runc that ops/setup checks.
find_program() {
    local variable="TIDEPOOL_${1^^}"
    printf '%s\n' "${!variable:-$TIDEPOOL_CACHE/$1/$1}"
}

# read_program_version PROGRAM: prints the version that a criu or a runc reports.
read_program_version() {
    "$1" --version 2>/dev/null | sed -n 's/^\(Version:\|runc version\) *//p'
}

# is_tested_release NAME VERSION: a program does not report the revision of its Debian package, so
# this compares only the release.
is_tested_release() {
    local tested="TESTED_${1^^}"
    [ "${2%%+*}" = "${!tested%%[+-]*}" ]
}

# warn_if_untested NAME PROGRAM
warn_if_untested() {
    local version tested="TESTED_${1^^}"
    version="$(read_program_version "$2")" || return 0
    is_tested_release "$1" "$version" ||
        warn "this is $1 $version, but Tidepool is tested with ${!tested}"
}
