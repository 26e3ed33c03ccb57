"""The simulated life of a topic, the commands that it is drawn from, and mistakes that it finds."""

from fnmatch import fnmatch

import click
import pytest

from aegis_cluster.broker.recovery.takeovers import Takeovers
from aegis_cluster.broker.tiering.marked_store import MarkedStore
from aegis_cluster.cli.app import app
from aegis_cluster.client.read.fetcher import Fetcher
from aegis_cluster.topic_options import OPTIONS
from chaos.life import run
from chaos.life.ledger import Ledger
from tests.planted import assert_found, replacing, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(900)]

problems_of = shared(run.problems_of)

HARMLESS = {
    "only reads": (
        "* describe", "* list", "* status", "consume", "find", "sql", "plan", "explain *", "doctor",
        "cluster moves", "kafka import-status", "node health", "backup verify", "log *",
        "completion",
    ),
    "is a client": ("publish", "ui", "worker", "bench", "cluster chaos"),
    "begins or ends a life": ("topic create", "topic delete", "kafka import-remove"),
    "starts or stops processes, as the faults of other workloads do": (
        "cluster down", "cluster init", "cluster kill", "cluster restart", "cluster up",
        "cluster finalize", "kafka up", "kafka down", "node format", "node run",
    ),
    "moves replicas as `cluster rebalance` does": (
        "node decommission", "node drain", "node undrain",
    ),
    "changes no topic": (
        "backup delete", "backup prune", "consumer forget", "group delete", "group skip",
        "init", "txn abort", "keys *", "user *", "acl *", "quota *",
    ),
    "concerns the topics of a feature, which has its own workload": (
        "queue *", "task *", "schedule *", "delayed *", "stream *", "view *", "cdc *", "event *",
    ),
    "concerns only later writes": ("--compression", "--max-message-size"),
    "concerns tombstones, which tests/growth follows": ("--tombstone-retention",),
    "says how keys are placed, and moves none": ("--partitioner", "--key-check"),
}  # fmt: skip


def commands(command=app, words=()):
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from commands(command.get_command(context, name), (*words, name))
    elif words == ("topic", "alter"):
        yield from (f"--{name.replace('_', '-')}" for name in OPTIONS)
    else:
        yield " ".join(words)


def test_each_command_that_changes_a_topic_is_drawn_or_listed_as_harmless():
    drawn = {command for step in run.STEPS.values() for command in step.commands}
    harmless = [pattern for patterns in HARMLESS.values() for pattern in patterns]
    existing = set(commands())
    left = {name for name in existing if not any(fnmatch(name, each) for each in harmless)}
    assert left == drawn, "add a step to chaos/life, or a reason to HARMLESS"
    assert all(any(fnmatch(name, pattern) for name in existing) for pattern in harmless)


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1, marks=pytest.mark.simulation),
        *(pytest.param(seed, marks=pytest.mark.release) for seed in (0, *range(2, 20))),
    ],
)
def test_every_group_gets_each_keys_records_once_and_in_order(seed):
    assert problems_of(seed) == []


RECOVERED = ("tiering on", "growth", "lost replicas")
UNMOUNTED = ("group", "tiering on", "retention", "empty mount", "retention", "retention")


@pytest.mark.parametrize(
    "story",
    [
        pytest.param(("lost replicas", "import", "cutover"), marks=pytest.mark.simulation),
        pytest.param(("growth", "cleanup", "lost replicas"), marks=pytest.mark.simulation),
        pytest.param(RECOVERED, marks=pytest.mark.release),
        pytest.param(("tiering on", "backup", "cutover", "restore"), marks=pytest.mark.release),
    ],
    ids=", ".join,
)
def test_stories(story):
    assert problems_of(0, story) == []


@pytest.mark.release
@pytest.mark.parametrize(
    ("mistake", "story"),
    [
        (replacing(Takeovers, "_may_have_history", lambda *_: False), RECOVERED),
        (replacing(MarkedStore, "confirm", lambda _: None), UNMOUNTED),
        (replacing(Fetcher, "_limit_of", lambda *_: None), ("retention", "growth", "growth")),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_mistake_is_found(mistake, story):
    assert_found(mistake, lambda seed: problems_of(seed, story), range(3))


@pytest.mark.parametrize(
    ("deliveries", "words"),
    [
        ([(1, (0, 1)), (0, (0, 0))], "after 1"),
        ([(0, (0, 0)), (0, (0, 0))], "again"),
        ([(0, (0, 0)), (0, (0, 1))], "and also at"),
    ],
)
def test_the_judge_notices(deliveries, words):
    ledger = Ledger()
    for offset in range(3):
        ledger.add("key").place = 0, offset
    for number, place in deliveries:
        ledger.deliver("group", number, place)
    assert [words in problem for problem in ledger.problems] == [True]
    assert ledger.records[2] in ledger.missing("group")
