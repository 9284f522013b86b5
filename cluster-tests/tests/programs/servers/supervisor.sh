# shellcheck shell=bash
# It binds its socket under a temporary name, and links it to the final one.
start() {
    printf '[program:sleeper]\ncommand=sleep infinity\nstartsecs=0\n' >/etc/supervisor/conf.d/sleeper.conf
    mkdir -p /var/log/supervisor
    supervisord -c /etc/supervisor/supervisord.conf
    eventually supervisorctl status sleeper
    supervisorctl pid sleeper >known
}

check() {
    expect "$(cat known)" supervisorctl pid sleeper
    supervisorctl restart sleeper
    supervisorctl pid sleeper >known
}
