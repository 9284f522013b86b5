#!/bin/sh
# Lets login shells keep the template's PATH, which /etc/profile may reset. That PATH may lack all
# programs, so this uses only builtins.
set -eu
[ -d /etc/profile.d ] || exit 0
printf '%s\n' "$PATH" >/etc/profile.d/e2b-path.txt
# shellcheck disable=SC2016
printf '%s\n' \
    'IFS= read -r e2b_path </etc/profile.d/e2b-path.txt' \
    'case "$PATH:" in "$e2b_path":*) ;; *) export PATH="$e2b_path:$PATH" ;; esac' \
    'unset e2b_path' >/etc/profile.d/e2b-path.sh
