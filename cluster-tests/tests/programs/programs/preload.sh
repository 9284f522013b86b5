# shellcheck shell=bash
# Programs that could stumble over the preloaded library: AddressSanitizer, and a 32-bit one.
start() { echo 'int main(void) { return 0; }' | gcc -fsanitize=address -x c - -o sanitized; }

check() {
    expect '' env ASAN_OPTIONS=detect_leaks=0 ./sanitized
    expect 0 sh -c '/lib32/libc.so.6 2>&1 >/dev/null | wc -c'
}
