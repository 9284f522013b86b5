#!/bin/sh
# Installs the programs that E2B's SDKs and ready commands use, if the image lacks them.
set -eu
missing=
for pair in bash:bash sudo:sudo curl:curl git:git ss:iproute2 pgrep:procps; do
    command -v "${pair%:*}" >/dev/null || missing="$missing ${pair#*:}"
done
if [ -z "$missing" ]; then exit 0; fi
echo "installing$missing"
# shellcheck disable=SC2086
if command -v apt-get >/dev/null; then
    # Without a network, fail soon.
    timeout 60 apt-get -q -o Acquire::Retries=0 -o Acquire::http::Timeout=10 update
    DEBIAN_FRONTEND=noninteractive apt-get -qy -o Acquire::Retries=0 --no-install-recommends \
        install ca-certificates $missing
elif command -v apk >/dev/null; then
    apk add --no-cache ca-certificates $missing
else
    echo "the image has neither apt-get nor apk" >&2
    exit 1
fi
