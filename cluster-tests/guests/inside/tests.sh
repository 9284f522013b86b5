# shellcheck shell=bash
# The steps that run tests of the workspace, whose expectations depend on the kernel. They use the
# debug build that `copy-tests` brings, and no package.

prepare_tests() {
    export TIDEPOOL_TEST_ROOTFS=/input/lean
    export TIDEPOOL_RUNC=/input/bin/runc TIDEPOOL_CRIU=/input/bin/criu
    [ ! -d /root/tests ] || return 0
    # The tests keep prepared states beside their programs, and /input is read-only.
    cp -r /input/tests /root
    mkdir -p "$(dirname "$(</input/fuzzer-path)")"
    ln -s /root/tests/tidepool-effect-fuzz "$(</input/fuzzer-path)"
    # Some tests need Python outside of their sandboxes too.
    cp -a --no-clobber /input/lean/usr/{bin,lib} /usr
}

# run_tests BINARY TEST...: runs each test in a process of its own, as nextest does. A failed or
# unknown test joins the array `failed_tests`.
run_tests() {
    local binary="/root/tests/$1" test began
    for test in "${@:2}"; do
        began="$SECONDS"
        if "$binary" --exact "$test" 2>&1 | tee output && grep -qw '1 passed' output; then
            echo "passed in $((SECONDS - began)) s: $test"
        else
            failed_tests+=("$test")
        fi
    done
}

# The inspector's own tests of changed files. Many build machines cannot run them with trampolines.
step_effects() {
    /input/tests/effects every_operation reading_dirties _rearm overflow_ host_write file_moved
}

step_probes() {
    local failed_tests=()
    prepare_tests
    run_tests effects best_probe_set_is_chosen invalid_registration_is_refused \
        syscalls_set_reports_{possible_changes,mapped_files}
    run_tests fuzzers finds::{ctime,ext4}_probes_miss_nothing
    run_tests end_to_end effects::probe_set_is_chosen_automatically_or_by_name \
        effects::effects_are_restored_with_{ctime,ext4,syscalls}_probes
    expect_equal "the failed tests" "" "${failed_tests[*]}"
}

step_shortcuts() {
    local failed_tests=()
    prepare_tests
    run_tests end_to_end \
        images::files_of_an_image_have_equal_numbers_in_each_form_of_erofs \
        images::process_with_a_removed_image_file_is_restored_before_the_image_has_arrived \
        images::pulls::pulled_layers_are_fetched_once_and_sandboxes_outlive_their_tag \
        forks::lazy_memory::forks_share_one_staging_and_need_no_shortcut \
        forks::lazy_memory::process_gets_all_pages_before_its_memory_is_searched_for_databases \
        forks::lazy_memory::fork_finds_its_memory_whatever_it_does_and_so_does_the_next_generation \
        forks::lazy_memory::sandbox_ends_and_is_restored_if_its_page_server_or_the_guard_is_killed \
        forks::lazy_memory::process_waits_for_pages_while_the_daemon_is_dead_and_while_it_is_frozen \
        forks::lazy_memory::page_server_ends_when_all_pages_are_there_and_no_turn_sends_them_again \
        forks::lazy_memory::workers_of_a_lazy_process_share_its_memory \
        forks::lazy_memory::eager::fork_has_its_memory_at_once_and_so_does_the_next_generation \
        recovery::memory_pages::turns_send_only_changed_pages_and_restore_all \
        recovery::memory_pages::host_without_shortcuts_says_so_and_sends_only_changed_pages \
        recovery::large_files::turn_reads_only_changed_ranges_also_after_a_restore_or_fork
    run_tests runtime \
        checkpoint_repairs::write_tracking::written_moved_and_discarded_pages_are_dumped_as_by_criu
    expect_equal "the failed tests" "" "${failed_tests[*]}"
}
