# Shared by ops/setup, ops/test, ops/bench, ops/demo and ops/rootfs; meant to be sourced by bash.
#
# Holds the places everything agrees on (cache, target directory) and the small functions that more than one script needs.
# Sourcing it changes nothing on the machine.

TIDEPOOL_OPS="$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd -P)"
TIDEPOOL_ROOT="$(dirname "$TIDEPOOL_OPS")"
export TIDEPOOL_OPS TIDEPOOL_ROOT

export TIDEPOOL_CACHE="${TIDEPOOL_CACHE:-$HOME/.cache/tidepool}"

# Prints the checkout whose crates a target directory holds, if that checkout still exists.
find_target_owner() {
    local owner
    { read -r owner <"$1/tidepool-checkout"; } 2>/dev/null || return 0
    [ ! -e "$owner/Cargo.toml" ] || printf '%s\n' "$owner"
}

# The first checkout builds in `target`. Each further one, such as that of CI, has its own directory.
choose_target_dir() {
    local first="$TIDEPOOL_CACHE/target" own owner
    own="$TIDEPOOL_CACHE/checkouts/$(sha256sum <<<"$TIDEPOOL_ROOT" | cut -c 1-12)"
    owner="$(find_target_owner "$first")"
    if [ ! -d "$own" ] && [ "${owner:-$TIDEPOOL_ROOT}" = "$TIDEPOOL_ROOT" ]; then own="$first"; fi
    printf '%s\n' "$own"
}

# A user's own directory counts. A directory in the cache may be inherited from another checkout.
case "${CARGO_TARGET_DIR:-}" in
    '' | "$TIDEPOOL_CACHE"/target | "$TIDEPOOL_CACHE"/checkouts/*) CARGO_TARGET_DIR="$(choose_target_dir)" ;;
esac
export CARGO_TARGET_DIR
export DEBIAN_FRONTEND=noninteractive
# The daemons of tests, benches and demos pull no images.
export TIDEPOOL_REGISTRIES="${TIDEPOOL_REGISTRIES:-none}"

# The commit from which the upgrade tests start.
export LAST_RELEASE=d269220a

# RocksDB as ops/lib/build-rocksdb compiles it, one directory for each version.
rocksdb_version="$(sed -n '/^name = "librocksdb-sys"$/{n;s/^version = "\(.*\)"$/\1/p}' "$TIDEPOOL_ROOT/Cargo.lock")"
export ROCKSDB_LIB_DIR="$TIDEPOOL_CACHE/rocksdb/$rocksdb_version" ROCKSDB_STATIC=1

# Tools installed by rustup are not on the path of a fresh shell, nor are the system's on that of a non-login root.
case ":$PATH:" in *":$HOME/.cargo/bin:"*) ;; *) PATH="$HOME/.cargo/bin:$PATH" ;; esac
case ":$PATH:" in *":/usr/sbin:"*) ;; *) PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin" ;; esac
# A user's active Python environment may be too old or lack pip, so scripts search it last.
if [ "${#BASH_SOURCE[@]}" -gt 1 ]; then
    for environment in "${VIRTUAL_ENV:-}" "${CONDA_PREFIX:-}"; do
        [[ -n "$environment" && ":$PATH:" == *":$environment/bin:"* ]] || continue
        PATH=":$PATH:" && PATH="${PATH//":$environment/bin:"/:}" && PATH="${PATH#:}$environment/bin"
    done
    unset environment VIRTUAL_ENV CONDA_PREFIX PIP_REQUIRE_VIRTUALENV
fi
export PATH

# Progress goes to stderr: stdout belongs to data.
say() { printf '%s\n' "$*" >&2; }
warn() { printf 'warning: %s\n' "$*" >&2; }
die() {
    printf 'error: %s\n' "$*" >&2
    exit 1
}
have() { command -v "$1" >/dev/null 2>&1; }

# Prints the first python3 that has pip. Environments that uv makes have none.
find_python_with_pip() {
    local python
    while read -r python; do
        if "$python" -m pip --version >/dev/null 2>&1; then printf '%s\n' "$python" && return 0; fi
    done < <(type -ap python3)
    return 1
}

run_pip() {
    local python
    python="$(find_python_with_pip)" || die "no python3 has pip: install python3-pip, as ops/setup does"
    "$python" -m pip --disable-pip-version-check "$@"
}

# Lets rustup use the Rust of rust-toolchain.toml in every directory. If rustup cannot get that
# version, its default serves.
choose_rust() {
    local pinned
    have rustup && [ -z "${RUSTUP_TOOLCHAIN:-}" ] || return 0
    pinned="$(sed -n 's/^channel = "\(.*\)"$/\1/p' "$TIDEPOOL_ROOT/rust-toolchain.toml")"
    if rustup run "$pinned" rustc --version >/dev/null 2>&1 ||
        rustup toolchain install --no-self-update --profile minimal --component clippy,rustfmt "$pinned" >&2; then
        export RUSTUP_TOOLCHAIN="$pinned"
    else
        RUSTUP_TOOLCHAIN="$(rustup default | cut -d ' ' -f 1)"
        export RUSTUP_TOOLCHAIN
        warn "rustup cannot install the tested Rust $pinned, so $RUSTUP_TOOLCHAIN is used"
    fi
}

# Makes sure that the path has Node.js and npm, in the version of ops/console/package.json or newer.
# Where they are missing, micromamba installs them into the cache.
choose_node() {
    local major dir
    major="$(promised_node)"
    have npm && version_at_least "$(node --print process.versions.node)" "$major" && return 0
    dir="$(install_from_conda_forge "nodejs-$major" "nodejs=$major")" ||
        die "Node.js $major or newer with npm is needed: install it, or install micromamba"
    PATH="$dir:$PATH"
}

# install_from_conda_forge NAME PACKAGE: installs into the cache once, and prints the directory of the programs.
install_from_conda_forge() (
    prefix="$TIDEPOOL_CACHE/$1"
    mkdir -p "$TIDEPOOL_CACHE"
    exec 9>"$TIDEPOOL_CACHE/.$1.lock"
    flock 9
    # An installation cannot be renamed into place, so a file marks it as complete.
    if [ ! -f "$prefix/complete" ]; then
        have micromamba || exit 1
        mamba_root="$(mktemp -d "$TIDEPOOL_CACHE/.$1.XXXXXX")"
        trap 'rm -rf "$mamba_root"' EXIT
        rm -rf "$prefix"
        micromamba create --quiet --yes --root-prefix "$mamba_root" --prefix "$prefix" \
            --channel conda-forge --override-channels "$2" >&2 || exit 1
        touch "$prefix/complete"
    fi
    printf '%s\n' "$prefix/bin"
)

# Gives a further checkout the compiled dependencies of the first, and deletes the directories of
# checkouts that are gone.
seed_target_dir() {
    local other first="$TIDEPOOL_CACHE/target/debug"
    for other in "$TIDEPOOL_CACHE"/checkouts/*/tidepool-checkout; do
        [ ! -f "$other" ] || [ -n "$(find_target_owner "${other%/*}")" ] || rm -rf "${other%/*}"
    done
    [[ "$CARGO_TARGET_DIR" == "$TIDEPOOL_CACHE"/checkouts/* && -d "$first" ]] && have rsync || return 0
    mkdir -p "$CARGO_TARGET_DIR"
    # Cargo holds this lock while it builds.
    flock "$first/.cargo-lock" rsync --archive --hard-links --exclude '*tidepool[-_]*' \
        --include=/debug/build --exclude '/debug/*' "$first" "$CARGO_TARGET_DIR"
}

# Removes what another checkout has built in this target directory; dependencies stay. Cargo compares the times
# of files, not their places, so it would take that checkout's newer programs for ours.
claim_target_dir() {
    local profile manifest="--manifest-path=$TIDEPOOL_ROOT/Cargo.toml"
    [ "$(find_target_owner "$CARGO_TARGET_DIR")" != "$TIDEPOOL_ROOT" ] || return 0
    seed_target_dir || return 1
    for profile in dev release; do
        cargo tree --quiet "$manifest" --workspace --depth 0 --prefix none | awk 'NF {print "--package=" $1}' |
            xargs --no-run-if-empty cargo clean --quiet --profile "$profile" "$manifest" || return 1
    done
    mkdir -p "$CARGO_TARGET_DIR" && printf '%s\n' "$TIDEPOOL_ROOT" >"$CARGO_TARGET_DIR/tidepool-checkout"
}

# Does all that has to precede a call of cargo that compiles. It needs no root.
prepare_build() {
    choose_rust && "$TIDEPOOL_OPS/lib/build-rocksdb" && claim_target_dir
}

# run_nextest run|list OPTION...: runs or lists the workspace's tests.
run_nextest() {
    local nextest
    nextest="$("$TIDEPOOL_OPS/linters/install" cargo-nextest)" || return 1
    env -u TIDEPOOL_TOKEN -u TIDEPOOL_TEAM "$nextest" nextest "$@"
}

# version_at_least HAVE WANT: compares dotted versions numerically.
version_at_least() { [ "$(printf '%s\n%s\n' "$2" "$1" | sort -V | head -n 1)" = "$2" ]; }

# Prints the oldest version of Rust that builds Tidepool. rust-toolchain.toml pins the same version.
promised_rust() { sed -n 's/^rust-version = "\(.*\)"$/\1/p' "$TIDEPOOL_ROOT/Cargo.toml"; }

# Prints the oldest major version of Node.js for the console's tools and the tests.
promised_node() { sed -n 's/^ *"node": ">=\([0-9]*\)"$/\1/p' "$TIDEPOOL_OPS/console/package.json"; }

# check_criu PROGRAM: prints its version. If it cannot be used, prints the reason and fails.
check_criu() {
    local version out
    version="$("$1" --version 2>/dev/null | sed -n 's/^Version: *//p')" || true
    if [ -z "$version" ]; then
        echo "CRIU 4.2.1 or newer is needed to capture processes, and $1 does not start"
    elif ! version_at_least "$version" 4.2.1; then
        echo "CRIU 4.2.1 or newer is needed to capture processes, and $1 is $version"
    elif ! out="$("$1" check 2>&1)"; then
        echo "this kernel lacks something CRIU needs: $(grep -m 1 -i error <<<"$out" || tail -n 1 <<<"$out")"
    else
        echo "$version"
        return 0
    fi
    return 1
}

# check_runc PROGRAM: likewise. Older ones let a sandbox write to the host's /proc: CVE-2025-31133, -52565 and -52881.
check_runc() {
    local version fixed=1.4.0~rc.3
    version="$("$1" --version 2>/dev/null | sed -n 's/^runc version //p')" || true
    case "$version" in
        1.2.*) fixed=1.2.8 ;;
        1.3.*) fixed=1.3.3 ;;
    esac
    if [ -z "$version" ]; then
        echo "runc runs the sandboxes, and $1 does not start"
    elif ! version_at_least "${version/-rc/\~rc}" "$fixed"; then
        echo "a sandbox can break out of runc $version at $1: install 1.2.8, 1.3.3, 1.4.0 or newer"
    else
        echo "$version"
        return 0
    fi
    return 1
}

OS_RELEASE=/etc/os-release

# Prints the codename of this Debian. On another distribution, it prints nothing.
debian_codename() (
    ID=""
    [ ! -r "$OS_RELEASE" ] || . "$OS_RELEASE"
    [ "$ID" != debian ] || printf '%s\n' "${VERSION_CODENAME:-}"
)

# list_apt_mirrors SUITE: lists the web addresses from which apt fetches a suite. Apt itself is
# asked, because it knows both formats of sources, their options and their disabled entries.
list_apt_mirrors() {
    local source
    apt-get update --print-uris 2>/dev/null |
        sed -n "s#^'\(.*\)/dists/$1/\(In\)\?Release'.*#\1#p" |
        while read -r source; do
            case "$source" in
                # Debian's cloud images keep their mirrors in a file, one in each line.
                mirror+file:*) awk '{ print $1 }' "${source#mirror+file:}" ;;
                *) printf '%s\n' "$source" ;;
            esac
        done | grep -E '^https?://'
}

# Prints Debian's main mirror, which is the default of debootstrap.
find_main_mirror() { sed -n 's/^DEF_MIRROR="\(.*\)"$/\1/p' "$(command -v debootstrap)"; }

# Prints the address of a mirror of Debian. It also has to have other suites than this machine's.
apt_mirror() {
    local code mirror="${TIDEPOOL_DEBIAN_MIRROR:-}"
    code="$(debian_codename)"
    if [ -z "$mirror" ] && [ -n "$code" ]; then
        # The archives of vendors use the codename too, but only Debian has a suite for updates.
        mirror="$(list_apt_mirrors "$code-updates" || list_apt_mirrors "$code" || true)"
    fi
    if [ -z "$mirror" ] && have debootstrap; then
        # Ubuntu's mirrors lack Debian's suites.
        mirror="$(find_main_mirror)"
    fi
    [ -n "$mirror" ] || die "no mirror of Debian is known: run ops/setup, or set TIDEPOOL_DEBIAN_MIRROR"
    mirror="${mirror%%$'\n'*}"
    [[ "$mirror" =~ ^https?://[^[:space:]]+$ ]] ||
        die "TIDEPOOL_DEBIAN_MIRROR is \"$mirror\", but has to be one http:// or https:// address"
    printf '%s\n' "${mirror%/}"
}

# The keys that sign Debian's archive. ops/setup installs them, also on Ubuntu.
APT_KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg

require_keyring() {
    [ -r "$APT_KEYRING" ] || die "Debian's packages cannot be verified without $APT_KEYRING:" \
        "install the package debian-archive-keyring, as ops/setup does"
}

# apt_get ARGUMENT...: apt-get that asks nothing. Lists already on the machine are tried first; they are fetched when there
# are none or when they are too old.
apt_get() {
    local get=(apt-get -qq -y -o Acquire::Retries=5 -o DPkg::Lock::Timeout=600 -o Dpkg::Use-Pty=0 -o APT::Sandbox::User=root)
    if [ -n "$(find /var/lib/apt/lists -name '*Packages*' -print -quit 2>/dev/null)" ] && "${get[@]}" "$@"; then return 0; fi
    say "fetching the package lists"
    "${get[@]}" update >&2 || die "the package lists cannot be fetched: check this machine's apt sources and network"
    "${get[@]}" "$@"
}

# Keeps the directories of this machine out of the programs' panic messages.
remap_source_paths() {
    local sources
    cargo fetch --locked --quiet
    RUSTFLAGS="${RUSTFLAGS:-} --remap-path-prefix=$CARGO_TARGET_DIR=target"
    for sources in "${CARGO_HOME:-$HOME/.cargo}"/registry/src/*; do
        RUSTFLAGS+=" --remap-path-prefix=$sources=crates"
    done
    export RUSTFLAGS
}
