"""`aegis acl` and `aegis quota`, on the directory of an embedded engine."""

from __future__ import annotations

import json
import shlex

import pytest

from aegis_cluster import sync
from aegis_cluster.cli.app import run


@pytest.fixture
def aegis(tmp_path, capsys):
    """Runs a command; returns its exit code and what it has printed, or the value of `--json`."""

    def call(line):
        code = run([*shlex.split(line), "--bootstrap", str(tmp_path)])
        out, err = capsys.readouterr()
        return code, json.loads(out) if "--json" in line else out + err

    return call


@pytest.fixture
def cluster(tmp_path):
    with sync.StreamingEngine.open(tmp_path):
        pass


@pytest.mark.slow
def test_rules_are_added_tested_listed_and_removed(aegis, cluster, tmp_path):
    code, said = aegis("acl add --user ann --allow read,write --topic 'orders*'")
    assert (code, "read, write" in said, "ACLs are off" in said) == (0, True, True)
    denial = "acl add --user '*' --deny write --topic orders.secret"
    code, said = aegis(denial)
    assert (code, "Cannot deny anything" in said) == (1, True)
    aegis("acl enable --without-keys")
    assert aegis(denial)[0] == 0
    said = aegis("acl add --user User:ann --producer --topic orders.secret")[1]
    assert "Another ACL still denies it: deny User:* write on topic 'orders.secret'" in said

    code, answer = aegis("acl test --user ann --operation read,write --topic orders.secret --json")
    rules = [(row["allowed"], row["rule"]["name"]) for row in answer["decisions"]]
    assert (code, rules) == (1, [(True, "orders"), (False, "orders.secret")])
    assert aegis("acl test --user ann --operation describe --topic orders2")[0] == 0
    assert "no ACL allows it" in aegis("acl test --user bob --operation read --topic orders")[1]

    listed = aegis("acl list --topic orders2 --json")[1]
    assert [(rule["operation"], rule["pattern"]) for rule in listed["rules"]] == [
        ("read", "prefixed"),
        ("write", "prefixed"),
    ]
    assert aegis("acl remove --user ann --allow read --topic orders")[0] == 1  # not the prefix
    assert aegis("acl add --user ann --connector shop")[0] == 0
    with sync.StreamingEngine.open(tmp_path) as engine:
        assert "aegis.cdc-control.shop" in engine.list_topics()
    assert aegis("acl remove --user ann --all")[0] == 0
    assert [rule["user"] for rule in aegis("acl list --json")[1]["rules"]] == ["*"]


@pytest.mark.slow
def test_quotas_are_set_listed_and_removed(aegis, cluster):
    code, said = aegis("quota set --user ann --write 1MB/s --read 2MB")
    assert (code, "1.0 MB/s" in said, "only to Kafka clients" in said) == (0, True, True)
    aegis("quota set --default --client-id app --read 10")
    assert aegis("quota remove --user ann --read")[0] == 0
    assert aegis("quota list --json")[1]["quotas"] == [
        {"user": "<default>", "client_id": "app", "write": None, "read": 10},
        {"user": "ann", "client_id": None, "write": 2**20, "read": None},
    ]
    assert aegis("quota remove --default")[0] == 1


@pytest.mark.parametrize(
    ("line", "wanted"),
    [
        ("acl add --user ann --topic t", "Say what"),
        ("acl add --user ann --allow read", "Name a resource"),
        ("acl add --user ann --allow reed --topic t", "is none of"),
        ("acl add --user ann --allow read --cluster", "would have no effect"),
        ("acl add --user ann --allow read --topic '*.eu'", "would match nothing"),
        ("acl add --user ann --allow read --topic a,b", "repeat the option"),
        ("acl add --user ann --allow read --group ''", "1 to"),
        ("acl add --user 'team*' --allow read --topic t", "one user"),
        ("acl add --user ann --allow read --topic t --host 10.0.0.0/8", "one IP address"),
        ("acl add --user ann --producer", "with --topic"),
        ("acl add --user ann --producer --topic t --group g", "--group is no part"),
        ("acl add --user ann --producer --deny read --topic t", "Give either"),
        ("acl add --user ann --processor 'a*' --topic t", "one application"),
        ("acl remove --user ann", "Say what"),
        ("acl test --user ann --operation read --topic 't*'", "not a prefix"),
        ("quota set --write 1MB", "whose quota"),
        ("quota set --user ann --write 0", "more than 0"),
        ("quota set --user ann --write fast", "a size such as"),
        ("quota set --user '*' --write 1MB", "--default"),
    ],
)
def test_what_would_have_no_effect_is_refused(aegis, line, wanted, request):
    if line.startswith("acl test"):
        request.getfixturevalue("cluster")
    code, said = aegis(line)
    assert (code, wanted in " ".join(said.split())) == (2, True), said


@pytest.mark.slow
def test_a_directory_has_no_native_listener_to_warn_of(aegis, cluster, caplog):
    code, said = aegis("acl enable --audit")
    assert (code, "native listener" in said + caplog.text) == (0, False), said
