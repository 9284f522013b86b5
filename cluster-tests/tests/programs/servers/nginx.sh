# shellcheck shell=bash
# The master starts new workers on its old sockets.
start() {
    mkdir -p /var/log/nginx
    nginx
    # The master sleeps through a signal that arrives between its pid file and its main loop.
    eventually curl -s localhost
}

check() {
    echo "server { listen 80; return 200 $1; }" >/etc/nginx/sites-enabled/default
    nginx -s reload
    eventually expect "$1" curl -s localhost
}
