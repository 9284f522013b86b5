# shellcheck shell=bash
# The step with Debian's Docker and ufw. `steps.sh` sources it.
#
# The guest has no network card. Its outside is a network namespace, with addresses that are
# reserved for documentation.

OWN_ADDRESS=203.0.113.1
OUTSIDE_ADDRESS=203.0.113.2
SERVER_PORT=8000

# start_server NAME [OPTION...]: sends its name to each client.
start_server() {
    systemd-run --quiet --unit "server-$1" "${@:2}" \
        systemd-socket-activate --listen "0.0.0.0:$SERVER_PORT" --accept --inetd echo "$1"
}

make_outside() {
    ip netns add outside
    ip link add uplink type veth peer name eth0 netns outside
    ip address add "$OWN_ADDRESS/24" dev uplink
    ip link set uplink up
    ip -n outside address add "$OUTSIDE_ADDRESS/24" dev eth0
    ip -n outside link set eth0 up
    ip route add default via "$OUTSIDE_ADDRESS"
    start_server outside --property NetworkNamespacePath=/run/netns/outside
}

start_firewalls() {
    # Only Tidepool keeps a sandbox from this port.
    ufw allow "$SERVER_PORT/tcp"
    ufw --force enable
    systemctl start ufw docker
}

# ask_servers ADDRESSES COMMAND...: prints the names of the servers that respond within that command.
ask_servers() {
    "${@:2}" python3 -IS -c '
import socket, sys
for address in sys.argv[2].split():
    with socket.socket() as client:
        client.settimeout(3)
        if client.connect_ex((address, int(sys.argv[1]))) == 0:
            client.settimeout(None)
            print(client.recv(99).decode().strip() or "nameless")' "$SERVER_PORT" "$1"
}

check_firewalls_run() {
    local rules
    systemctl is-active docker
    rules="$(iptables -S FORWARD)"
    echo "$rules"
    [[ "$rules" = *"-P FORWARD DROP"* && "$rules" = *DOCKER-USER* && "$rules" = *ufw-before-forward* ]]
}

# check_reach SANDBOX: the host is closed at once, and the way out comes back by itself.
check_reach() {
    local inside=(tidepool exec "$1" --) deadline=$((SECONDS + HANG_SECONDS)) own reached
    own="$(ip -4 -oneline address | awk '$2 != "lo" {sub("/.*", "", $4); print $4}')"
    while
        reached="$(ask_servers "$own $OUTSIDE_ADDRESS" "${inside[@]}")"
        [ -z "$reached" ]
    do [ "$SECONDS" -lt "$deadline" ]; done
    expect_equal "the servers that $1 reaches" outside "$reached"
    expect_equal "the host's server, from outside" host "$(ask_servers "$OWN_ADDRESS" ip netns exec outside)"
}

step_firewalls() {
    local change
    make_outside
    start_server host
    start_firewalls
    import_image
    tidepool sandbox create first --image debian --network
    for change in : "systemctl restart docker" "systemctl restart ufw" \
        "nft flush ruleset && systemctl restart ufw docker"; do
        echo "after $change"
        sh -c "$change"
        check_firewalls_run
        check_reach first
    done
    tidepool fork first second
    check_reach second
    tidepool-host --check
    tidepool sandbox rm first
    tidepool sandbox rm second
    check_firewalls_run
    [[ "$(iptables -S)" != *tidepool* ]]
}
