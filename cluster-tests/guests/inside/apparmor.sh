# shellcheck shell=bash
# The steps for AppArmor, whose profiles attach by path. steps.sh sources this file.

# The keeper's Python and `head` get profiles that forbid nearly everything.
step_apparmor() {
    printf 'profile %s { /usr/lib/** mr, }\n' /usr/bin/python3.11 /usr/bin/head |
        /input/apparmor_parser --replace --skip-cache
    start_keeper
    local keeper
    keeper="$(find_keeper_pid)"
    # A process of the host shows that the profile fits the sandbox's paths.
    expect_equal "a line under the profile" "" \
        "$(nsenter --mount --target "$keeper" head -n 1 /etc/hostname || true)"
    expect_equal "a line in the sandbox" keeper "$(tidepool exec keeper -- head -n 1 /etc/hostname)"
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
