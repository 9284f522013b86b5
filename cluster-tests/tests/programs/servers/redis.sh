# shellcheck shell=bash
# Its data are only in memory, a client stays connected, and a forked child writes a snapshot.
start() {
    in_background redis-server --save '' --enable-debug-command yes
    eventually redis-cli debug populate 50000
    converse client redis-cli
}

check() {
    expect "$1" ask client 'incr counter'
    redis-cli bgsave
    eventually sh -c 'redis-cli info | grep rdb_bgsave_in_progress:0'
    redis-check-rdb dump.rdb | grep '50001 keys read'
}
