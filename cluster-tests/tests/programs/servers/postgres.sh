# shellcheck shell=bash
# A client keeps a transaction open over TCP, and others commit beside it.
start() {
    sed -i 's/scram-sha-256/trust/' /etc/postgresql/*/main/pg_hba.conf
    pg_ctlcluster 15 main start
    psql -h localhost -U postgres -c 'create table committed(n int); create table pending(n int)'
    converse session psql -h localhost -U postgres --quiet --no-align --tuples-only
    expect 0 ask session 'begin; select count(*) from pending;'
}

check() {
    expect "$1" ask session 'insert into pending values (1); select count(*) from pending;'
    expect "$1 0" psql -h localhost -U postgres -qAtF ' ' -c 'insert into committed values (1)' \
        -c 'select count(*), (select count(*) from pending) from committed'
}
