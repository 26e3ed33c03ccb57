"""Writers register and delete schemas, each request at any node.

The idea: a writer has a subject of its own, so a model knows every answer about it; after a request
without an answer, it takes another. All writers also race for subjects that they share.

The rule it protects: an id stands for one schema for ever, and a schema has one id while it is
stored. What was acknowledged stays, versions have no gaps, and compatibility is respected.
"""

from __future__ import annotations

import asyncio
import itertools
import json
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.broker.maintenance import compaction
from aegis_cluster.network.gateway_arguments import HTTP_LIBRARIES
from aegis_cluster.testing.simulator.scheduler import SECOND
from chaos.gateways.schemas import http_client
from chaos.gateways.schemas.http_client import NoAnswer
from chaos.gateways.schemas.model import (
    INCOMPATIBLE,
    LEVELS,
    READ_ONLY,
    Refused,
    Shape,
    Subject,
)
from chaos.gateways.workload import GatewayWorkload

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from aegis_cluster.engine import StreamingEngine

WRITERS: Final = 3
RACERS: Final = 3
STEPS: Final = 16
"""The changes of its own subjects that each writer makes, during the faults or after them."""
CALM_US: Final = 15 * SECOND
"""No step begins later than this after the faults. The steps make about a hundred changes, one at
a time, and on the slowest disks each takes half a second: more than a workload has for its end."""
SEGMENT_BYTES: Final = 2_048
NEVER: Final = 1 << 62


@dataclass(slots=True)
class SchemaInterval:
    """For this time, a subject certainly had a schema under this id."""

    text: str
    id: int
    from_us: int
    until_us: int = NEVER


class Schemas(GatewayWorkload):
    """Writers with subjects of their own, and with shared ones."""

    fault_kinds = ("pause", "kill")
    fault_every_us = 2 * SECOND
    passing = (NoAnswer,)
    knobs = ((compaction, "EVERY_MS", 300), (compaction, "SEGMENT_BYTES", SEGMENT_BYTES))

    def begin(self) -> None:
        self._numbers = itertools.count(1)
        self._texts: dict[int, str] = {}
        self._held: dict[tuple[str, int], SchemaInterval] = {}
        self._released: list[SchemaInterval] = []
        self._possible: dict[str, list[Subject]] = {}
        """The states in which each writer's subject may be: two, while a change is open."""
        self._shared: dict[str, dict[str, int | None]] = {}
        """By shared subject, the version that each schema has got; None if it was refused."""
        self._steps = [0] * WRITERS
        self._last_step_us = NEVER
        self._has_doors = all(find_spec(name) for name in HTTP_LIBRARIES)
        for number in range(WRITERS if self._has_doors else 0):
            self.keep_running(f"writer-{number}", partial(self._write, number))

    def calm(self) -> None:
        super().calm()
        self._last_step_us = self.now_us + CALM_US

    async def _ask(self, method: str, path: str, body: Any = None) -> Any:
        """The answer of any node, or its refusal. A read is repeated until it has one."""
        while True:
            try:
                return await http_client.ask(self.some_host(), method, path, body)
            except Refused as refusal:
                return refusal
            except NoAnswer:
                if method != "GET":
                    raise
            await asyncio.sleep(0.2)

    def _expect(self, what: str, answer: Any, right: Any) -> bool:
        if repr(answer) != repr(right):
            self.report_violation(f"{what}: {answer!r}, not {right!r}")
        return not self.problems

    def _note(self, schema_id: int, text: str) -> None:
        known = self._texts.setdefault(schema_id, text)
        if json.loads(known) != json.loads(text):
            self.report_violation(f"the id {schema_id} stands for {known} and for {text}")

    # ---- a writer's own subject

    async def _write(self, writer: int) -> None:
        name = f"own-{next(self._numbers)}"
        self._possible[name] = [Subject()]
        while (
            self._steps[writer] < STEPS and self.now_us < self._last_step_us and not self.problems
        ):
            self._steps[writer] += 1
            if self.rng.random() < 0.15:
                await asyncio.gather(*(self._race() for _ in range(RACERS)))
            await self._step(name, self._possible[name][0])
            if not self.have_faults_ended:
                await asyncio.sleep(self.rng.random() / 3)

    async def _step(self, name: str, now: Subject) -> None:
        rng, path = self.rng, f"/subjects/{name}"
        kind = rng.choice("rrrrrrvvvsllmu") if now.versions else rng.choice("rrl")
        for_good = rng.random() < (0.7 if len(now.alive) < len(now.versions) else 0.15)
        query = "?permanent=true" if for_good else ""
        if kind == "r":
            await self._register(name, self._some_shape(now))
        elif kind == "v":
            number = rng.choice(now.versions).number
            delete = partial(now.delete_version, number, permanent=for_good)
            await self._change(name, delete, "DELETE", f"{path}/versions/{number}{query}")
        elif kind == "s":
            await self._change(
                name, partial(now.delete, permanent=for_good), "DELETE", path + query
            )
        elif kind == "l":
            level = rng.choice(LEVELS)
            body, after = {"compatibility": level}, now._replace(level=level)
            await self._change(name, lambda: (after, body), "PUT", f"/config/{name}", body)
        elif kind == "m":
            await self._while_read_only(name, now)
        elif now.alive:
            await self._while_referred_to(name, now)
        if rng.random() < 0.5:
            await self._query(name)

    def _some_shape(self, now: Subject) -> Shape:
        rng = self.rng
        if now.versions and rng.random() < 0.2:
            return rng.choice(now.versions).shape
        kinds = {field: rng.choice("roo--") for field in "ab"}
        required, optional = ("".join(f for f in kinds if kinds[f] == kind) for kind in "ro")
        return Shape(required, optional, rng.choice(("", str(next(self._numbers)))))

    async def _change(
        self, name: str, model: Callable[[], tuple[Subject, Any]], *request: Any
    ) -> Any:
        """Send a change, and compare the answer with the model's. Returns the answer."""
        before = self._possible[name][0]
        try:
            after, right = model()
        except Refused as refusal:
            after, right = before, refusal
        self._possible[name] = [before, after]
        for number in {old.number for old in before.versions} - {new[0] for new in after.versions}:
            self._released.append(held := self._held.pop((name, number)))
            held.until_us = self.now_us
        answer = await self._ask(*request)
        self._possible[name] = [after]
        reported = answer.get("version", answer) if isinstance(answer, dict) else answer
        self._expect(f"{request} in {before}", reported, right)
        return answer

    async def _register(self, name: str, shape: Shape) -> Any:
        now, body = self._possible[name][0], {"schema": shape.text}
        if now.alive and self.rng.random() < 0.3:
            answer = await self._ask("POST", f"/compatibility/subjects/{name}/versions", body)
            self._expect(f"{shape} for {now}", answer, {"is_compatible": now.accepts(shape)})
        model = partial(now.register, shape)
        answer = await self._change(name, model, "POST", f"/subjects/{name}/versions", body)
        if isinstance(answer, dict):
            self._note(answer["id"], shape.text)
            new = SchemaInterval(shape.text, answer["id"], self.now_us)
            held = self._held.setdefault((name, answer["version"]), new)
            self._expect(f"the id of {shape}", answer["id"], held.id)
        return answer

    async def _while_read_only(self, name: str, now: Subject) -> None:
        async def set_mode(mode: str) -> None:
            body, after = {"mode": mode}, now._replace(mode=mode)
            await self._change(name, lambda: (after, body), "PUT", f"/mode/{name}?force=true", body)

        new, path = Shape("", "", str(next(self._numbers))), f"/subjects/{name}"
        imported = {"schema": new.text, "id": 1_000_000}
        answer = await self._ask("POST", f"{path}/versions", imported)
        self._expect("an id outside the mode IMPORT", answer, Refused(READ_ONLY))
        await set_mode("IMPORT")
        imported["id"] = self._held[name, now.versions[0].number].id
        answer = await self._ask("POST", f"{path}/versions", imported)
        self._expect("the import of an id that is in use", answer, Refused(READ_ONLY))
        await set_mode("READONLY")
        await self._register(name, new)
        delete = partial(self._possible[name][0].delete, permanent=not now.alive)
        await self._change(name, delete, "DELETE", f"{path}?permanent={str(not now.alive).lower()}")
        await set_mode("READWRITE")

    async def _while_referred_to(self, name: str, now: Subject) -> None:
        number, user = self.rng.choice(now.alive).number, f"/subjects/user-{next(self._numbers)}"
        fields = [{"name": "inner", "type": "R"}]
        text = json.dumps({"type": "record", "name": "User", "doc": user, "fields": fields})
        body = {"schema": text, "references": [{"name": "R", "subject": name, "version": number}]}
        answer = await self._ask("POST", f"{user}/versions", body)
        if not self._expect(
            f"a reference is refused: {answer!r}", isinstance(answer, Refused), False
        ):
            return
        self._note(answer["id"], text)
        used, path = now._replace(referred=number), f"/subjects/{name}"
        delete = partial(used.delete_version, number, permanent=False)
        await self._change(name, delete, "DELETE", f"{path}/versions/{number}")
        await self._change(name, partial(used.delete, permanent=False), "DELETE", path)
        for query in ("", "?permanent=true"):
            self._expect(f"{user} is deleted", await self._ask("DELETE", user + query), [1])

    async def _query(self, name: str) -> None:
        """Ask for something that the last change may have touched."""
        now, path = self._possible[name][0], f"/subjects/{name}/versions"
        kind = self.rng.randrange(3)
        if kind == 0 or not now.alive:
            right = [version.number for version in now.alive] or Refused(40401)
            self._expect(f"the versions of {now}", await self._ask("GET", path), right)
            return
        version = now.alive[-1] if kind == 1 else self.rng.choice(now.versions)
        schema_id = self._held[name, version.number].id
        route = f"{path}/latest" if kind == 1 else f"/schemas/ids/{schema_id}"
        answer = await self._ask("GET", route)
        if self._expect(f"{route} is refused: {answer!r}", isinstance(answer, Refused), False):
            self._note(schema_id, answer["schema"])
            self._expect(f"{route} of {now}", answer.get("version", version.number), version.number)

    # ---- shared subjects

    async def _race(self) -> None:
        """Of two kinds of schemas that cannot read each other, the first one wins the subject."""
        await asyncio.sleep(self.rng.random() / 100)  # about the time of a change
        name = f"shared-{self.now_us // (2 * SECOND)}"
        text = Shape(self.rng.choice("aab"), "", str(next(self._numbers))).text
        results = self._shared.setdefault(name, {})
        answer = await self._ask("POST", f"/subjects/{name}/versions", {"schema": text})
        if isinstance(answer, Refused):
            self._expect(f"a schema for {name}", answer, Refused(INCOMPATIBLE))
            results[text] = None
        else:
            self._note(answer["id"], text)
            results[text] = answer["version"]

    # ---- the end

    async def finish(self, engine: StreamingEngine) -> None:
        self.counts["schemas"] = 0
        if not self._has_doors:
            return
        await self.until(lambda: not self.running_programs)
        self.keep_running("last writer", self._after_compaction)
        await self.until(lambda: not self.running_programs)
        stored: dict[str, dict[int, str]] = {}
        for version in await self._ask("GET", "/schemas?deleted=true"):
            self._note(version["id"], version["schema"])
            stored.setdefault(version["subject"], {})[version["version"]] = version["schema"]
        alive = [
            (version["subject"], version["version"])
            for version in await self._ask("GET", "/schemas")
        ]
        self.problems += [*self._lost(stored, alive), *self._lost_races(stored), *self._two_ids()]
        self.counts["schemas"] = len(self._texts)

    async def _after_compaction(self) -> None:
        """Remove the highest id for good, and let new doors give the next. The topic must not be
        compacted meanwhile, or they would let that id be imported."""
        name = f"own-{next(self._numbers)}"
        self._possible[name] = [Subject()]
        large = Shape("", "", name + " " * 2 * SEGMENT_BYTES)
        await self._register(name, large)
        removed = (await self._register(name, Shape("", "", name)))["id"]
        for permanent, query in ((False, ""), (True, "?permanent=true")):
            delete = partial(self._possible[name][0].delete_version, 2, permanent=permanent)
            await self._change(name, delete, "DELETE", f"/subjects/{name}/versions/2{query}")
        for _ in range(5):  # these make a pass worth while, and take no new id
            self._possible[other := f"own-{next(self._numbers)}"] = [Subject()]
            await self._register(other, large)
        await asyncio.sleep(1.5)
        self.restart_gateways()
        await self._register(name, Shape("", "", f"{name}, again"))
        await self._ask("PUT", f"/mode/{name}-copy", {"mode": "IMPORT"})
        body = {"schema": large.text, "id": removed}
        answer = await self._ask("POST", f"/subjects/{name}-copy/versions", body)
        self._expect("the import of a removed id", answer, Refused(READ_ONLY))

    def _lost(
        self, stored: dict[str, dict[int, str]], alive: list[tuple[str, int]]
    ) -> Iterator[str]:
        for name, states in self._possible.items():
            versions = [
                (number, json.loads(text), (name, number) not in alive)
                for number, text in stored.get(name, {}).items()
            ]
            if all(
                versions
                != [(at, json.loads(shape.text), gone) for at, shape, gone in state.versions]
                for state in states
            ):
                yield f"{name} has {versions}, and should be one of {states}"

    def _lost_races(self, stored: dict[str, dict[int, str]]) -> Iterator[str]:
        for name, results in self._shared.items():
            versions = {number: json.loads(text) for number, text in stored.get(name, {}).items()}
            if list(versions) != list(range(1, len(versions) + 1)):
                yield f"{name} has the versions {list(versions)}"
            if any(
                each["fields"] != versions[min(versions)]["fields"] for each in versions.values()
            ):
                yield f"{name} has schemas that cannot read each other: {versions}"
            for text, number in results.items():
                numbers = [at for at, schema in versions.items() if schema == json.loads(text)]
                if numbers != ([] if number is None else [number]):
                    yield f"{text} has got version {number} of {name}, and is at {numbers}"

    def _two_ids(self) -> Iterator[str]:
        for first, other in itertools.combinations([*self._held.values(), *self._released], 2):
            at_once = max(first.from_us, other.from_us) < min(first.until_us, other.until_us)
            if at_once and first.text == other.text and first.id != other.id:
                yield f"{first.text} has the ids {first.id} and {other.id} at the same time"
