# shellcheck shell=bash
# Collects files of Debian's packages with their licences, for the bundle-* scripts of ops/packaging.
# The functions work in the caller's directory $work, and fill $work/bundle.
# shellcheck disable=SC2154 # The caller sets `work`.

# unpack_packages DEB...: unpacks into one root, and lists each file with the archive that it came from.
unpack_packages() {
    local deb
    for deb in "$@"; do
        [ -f "$deb" ] || continue
        dpkg-deb -X "$deb" "$work/root" | sed "s|^\.|$deb $work/root|"
    done >"$work/origins"
}

# copy_file FILE TARGET: copies a file, and notes its package.
copy_file() {
    local file
    file="$(realpath "$1")"
    awk -v file="$file" '$2 == file { print $1; found = 1 } END { exit !found }' \
        "$work/origins" >>"$work/used" || die "$file is in none of the fetched packages"
    install -D -m 755 "$file" "$2"
}

# copy_programs FILE...: copies programs, their loader and their libraries.
copy_programs() {
    local loader program library
    loader="$(find "$work/root" -name 'ld-linux*.so*' -type f -print -quit)"
    copy_file "$loader" "$work/bundle/lib/${loader##*/}"
    for program in "$@"; do
        copy_file "$program" "$work/bundle/${program##*/}"
        "$loader" --library-path "${loader%/*}" --list "$program" |
            awk '$2 == "=>" && $1 !~ /ld-linux/ { print $3 }' >>"$work/libraries"
    done
    while read -r library; do
        copy_file "$library" "$work/bundle/lib/${library##*/}"
    done < <(sort -u "$work/libraries")
    chmod 644 "$work"/bundle/lib/lib*
}

# Standard input begins the list of sources. Debian's copyright files refer to common-licenses.
copy_licences() {
    local deb package licences="$work/bundle/licenses"
    mkdir "$licences"
    cp -rL "$work/root/usr/share/common-licenses" "$licences"
    cat >"$licences/SOURCES"
    cat >>"$licences/SOURCES" <<TEXT
PACKAGE.copyright has each one's licence. /usr/share/common-licenses there is common-licenses here.

To get a source: apt-get source SOURCE=VERSION, or look it up in Debian's snapshot archive.
TEXT
    while read -r deb; do
        package="$(dpkg-deb -f "$deb" Package)"
        cp -L "$work/root/usr/share/doc/$package/copyright" "$licences/$package.copyright"
        # shellcheck disable=SC2016 # These are fields of dpkg.
        dpkg-deb --show --showformat \
            '\nPackage: ${Package} ${Version}\nSource: ${source:Package}=${source:Version}\n' "$deb"
        # These fields name the sources that are linked statically.
        dpkg-deb -I "$deb" control | grep -E '^(Static-)?Built-Using:' || true
    done < <(sort -u "$work/used") >>"$licences/SOURCES"
}
