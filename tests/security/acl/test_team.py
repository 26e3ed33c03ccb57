"""A team on one cluster: who may delete data, what is audited, and how users come and go."""

from __future__ import annotations

import json
import re

import pytest

from aegis_cluster import StreamingEngine
from aegis_cluster.cli.app import CommandFailed
from aegis_cluster.errors import Forbidden, Refused
from aegis_cluster.event import Event, EventStore
from aegis_cluster.logins.passwords import new_user
from aegis_cluster.security.key_owner import KeyFile
from chaos.application.cluster import Cluster

pytestmark = pytest.mark.simulation


class Team(Cluster):
    def start(self, user, work):
        async def connected():
            async with StreamingEngine.connect(self.bootstrap) as engine:
                return await work(engine)

        return self.world.program(user).start(connected())

    def does(self, user, work):
        task = self.start(user, work)
        self.until("it is done", task.done, every_s=0.02)
        return task.result()

    def follows_advice(self, user, work, words):
        with pytest.raises(Forbidden, match=words) as caught:
            self.does(user, work)
        for command in re.findall(r"`aegis ([^`]+)`", str(caught.value)):
            self.aegis(command)
        return self.does(user, work)

    def json(self, command):
        return json.loads(self.aegis(f"{command} --json"))

    def changes(self, user):
        self.sleep(0.5)
        return [entry for entry in self.json(f"acl log --user {user}") if entry["kind"] == "act"]


@pytest.fixture
def team():
    new_team = Team()
    new_team.keys.add("ann")
    with new_team.running(0, 1):
        for command in ("acl add --user admin --admin", "acl enable", "topic create t"):
            new_team.aegis(command)
        yield new_team


@pytest.mark.parametrize(
    "hide",
    [
        lambda store: store.delete("s"),
        lambda store: store.delete("s", for_ever=True),
        lambda store: store.configure("s", max_count=0),
        lambda store: store.configure("s", max_age="1ms"),
    ],
)
def test_hiding_events_needs_delete_and_is_audited(team, hide):
    store = EventStore(team.engine, partitions=1)
    team.run(store.append("s", Event("Paid")))
    team.aegis("acl add --user ann --producer --topic events")
    team.does("ann", lambda engine: EventStore(engine).configure("s"))
    team.follows_advice("ann", lambda engine: hide(EventStore(engine)), "delete on topic 'events'")
    (entry,) = team.changes("ann")
    assert (entry["operation"], entry["name"], entry["detail"][:9]) == (
        "delete",
        "events",
        "stream=s,",
    )
    assert team.run(store.load("s")) == []


@pytest.mark.parametrize(
    "less", [{"retention": "1h"}, {"retention_bytes": "1GB"}, {"cleanup": "compact"}]
)
def test_keeping_less_of_a_topic_needs_delete(team, less):
    team.aegis("acl add --user ann --operator")
    team.does("ann", lambda engine: engine.alter_topic("t", retention="unlimited"))
    team.follows_advice("ann", lambda engine: engine.alter_topic("t", **less), "delete on topic")


def test_a_producer_cancels_only_its_own_delayed_messages(team):
    team.aegis("acl add --user ann --producer --topic t")
    allowed, denied, other = (
        team.does(user, lambda engine: engine.publish("t", 1, delay="1h")).id
        for user in ("ann", "ann", "admin")
    )
    with pytest.raises(Forbidden):
        team.does("ann", lambda engine: engine.cancel(other))
    assert team.changes("ann") == []
    assert team.does("ann", lambda engine: engine.cancel(allowed))
    assert [entry["operation"] for entry in team.changes("ann")] == ["delete"]
    assert other in team.aegis("delayed list t --json")
    assert team.follows_advice("ann", lambda engine: engine.cancel(other), "--allow delete")
    team.aegis("acl add --user ann --deny delete --topic t")
    assert team.follows_advice("ann", lambda engine: engine.cancel(denied), "acl remove")


def test_one_paste_lets_a_user_publish_or_read_and_a_reset_is_audited(team):
    async def read(engine):
        async with engine.subscribe("t", group="g", start="earliest") as messages:
            return (await anext(messages)).payload

    team.follows_advice("bob", lambda engine: engine.publish("t", 7), "--allow write --topic t")
    assert team.follows_advice("ann", read, "--consumer --topic t --group g") == 7
    team.does("ann", lambda engine: engine.group("g").reset("earliest", "t"))
    assert [entry["detail"] for entry in team.changes("ann")] == ["reset t/0 to 0"]
    assert team.json("acl refusals")["missing"] == []


def test_a_worker_is_advised_its_dead_letters_before_a_job_fails(team):
    async def join(engine, **rules):
        async with engine.persistent_subscription("t", "q", **rules):
            pass

    team.aegis("topic create dead")
    team.run(join(team.engine, dead_letter="dead"))
    team.aegis("acl add --user ann --consumer --topic t --queue q")
    team.does("ann", join)
    team.sleep(0.5)
    (row,) = team.json("acl refusals")["missing"]
    assert row["command"] == "aegis acl add --user ann --allow write --topic dead"


@pytest.mark.parametrize("group", [None, "g"])
@pytest.mark.parametrize("denied", ["read", "all"])
def test_a_pattern_leaves_out_a_denied_topic_and_resumes_it(team, caplog, group, denied):
    async def read(engine):
        async with engine.subscribe("t*", group=group, start="earliest") as messages:
            while True:
                got.append((await anext(messages)).payload)

    def publish(number):
        for topic in ("t", "t2"):
            team.run(team.engine.publish(topic, f"{topic} {number}"))

    got = []
    team.aegis("topic create t2")
    team.aegis("acl add --user ann --consumer --topic t* --group g")
    publish(1)
    reader = team.start("ann", read)
    team.until("both are read", lambda: len(got) == 2)
    team.sleep(1)
    team.aegis(f"acl add --user ann --deny {denied} --topic t2")
    publish(2)
    team.until("it warns", lambda: reader.done() or "leaves out t2" in caplog.text)
    assert (reader.done(), got[2:]) == (False, ["t 2"])
    team.aegis(f"acl remove --user ann --deny {denied} --topic t2")
    team.until("it resumes", lambda: len(got) > 3)
    assert got[3:] == ["t2 2"]


def test_a_backup_is_refused_at_once_and_needs_only_its_preset(team):
    began = team.world.now
    with pytest.raises(Forbidden):
        team.back_up("ann")
    assert team.world.now - began < 2
    team.aegis("acl add --user ann --backup")
    team.aegis("acl add --user ann --deny all --topic t")
    team.run(team.engine.publish("t", 7))
    team.restore(team.back_up("ann"), 1)
    assert (team.payloads("t"), team.json("user show ann")["presets"]) == ([7], ["--backup"])


@pytest.mark.parametrize("mode", ["enable", "enable --audit"])
def test_a_removed_user_has_no_access_also_after_a_restore(team, mode):
    async def read(engine):
        async with engine.subscribe("t") as messages:
            await anext(messages)

    team.run(
        team.engine.cluster.set_user(new_user("ann", b"x"), team.world.now + 1e9, replace=False)
    )
    for command in (
        f"acl {mode}",
        "acl add --user * --allow read --topic t",
        "acl add --user ann --producer --topic t",
        "quota set --user ann --write 1MB",
        "user token add ann",
    ):
        team.aegis(command)
    shown = team.json("user show ann")
    assert all(shown[part] for part in ("keys", "has_password", "tokens", "acls", "quotas"))
    assert "--producer --topic t" in team.aegis("user show ann")
    reader = team.start("ann", read)
    team.sleep(0.5)
    assert "--purge" in team.aegis("user remove ann")
    team.run(team.engine.publish("t", "secret"))
    team.until("the reader ends", reader.done)
    assert "revoked" in str(reader.exception())
    team.aegis("user remove ann --purge")
    assert [value for value in team.json("user list --all")[1].values() if value] == ["ann"]
    team.restore(team.back_up("admin"), 1)
    with pytest.raises(Forbidden, match="revoked"):
        team.does("ann", read)
    with pytest.raises(Refused, match="lock itself out"):
        team.aegis("user remove admin")
    with pytest.raises(CommandFailed, match="no user 'bob'"):
        team.aegis("user show bob")


def test_doubtful_keys_and_names_are_remarked_on(team, caplog):
    team.keys.add("gateway-1")
    team.more_keys = (
        KeyFile("admin", "1", "admin-of-b.pub"),
        KeyFile("ann", "2", "team-b.pub"),
        KeyFile("ann", "3", "ann-2.pub"),
    )
    team.until("the node warns", lambda: "team-b" in caplog.text)
    assert re.findall(r"'(\S+)' holds", caplog.text) == ["admin-of-b.pub", "team-b.pub"]
    assert "administrator" in team.aegis("user list --all")
    assert "No user 'anne'" in team.aegis("acl add --user anne --deny all --topic t")
    assert team.json("acl test --user gateway-1 --operation read --topic t")["allowed"]
    with pytest.raises(CommandFailed, match="gateways use it"):
        team.aegis("user remove gateway-1")


def test_a_processors_prefixes_spare_other_ids_and_name_other_topics(team):
    def allowed(name):
        return team.json(f"acl test --user ann --operation write --transactional-id {name}")[
            "allowed"
        ]

    for topic in ("app.eu", "app.t.changelog"):
        team.aegis(f"topic create {topic}")
    assert "writing app.eu, by" in team.aegis("acl add --user ann --processor app --topic t")
    assert "ann can also" in team.aegis("acl add --user bob --processor app.us --topic t")
    names = [start + "e" * 32 for start in ("app-/", "app-", "app-eu-/", "app-eu-")]
    assert list(map(allowed, names)) == [True, True, False, False]
