#!/bin/sh
# Adds the authority in $1 to the system's roots and to Java's, and the system's roots to the
# bundle in $2. It runs as root in the sandbox. An image may lack any of these places.
for roots in /etc/ssl/certs/ca-certificates.crt /etc/pki/tls/certs/ca-bundle.crt \
    /etc/ssl/ca-bundle.pem; do
    [ -f "$roots" ] && cat "$roots" >>"$2" && { echo && cat "$1"; } >>"$roots"
done
# In a Debian without roots, for programs that lack the variables.
for roots in /etc/ssl/certs/ca-certificates.crt /usr/lib/ssl/cert.pem; do
    [ -e /etc/debian_version ] && [ ! -e "$roots" ] && mkdir -p "${roots%/*}" && cat "$2" >"$roots"
done
for anchors in /usr/local/share/ca-certificates /etc/pki/ca-trust/source/anchors; do
    [ -d "${anchors%/*}" ] && mkdir -p "$anchors" && cat "$1" >"$anchors/tidepool-egress.crt"
done
if [ -d /etc/apt/apt.conf.d ]; then
    echo "Acquire::https::CaInfo \"$2\";" >/etc/apt/apt.conf.d/00tidepool-egress
fi
PATH="${JAVA_HOME:-/usr}/bin:$PATH"
if command -v keytool; then
    keytool -importcert -cacerts -storepass changeit -noprompt -alias "${1##*/}" -file "$1"
fi
