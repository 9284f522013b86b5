"""Conditions and the event log."""

import pytest
from cluster import IMAGE

from tidepool import InvalidError


def test_events_are_followed_and_listed_after_the_removal(client):
    start = client.list_events(limit=1).next_after
    with client.create(IMAGE) as sandbox:
        events = client.follow_events(after=start, sandbox=sandbox.id, kind="sandbox")
        created = next(events)
    assert (created.kind, created.details) == ("sandbox.created", {"image": IMAGE})
    removed = next(events)
    events.close()
    assert (removed.kind, removed.sandbox) == ("sandbox.removed", sandbox.name)
    assert client.list_events(sandbox=sandbox.name).events == [created, removed]
    with pytest.raises(InvalidError, match="the event log ends at"):
        next(client.follow_events(after=1 << 60))


def test_health_has_the_state_of_its_worst_condition(client):
    health = client.read_health()
    severities = {condition.severity for condition in health.conditions}
    assert (health.state == "ok") == (not severities)
    assert (health.state == "critical") == ("critical" in severities)
