# shellcheck shell=bash
# A shell in a removed directory, git's index, SQLite's shell, tail -F, a watcher, tmux and sudo.
start() {
    mkdir 'my project' old
    git init -q 'my project'
    echo 0 >'my project/file'
    git -C 'my project' add file
    converse shell bash
    expect moved ask shell 'cd old; rmdir ../old; mkdir ../old; echo moved'
    converse database sqlite3 data.db
    expect wal ask database 'pragma journal_mode=wal; create table t(n);'
    # A file of the image.
    tail -n 0 -s 0.1 -F /etc/profile >tailed 2>&1 </dev/null &
    inotifywait -m -e create --format %f "$PWD/my project" >watched 2>watching </dev/null &
    eventually grep established watching
    tmux new-session -d -s work cat -n
}

check() {
    expect '/root/old (deleted)' ask shell 'readlink /proc/self/cwd'
    expect "$1" ask database 'insert into t values (1); select count(*) from t;'
    expect "$1" sqlite3 data.db 'select count(*) from t'
    printf -- '--- a/file\n+++ b/file\n@@ -1 +1 @@\n-%d\n+%d\n' $(($1 - 1)) "$1" | git -C 'my project' apply --index
    touch "my project/new-$1"
    eventually grep "new-$1" watched
    tmux send-keys -t work line Enter
    eventually sh -c "tmux capture-pane -p -t work | grep '$1.*line'"
    echo "# $1" >>/etc/profile
    eventually grep "# $1" tailed
    expect "$(seq -f '# %g' "$1")" cat tailed
    expect 0 su dev -c 'sudo id -u'
}
