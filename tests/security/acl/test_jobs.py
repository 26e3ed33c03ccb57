"""Every job of the whole application runs with its presets, or with the advised commands."""

from __future__ import annotations

import json

import pytest

from chaos.application import advice, events, run
from chaos.application.feature import Feature
from chaos.application.features import FEATURES
from chaos.application.known import known_as

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

SOME = ("queue", "transactions", "outgoing", "outbox", "rekeyed_totals", "views")
some_or_all = pytest.mark.parametrize(
    "features",
    [SOME, pytest.param(tuple(FEATURES), marks=pytest.mark.release)],
    ids=["some", "all"],
)


def missing(app):
    app.cluster.sleep(1)
    return json.loads(app.cluster.aegis("acl refusals --json"))["missing"]


@pytest.fixture
def live(monkeypatch):
    """Runs commands, the features, an event and a move to new machines. Returns the stops."""

    def live(features, commands, then):
        start, lines = run._start, []

        def prepared(app, rng):
            for command in ("acl add --user admin --admin", *commands):
                app.cluster.aegis(command)
            start(app, rng)

        def move(app, rng):
            then(app)
            events.new_machine(app, rng)

        monkeypatch.setattr(run, "_start", prepared)
        monkeypatch.setitem(events.EVENTS, "new_machine", move)
        findings = run.run(run.Plan(0, ("new_machine",), features), lines.append).findings
        assert [finding for finding in findings if not known_as(finding)] == [], "\n".join(lines)
        return [line for line in lines if "stops with" in line or line.endswith("new_machine")]

    return live


@pytest.fixture
def without_presets(monkeypatch):
    aegis = Feature.aegis
    monkeypatch.setattr(
        Feature, "aegis", lambda feature, line: "acl add" in line or aegis(feature, line)
    )


def nothing_was_denied(app):
    assert missing(app) == []


def test_each_job_runs_with_its_presets_under_a_tight_quota(live):
    def check(app):
        nothing_was_denied(app)
        usages = json.loads(app.cluster.aegis("quota list --json"))["usage"]
        assert sum(usage["delayed_ms"] > 500 for usage in usages) > len(FEATURES) / 2

    quotas = "--default --write 1KB/s --read 1KB/s", "--user admin --write 1GB/s --read 1GB/s"
    commands = [*(f"quota set {quota}" for quota in quotas), "acl enable"]
    assert live(tuple(FEATURES), commands, check)[1:] == []


@pytest.mark.release
@pytest.mark.parametrize("direction", ["write", "read"])
@pytest.mark.parametrize("restarts", [False, True])
def test_no_job_fails_while_a_quota_exceeds_its_timeouts(live, direction, restarts):
    def throttle(app):
        if restarts:
            events.new_machine(app, None)
        app.cluster.aegis(f"quota set --default --{direction} 1")
        app.place_orders()
        app.cluster.sleep(35)
        app.cluster.aegis("quota remove --default")
        app.store_orders()
        app.judge()

    assert live(tuple(FEATURES), ["acl enable"], throttle)[1:] == []


@some_or_all
@pytest.mark.usefixtures("without_presets")
def test_the_advice_of_errors_is_enough_also_on_another_machine(live, features, monkeypatch):
    monkeypatch.setattr(advice, "STOPS_MAX", 4)  # one for each topic or id that its code names
    # The error of a handler fails its job, and does not stop the worker. A monitor gets no error:
    # lists have only what their reader may describe.
    commands = (
        "acl add --user monitoring --monitor",
        "acl add --user queue --producer --topic parcels",
        "acl add --user background --producer --topic shipped",
        "acl enable",
    )
    *stops, last = live(features, commands, lambda _: None)
    assert last.endswith("new_machine")
    assert sum(" rekeyed_totals stops" in line for line in stops) == 1


@some_or_all
@pytest.mark.usefixtures("without_presets")
def test_the_commands_of_an_audit_are_enough_also_on_another_machine(live, features):
    def enforce(app):
        app.cluster.sleep(2 * len(features))  # entries are limited to 20 a second
        commands = {row["command"] for row in missing(app)} - {None}
        for command in sorted(commands):
            app.cluster.aegis(command.removeprefix("aegis "))
        assert "aegis acl add --user feed --connector shop" in commands
        assert {row["command"] for row in missing(app)} <= {None}
        app.cluster.aegis("acl enable")

    # A monitor is refused nothing: lists have only what their reader may describe.
    commands = ("acl add --user monitoring --monitor", "acl enable --audit")
    assert live(features, commands, enforce)[1:] == []
