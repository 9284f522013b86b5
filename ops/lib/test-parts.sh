# shellcheck shell=bash
# The parts of `ops/test --long`, which sources this file. Each step and each test is in one of them.

# The parts that are made of tests, with their filters for nextest.
declare -A PART_FILTERS=(
    [agents]='binary(end_to_end) & test(/^(agents|providers)::/)'
    [api]='binary(end_to_end) & test(/^(api|console)::/)'
    [chaos]='package(tidepool-chaos-bench) - test(/_of_release_/)'
    [clients]='binary(end_to_end) & test(/^clients::/)'
    [clusters]='binary(end_to_end) & test(/^(backups|cluster|failover)::/)'
    [fuzzers]='package(tidepool-effect-fuzz)'
    [groups]='binary(end_to_end) & test(/^groups::/)'
    [hostile]='package(tidepool-hostile-fuzz)'
    [microvms]='binary(end_to_end) & test(/^(microvms::|matrix::microvm)/)'
    [programs]='binary(end_to_end) & test(/^(images|programs)::/)'
    [upgrades]='(binary(end_to_end) & test(/^upgrade::/)) | (binary(chaos) & test(/_of_release_/))'
)
PART_FILTERS[rest]="not ($(printf '(%s) | ' "${PART_FILTERS[@]}")none())"

list_parts() { printf '%s\n' checks demo packages targets "${!PART_FILTERS[@]}" | sort; }
