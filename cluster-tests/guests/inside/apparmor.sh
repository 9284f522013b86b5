# shellcheck shell=bash
# The steps for AppArmor, whose profiles attach by path. steps.sh sources this file.

# The keeper's Python gets a profile that forbids nearly everything.
step_apparmor() {
    echo 'profile /usr/bin/python3.11 { /usr/lib/** mr, }' |
        /input/apparmor_parser --replace --skip-cache
    start_keeper
    local read=(python3 -ISc 'open("/root/keeper.py")')
    tidepool exec keeper -- "${read[@]}"
    # A process of the host shows that the profile fits the sandbox's path.
    nsenter --mount --target "$(find_keeper_pid)" "${read[@]}" 2>/root/denied || cat /root/denied
    grep PermissionError /root/denied
    tidepool restore --force keeper
    check_word
    systemctl restart tidepool-host
    change_word tidepool exec keeper --
    [ -z "$(tidepool sandbox show keeper --json | read_field lacks_processes)" ]
}

# The second boot has no AppArmor, and restores the keeper of the first boot.
step_without_apparmor() {
    expect_equal "AppArmor's switch" N "$(</sys/module/apparmor/parameters/enabled)"
    wait_for_keeper
    check_word
}
