from base64 import b64encode

from conftest import BINARIES, ROOTS, long
from hosts import run_hosts
from packages import publish_others, publish_wheels

URL = "https://api.good.test"
CLIENTS = [
    f"curl -fsS -d x {URL}/curl",
    """git clone -q https://x:$TOKEN@api.good.test/repo.git .; head -c 2M /dev/urandom >file
    git add file; git -c user.name=a -c user.email=a@good.test commit -qm file
    git push -q origin HEAD:main""",
    f"python3 -c \"import requests; requests.post('{URL}/requests').raise_for_status()\"",
    f"node -e \"fetch('{URL}/node', {{method: 'POST'}}).then(r => process.exit(r.status - 201))\"",
    f"npm install --cache cache --registry {URL} {URL}/small.tgz; test -d node_modules/small",
    f"GOPATH=$PWD GOSUMDB=off GOPROXY={URL}/go go list -m good.test/small@v1.0.0",
    f"""echo 'deb [trusted=yes] {URL}/apt ./' >/etc/apt/sources.list
    apt-get -qq update; apt-get -qq download small""",
    f"""echo 'class A {{ public static void main(String[] a) throws Exception {{
        new java.net.URL("{URL}/echo").openStream().readAllBytes(); }} }}' >A.java; java A.java""",
]


@long
def test_real_clients_need_no_setting_on_either_host(outside):
    publish_others(outside.files)
    scripts = [*CLIENTS, publish_wheels(outside.files, 2)]
    with run_hosts(BINARIES, outside, 2, ROOTS["clients"]) as [first, second]:
        first.cli("secret set TOKEN --host api.good.test", stdin="token-for-git")
        first.cli("sandbox create box root --allow api.good.test --secret TOKEN --writes once")
        for host in (first, second):
            if host is second:
                first.cli("sandbox move box", second.name)
            results = [host.exec("box", f"cd $(mktemp -d); {script}") for script in scripts]
            assert [r["text"] for r in results if r["turn"]["status"] != {"code": 0}] == []
        written = [write["path"] for write in second.cli("write list box")]
    assert written == ["/curl", "/repo.git/git-receive-pack", "/requests", "/node"] * 2
    pushes = [r for r in outside.requests if r.path == "/repo.git/git-receive-pack"]
    assert pushes[-1].headers["authorization"] == f"Basic {b64encode(b'x:token-for-git').decode()}"
