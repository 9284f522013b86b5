# shellcheck shell=bash
# The step `pod`: a cluster of the service and the chart's pod, under a kubelet whose cgroups
# systemd manages.

POD_SOCKET=/var/lib/pod/host.sock

await() {
    local end=$((SECONDS + HANG_SECONDS))
    until "$@" &>/dev/null; do
        [ "$SECONDS" -lt "$end" ] || { tail -n 20 /var/log/pods/*/*/*.log && "$@"; } || return 1
        sleep 3
    done
}

start_kubelet() {
    mkdir pods
    cat >containerd.toml <<END
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = { SystemdCgroup = true }
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
staticPodPath: /root/pods
enableServer: false
makeIPTablesUtilChains: false
authentication: {webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
END
    modprobe overlay
    systemd-run --unit containerd --service-type notify --property Delegate=yes \
        --setenv "PATH=/input/pod:$PATH" /input/pod/containerd --config /root/containerd.toml
    for image in /input/pod/*.tar; do /input/pod/ctr --namespace k8s.io images import "$image"; done
    systemd-run --unit kubelet /input/pod/kubelet --config /root/kubelet.yaml --node-ip 10.0.0.1
}

start_services() {
    local secrets=/etc/tidepool/secret
    mkdir $secrets
    for name in store-secret domain-key; do head -c 32 /dev/urandom | sha256sum | cut -c -64 >$secrets/$name; done
    printf '%s = "%s"\n' listen 10.0.0.1:7480 peers 10.0.0.1:7480 secret $secrets/store-secret \
        >>/etc/tidepool/store.toml
    printf '%s = "%s"\n' listen 10.0.0.1:7441 store 10.0.0.1:7480 state-dir /var/lib/service \
        store-secret $secrets/store-secret domain-key $secrets/domain-key >>/etc/tidepool/host.toml
    systemctl restart tidepool-store tidepool-host
}

step_pod() {
    local old new
    ip address add 10.0.0.1 dev lo
    start_kubelet
    start_services
    import_image
    cp /input/pod/host.json pods
    await tidepool --socket $POD_SOCKET status
    expect_equal "the pod's faults" "" "$(grep -h 'its pod lacks' /var/log/pods/*/*/*.log || true)"
    rm -f "$WORD_FILE"
    TIDEPOOL_SOCKET=$POD_SOCKET start_keeper
    expect_equal "its host" pod "$(tidepool sandbox show keeper --json | read_field host)"
    old="$(find_keeper_pid)"

    rm pods/host.json
    await bash -c '! ls -d /sys/fs/cgroup/kubepods.slice/*/*/*.scope'
    await check_word
    new="$(find_keeper_pid | grep -vx "$old")"
    grep -x 'frozen 1' "/sys/fs/cgroup$(cut -d : -f 3 "/proc/$old/cgroup")/cgroup.events"
    kill -KILL "$old"
    await test ! -e "/proc/$old/exe"
    systemctl stop kubelet containerd

    # This start takes longer than a lease lasts.
    mkdir /run/systemd/system/tidepool-host.service.d
    printf '[Service]\nExecStartPre=sleep 5\n' >/run/systemd/system/tidepool-host.service.d/slow.conf
    systemctl daemon-reload
    tidepool events --kind host.lost --json | grep -o '"seq":[0-9]*' >losses
    systemctl restart tidepool-host
    journalctl --unit tidepool-host | grep 'announced a restart'
    check_word
    expect_equal "the keeper's pid" "$new" "$(find_keeper_pid)"
    tidepool events --kind host.lost --json | grep -o '"seq":[0-9]*' | diff - losses
    tidepool sandbox rm keeper

    # The pod's guard and its frozen copy would wait for the next pod.
    echo 1 | tee /sys/fs/cgroup/tidepool*/cgroup.kill
}
