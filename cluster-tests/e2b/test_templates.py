"""Templates, built through the load balancer: every request may reach another gateway."""

import pytest
from e2b import BuildException, Sandbox, Template, wait_for_file

# Answers with a number that it drew at its start.
SERVER = """\
import http.server, pathlib, random
number = str(random.random()).encode()
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200), self.end_headers(), self.wfile.write(number)
server = http.server.HTTPServer(("127.0.0.1", 8000), Handler)
pathlib.Path("/tmp/ready").touch()
server.serve_forever()
"""
ASK = (
    """python3 -c 'import urllib.request as u; print(u.urlopen("http://localhost:8000").read())'"""
)


def run_in_new(template, command, **options):
    with Sandbox.create(template, **options) as sandbox:
        return sandbox.commands.run(command).stdout


def test_sandboxes_of_a_template_begin_with_its_running_server(tmp_path):
    (tmp_path / "code").mkdir()
    (tmp_path / "code/server.py").write_text(SERVER)
    template = (
        Template(file_context_path=tmp_path)
        .from_image("small")
        .copy("code/*", "code")
        .set_envs({"COLOUR": "teal", "PATH": "/opt/x:$PATH"})
        .set_user("ann")
        .set_workdir("/app")
        .run_cmd("echo $COLOUR $(stat -c %U /home/user/code/server.py) >note")
        .set_start_cmd("python3 /home/user/code/server.py", wait_for_file("/tmp/ready"))
    )
    assert Template.exists("small") and not Template.exists("served")
    log = []
    built = Template.build(template, "served", on_build_logs=lambda e: log.append(e.message))
    assert Template.exists("served") and "[4] WORKDIR /app" in log
    first = run_in_new("served", f"cat note; id -un; pwd; {ASK}").splitlines()
    assert first[:3] == ["teal user", "ann", "/app"]
    assert "/opt/x:" in run_in_new("served", "env | grep ^PATH=")
    assert run_in_new(built.template_id, ASK).strip() == first[3]
    # Without a network it cannot be a fork, and starts its own server.
    assert run_in_new("served", ASK, allow_internet_access=False).strip() != first[3]

    Template.assign_tags("served", "old")
    child = Template().from_template("served:old").run_cmd("echo $COLOUR again >>note")
    second = Template.build(child, "served")
    assert run_in_new("served:latest", f"{ASK} >/dev/null; cat note") == "teal user\nteal again\n"
    assert run_in_new("served:old", "cat note") == "teal user\n"
    tags = {tag.tag: tag.build_id for tag in Template.get_tags("served")}
    assert tags == {"old": built.build_id, "default": second.build_id}
    assert Template.get_info("served").default_build.build_id == second.build_id
    assert len(Template.list_builds("served", tags=["old"]).next_items()) == 1
    assert ["served"] in [info.names for info in Template.list().next_items()]
    Template.remove_tags("served", "old")
    assert not Template.exists("served:old")
    assert Template.delete("served") and not Template.exists("served")


@pytest.mark.parametrize(
    ("add_step", "words"),
    [
        (lambda t: t.run_cmd("exit 3"), "failed to run command 'exit 3': exit status 3"),
        (lambda t: t.run_cmd("id", user="nemo"), "invalid username: 'nemo'"),
        (lambda t: t.set_start_cmd("echo reason; exit 4", "false"), "exit status 4: reason"),
    ],
)
def test_failed_build_says_why_and_makes_no_template(add_step, words):
    with pytest.raises(BuildException, match=words):
        Template.build(add_step(Template().from_template("small")), "failing")
    assert not Template.exists("failing")
