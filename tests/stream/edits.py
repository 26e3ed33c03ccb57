"""Deploys one program after the other, and compares state and results with a plain computation.

A program is a list of branches: [sources, steps, sink]. A step is (kind, name). Every step passes
its records on, and an aggregate keeps their numbers. So the state and the sinks show each record
that is missing, or was counted twice.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from copy import deepcopy
from itertools import count
from random import Random

from aegis_cluster.stream import Aggregator
from tests.stream.deploying import advised

SOURCES = ("orders", "more")
KEYS = "abc"
REKEYING = ("x", "y")


class Numbers(Aggregator):
    def initial(self):
        return {"numbers": []}

    def add(self, state, value):
        before = value.get("numbers", [])  # the state of an earlier step, or of its copy in a fill
        number = value["n"] if len({*before}) == len(before) else -1
        return value | {"numbers": [*state["numbers"], number]}


def built(shop, program, settings):
    app = shop.app(**settings)
    for sources, steps, sink in program:
        shop.have_topic(sink)
        stream = app.source(sources)
        for kind, name in steps:
            match kind:
                case "numbers":
                    stream = stream.aggregate(Numbers(), name=name)
                case "side":
                    stream.aggregate(Numbers(), name=name)
                case "map":
                    stream = stream.map(dict)
                case "table":
                    stream = stream.to_table(name=name).changes
                case "join":  # drops the records whose row is missing
                    rows = app.table("customers", name=f"{name}-rows")
                    stream = stream.join(rows, lambda value, _: value, name=name)
                case _:
                    stream = stream.key_by(kind)
        stream.sink(sink)
    return app


class Trial:
    def __init__(self, shop, seed, resets=0.0):
        """resets: the chance that a refusal is answered by a reset."""
        self.shop, self.rng, self.resets = shop, Random(seed), resets
        self.names = (f"s{n}" for n in count())
        self.program, self.read, self.used = [], set(), set()
        self.records, self.fresh = [], []
        self.state, self.partial = {}, set()
        self.sent = defaultdict(list)
        for key in KEYS:
            shop.publish("customers", "row", key)

    def publish(self):
        self.fresh = []
        for topic in SOURCES * 3:
            fields = {field: self.rng.choice(KEYS) for field in ("key", "x", "y")}
            record = fields | {"n": len(self.records), "topic": topic}
            self.shop.publish(topic, record, record["key"])
            self.records.append(record)
            self.fresh.append(record)

    def deploy(self, program):
        """Follow the advice of each refusal until the program starts. Returns the plan's steps."""
        settings = {"drop": {}, "partial": {}, "keep": {}, "on_edit": "refuse"}
        for _ in range(7):
            app = built(self.shop, program, settings)
            planned = self.shop.plan(app)
            if not planned.refusals:
                return app, {step.name: step for step in planned.steps}
            error = self.shop.refusal(app, "does not fit its state|computed by other code")
            if self.rng.random() < self.resets and "aegis stream reset" in error:
                self.shop.follow(error)
                self.state, self.partial, self.fresh = {}, set(), self.records
                self.program, self.read, self.used = [], set(), set()
                continue
            for key, names in advised(error).items():
                settings[key] |= names
            self.rename(program, [s.name for s in planned.steps if s.action == "rejected"])
        raise TimeoutError(f"The advice does not help: {error}")

    def rename(self, program, names):
        for _, steps, _ in program:
            steps[:] = [(kind, next(self.names) if name in names else name) for kind, name in steps]

    def check(self, program):
        self.publish()
        app, steps = self.deploy(program)
        before, self.state = self.state, self.shop.process(app)
        assert {name for name in before if name not in self.state} <= {
            name for name, step in steps.items() if step.action == "dropped"
        }
        assert all(steps[name].action != "filled" for name in before)
        self.partial |= {name for name, step in steps.items() if step.action == "partial"}
        for sources, chain, sink in program:
            every = [record for record in self.records if record["topic"] in sources]
            key = "key"
            for kind, name in chain:
                key = kind if kind in REKEYING else key
                if kind in ("numbers", "side"):
                    self.check_numbers(name, key, every, before)
                elif kind == "table" and name not in self.partial:
                    assert {*self.state[name]} == {record[key] for record in every}
            is_refilled = any(f"topic {sink}," in f"{step.detail}," for step in steps.values())
            self.check_sink(sink, every, is_refilled or self.fresh is self.records)
            self.check_plan(sources, chain, sink, steps, is_refilled)
        self.program = deepcopy(program)
        self.read |= {topic for sources, _, _ in program for topic in sources}

    def check_plan(self, sources, chain, sink, steps, is_refilled):
        """The plan gives up no state without a cause, and repeats no results without one."""
        old = {name: topics for topics, known, _ in self.program for _, name in known}
        was = next((known for _, known, topic in self.program if topic == sink), [])
        is_free = sink not in self.used or any(
            name in steps and steps[name].action == "dropped"
            for kind, name in was
            if kind != "side"
        )
        assert is_free or not is_refilled, f"{sink} gets results twice"
        stateful = [(kind, name) for kind, name in chain if name in steps]
        is_plain = len(sources) == 1 and not any(kind in (*REKEYING, "join") for kind, _ in chain)
        for kind, name in stateful:
            if name in old:
                has_missed = kind != "join" and self.read & {*sources} - {*old[name]}
                assert steps[name].action == ("partial" if has_missed else "kept"), name
            elif is_plain or (is_free and not any(other in old for _, other in stateful)):
                assert steps[name].action == "filled", name
        for kind, name in [step for step in stateful if step[0] != "side"][-1:]:
            is_filled = kind != "join" and steps[name].action == "filled"
            if is_filled and is_free and self.read & {*sources}:
                assert is_refilled, f"{sink} lacks the results of {name}"
        self.used.add(sink)

    def check_numbers(self, name, key, every, before):
        def held(state):
            return Counter((k, n) for k, row in state.get(name, {}).items() for n in row["numbers"])

        whole = Counter((record[key], record["n"]) for record in every)
        new = Counter((record[key], record["n"]) for record in every if record in self.fresh)
        least = held(before) + new if name in self.partial else whole
        most = whole | held(before)  # the records of a removed source stay
        assert least <= held(self.state) <= most, name

    def check_sink(self, sink, every, is_refilled):
        earlier = self.sent[sink]
        self.sent[sink] = [value["n"] for value in self.shop.payloads(sink)]
        got = Counter(self.sent[sink][len(earlier) :])
        whole = Counter(record["n"] for record in every)
        if is_refilled:
            assert got == whole, sink
        else:
            new = Counter(record["n"] for record in every if record in self.fresh)
            assert new <= got <= whole - Counter(earlier), sink
