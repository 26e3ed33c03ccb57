"""Snapshots, projections and live tables notice the same edits, and nothing else."""

from __future__ import annotations

import os
import subprocess
import sys
from types import ModuleType, SimpleNamespace

import pytest

from aegis_cluster.event.fingerprint import SnapshotInputs
from aegis_cluster.event.projections.decoding import Decoding
from aegis_cluster.stream import Aggregator, StreamProcessor, Sum, changes
from aegis_cluster.stream.deployments.deployment import Deployment, stored_steps
from aegis_cluster.stream.deployments.diff import diff
from tests.basics.fingerprints.edits import EDITS, OWN_CODE, PARTIALS, USED

PAID = frozenset({"Paid"})


def loaded(program: str, module: str = "shop"):
    scope = {"__name__": module}
    exec(compile(program, module, "exec", dont_inherit=True), scope)
    return scope["convert"]


def snapshots_notice(old, new) -> bool:
    stored, present = (SnapshotInputs(["cents"], {"Paid": function}) for function in (old, new))
    return stored.fields()["fingerprint"] != present.fingerprint


def decoding_of(function) -> Decoding:
    store = SimpleNamespace(topic="events", upcasters={"Paid": function}, subject_keys=None)
    return Decoding.of(store)


def stored_decoding(function) -> Decoding:
    decoding = decoding_of(function)
    return Decoding.read(str(decoding.joined(decoding, PAID)))


def projections_stop(old, new) -> bool:
    """With `strict_upcasters`."""
    return bool(stored_decoding(old).difference(decoding_of(new), PAID))


def projections_notice(old, new) -> bool:
    possible = stored_decoding(old).possible_difference(decoding_of(new))
    return bool(possible) or projections_stop(old, new)


def processor(build) -> StreamProcessor:
    app = StreamProcessor(None, "app")
    orders, users = (app.table(changes("shop", name)) for name in ("orders", "users"))
    build(orders, users).sink("out")
    return app


def has_edited_steps(old: StreamProcessor, new: StreamProcessor) -> bool:
    stored = Deployment(
        number=1,
        revision=old.settings.revision,
        is_deployed=True,
        steps=stored_steps(old.topology),
        sinks=("topic out",),
    )
    return bool(diff(stored, new.topology, new.settings).edited)


def live_tables_notice(old, new) -> bool:
    return has_edited_steps(
        processor(lambda orders, _: orders.map(old)), processor(lambda orders, _: orders.map(new))
    )


USERS = snapshots_notice, projections_notice, live_tables_notice


@pytest.mark.parametrize("name", EDITS)
def test_an_edit_is_noticed_if_and_only_if_it_may_change_a_result(name):
    old, same, new = map(loaded, (EDITS[name].before, EDITS[name].before, EDITS[name].after))
    is_own = name in OWN_CODE | PARTIALS
    matters = is_own or name in USED
    for notices in USERS:
        assert notices(old, new) == matters, notices.__name__
        assert not notices(old, same), notices.__name__
    assert projections_stop(old, new) == is_own
    if name != "extent of a try":
        assert (repr(old(5)) != repr(new(5))) == matters, "the table is wrong"


def all_fingerprints(module: str) -> list[str]:
    functions = (loaded(edit.before, module) for edit in EDITS.values())
    return [SnapshotInputs([], {"Paid": function}).fingerprint for function in functions]


@pytest.mark.slow
def test_a_script_with_another_hash_seed_has_the_same_fingerprints():
    code = f"from {__name__} import all_fingerprints; print(*all_fingerprints('__main__'), sep='|')"
    environment = os.environ | {"PYTHONHASHSEED": "12345"}
    output = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True)
    found = dict(zip(EDITS, output.strip().split("|"), strict=True))
    assert found == dict(zip(EDITS, all_fingerprints("shop"), strict=True))


@pytest.mark.parametrize("call", ["rules.scale", "scale"])
@pytest.mark.parametrize(
    ("file", "caller", "users"),
    [
        ("/app/rules.py", "shop", USERS),
        ("/site-packages/rules/__init__.py", "rules.shop", USERS),
        ("/site-packages/rules.py", "shop", (snapshots_notice,)),
    ],
    ids=["application", "installed application", "library"],
)
def test_other_modules_count_and_libraries_only_for_snapshots(
    monkeypatch, call, file, caller, users
):
    def with_rate(rate: int):
        monkeypatch.setitem(sys.modules, "rules", module := ModuleType("rules"))
        exec(f"__file__ = {file!r}; RATE = {rate}; scale = lambda n: n * RATE", vars(module))
        program = f"import rules; from rules import scale; convert = lambda n: {call}(n)"
        return loaded(program, caller)

    old, new = with_rate(2), with_rate(3)
    assert tuple(notices for notices in USERS if notices(old, new)) == users


class Remainders(Aggregator):
    def __init__(self, divisor):
        self.divisor = divisor

    def initial(self):
        return 0

    def add(self, state, row):
        return state + row["total"] % self.divisor


def times(factor):
    return lambda row: row["total"] * factor


def by_city(orders, aggregate):
    return orders.group_by("city").aggregate({"total": aggregate})


STEPS = {
    "filter": lambda orders, users, n: orders.filter(times(n)),
    "joiner": lambda orders, users, n: orders.join(users, lambda a, b: n, on="buyer"),
    "key of a join": lambda orders, users, n: orders.join(users, lambda a, b: a, on=times(n)),
    "group": lambda orders, users, n: orders.group_by(times(n)).aggregate(Sum("total")),
    "function of a sum": lambda orders, users, n: by_city(orders, Sum(times(n))),
    "field of a sum": lambda orders, users, n: by_city(orders, Sum(f"total{n}")),
    "own aggregator": lambda orders, users, n: by_city(orders, Remainders(n)),
}


@pytest.mark.parametrize("step", STEPS)
def test_every_step_of_a_live_table_has_its_functions_in_the_digest(step):
    def digests(n: int) -> list[str]:
        app = processor(lambda orders, users: STEPS[step](orders, users, n))
        return [stored.digest for stored in stored_steps(app.topology)]

    assert digests(2) == digests(2) != digests(3)


def test_the_methods_of_an_aggregator_count(monkeypatch):
    def app() -> StreamProcessor:
        return processor(lambda orders, _: by_city(orders, Remainders(2)))

    before = [step.digest for step in stored_steps(app().topology)]
    monkeypatch.setattr(Remainders, "initial", lambda self: 1)
    assert [step.digest for step in stored_steps(app().topology)] != before


def test_a_long_chain_of_values_has_a_fingerprint():
    program = "VALUE = []\nfor _ in range(5000): VALUE = [VALUE]\ndef convert(n): return VALUE"
    assert not live_tables_notice(loaded(program), loaded(program))
