# shellcheck shell=bash
# The development server notices a file that is replaced.
start() {
    mkdir app
    echo 'export default "version 0"' >app/module.js
    in_background node /opt/js/node_modules/vite/bin/vite.js app --host 127.0.0.1
    eventually is_serving 0
}

is_serving() { curl -s localhost:5173/module.js | grep "version $1"; }

check() {
    sed -i "s/version ./version $1/" app/module.js
    eventually is_serving "$1"
}
