"""Times to live, labels, and retention rules for teams."""

import time

import pytest
import tidepool

from conftest import COUNT, COUNTER, STORES, refused
from launcher import wait_until


def time_ms():
    return time.time() * 1000


def list_names(cli, options=""):
    return [sandbox["name"] for sandbox in cli(f"sandbox list {options}")]


def test_sandboxes_live_as_long_as_their_client(hosts, operator, found):
    member = found()
    with tidepool.Client(member.address, token=member.token) as client:
        sleeper = client.create("root", name="sleeper", ttl=3, labels={"job": "7"})
        sleeper.exec(COUNTER)
        doomed = client.create("root", name="doomed", ttl=3, on_expiry="remove")
        fork = doomed.fork(name="fork")
        assert fork.describe().lifetime.on_expiry == "remove"
        doomed.sleep()
        other = next(host.name for host in hosts if host.name != fork.describe().host)
        operator(f"sandbox move {member.team}~fork {other}")
        member.cli("sandbox create orphan root --ttl 3s --on-expiry remove")
        wait_until("the orphan is gone", lambda: "orphan" not in list_names(member.cli))
        assert list_names(member.cli) == ["sleeper", "doomed", "fork"]
        assert sleeper.describe().state == "running"
    wait_until("two are gone", lambda: list_names(member.cli) == ["sleeper"])
    expired = "events --kind sandbox.timed_out --label job=7"
    wait_until("the third sleeps", lambda: member.cli(expired)["events"])
    before = member.cli("sandbox show sleeper")
    assert before["asleep_since_ms"] >= before["lifetime"]["renewed_ms"] + 3000
    assert member.client.get("sleeper").exec(COUNT).text == "1\n"
    assert member.cli("sandbox show sleeper")["lifetime"]["renewed_ms"] > before["asleep_since_ms"]
    assert "lifetime" not in member.cli("sandbox renew sleeper --ttl 0s")
    with refused("needs a time to live"):
        member.cli("sandbox renew sleeper --on-expiry remove")


def test_time_to_live_begins_anew_after_an_outage_of_the_store(hosts, operator, store):
    operator("sandbox create web root --ttl 1h --on-expiry remove")
    operator("sandbox sleep web")
    lifetime = operator("sandbox renew web --ttl 4s")["lifetime"]
    store.kill()
    try:
        wait_until("its time is over", lambda: time_ms() > lifetime["renewed_ms"] + 6000)
    finally:
        back_ms = time_ms()
        store.start(STORES[:3])
    expired = "events --sandbox web --kind sandbox.timed_out"
    wait_until("it expires", lambda: operator(expired)["events"])
    assert operator(expired)["events"][-1]["time_ms"] >= back_ms + 4000
    assert list_names(operator) == []


def test_labels_select_sandboxes_and_their_events(hosts, operator, found):
    member, other = found(), found()
    member.cli("sandbox create a root --label job=1 --label kind=x,y=z")
    member.cli("sandbox create b root --label job=2")
    member.cli("fork a c")
    other.cli("sandbox create d root --label job=1")
    assert list_names(member.cli, "--label job=1") == ["a", "c"]
    assert list_names(hosts[1].cli, "--label job=1 --label kind=x,y=z") == [
        f"{member.team}~{name}" for name in "ac"
    ]
    assert [info.labels for info in other.client.list_sandboxes(labels={"job": "1"})] == [
        {"job": "1"}
    ]
    for label in ["job=", "job=" + "x" * 129, "job=a\tb"]:
        with refused("is invalid"):
            member.cli("sandbox create e root --label", label)
    with pytest.raises(tidepool.InvalidError):
        member.client.remove_sandboxes(labels={})

    removal = member.cli("sandbox rm --forget --label job=1")
    assert [one["sandbox"] for one in removal["removed"]] == ["a", "c"]
    assert list_names(member.cli) == ["b"] and list_names(other.cli) == ["d"]
    events = member.client.list_events(label="job=1").events
    kinds = [event.kind.removeprefix("sandbox.") for event in events]
    assert kinds == ["created", "forked", "removed", "removed"]
    newest = member.client.list_events(label="job=1", limit=3)
    assert newest.events == events[1:]
    assert member.client.list_events(label="job=1", before=newest.next_before).events == events[:1]
    oldest = member.client.list_events(label="job=1", after=0, limit=1)
    assert member.client.list_events(label="job=1", after=oldest.next_after).events == events[1:]
    assert [info.name for info in member.client.remove_sandboxes(labels={"job": "2"})] == ["b"]


def test_label_of_a_member_selects_no_rule(hosts, operator, found):
    member, scopes = found(), ["--label keep=all"]
    scopes.append(f"--team {member.team}")
    member.cli("sandbox create own root --label keep=all")
    member.cli("sandbox create chosen root --label keep=nothing")
    operator(f"retention label {member.team}~chosen keep=all")
    operator("sandbox create outside root --label keep=all")
    assert hosts[1].cli("sandbox show outside")["retention_labels"] == {"keep": "all"}
    assert member.cli("sandbox show chosen")["labels"] == {"keep": "all"}
    for name in list_names(operator):
        hosts[0].exec(name, "date >/root/note")
    with refused("may not send"):
        member.cli("retention set --keep-last 9 --team", member.team)
    try:
        operator(f"retention set --keep-last 9 {scopes[0]}")
        operator(f"retention set --keep-last 1 {scopes[1]}")
        plans = operator("retention plan")["sandboxes"]
        reasons = {plan["name"]: plan["decisions"][0]["reason"] for plan in plans}
        assert reasons == {
            f"{member.team}~own": {"not_kept": {"team": member.team}},
            f"{member.team}~chosen": "last",
            "outside": "last",
        }
        operator(f"retention set --keep-last 1 --auto --expire-stopped 1s {scopes[1]}")
        for name in list_names(operator):
            operator("sandbox rm", name)
        wait_until("the team's rule acts", lambda: list_names(member.cli) == ["chosen"])
    finally:
        for scope in scopes:
            operator(f"retention set --clear {scope}")
