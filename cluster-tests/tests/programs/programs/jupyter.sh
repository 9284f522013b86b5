# shellcheck shell=bash
# A kernel keeps variables, a database, and the TCP connections to its client.
start() {
    cat >client.py <<'PYTHON'
import sys
from jupyter_client.manager import start_new_kernel
client = start_new_kernel()[1]
for line in sys.stdin:
    reply = client.execute(line, user_expressions={"n": "n"}, reply=True)["content"]
    print(reply.get("evalue") or reply["user_expressions"]["n"]["data"]["text/plain"], flush=True)
PYTHON
    converse kernel sh -c 'python3 client.py 2>log'
    expect 0 ask kernel 'import sqlite3; db = sqlite3.connect("db"); db.execute("create table t(n)"); n = 0'
}

check() { expect "$1" ask kernel 'db.execute("insert into t values (1)"); db.commit(); n += 1'; }
