"""Generated values go from every way in to every way out: equal, or refused with a sentence.

Only a union whose members have the same fields may be refused, so refusing everything fails.
"""

import asyncio
import random
import traceback
from contextlib import AsyncExitStack
from decimal import Decimal

import pytest

from aegis_cluster.errors import CorruptRecord, UnsupportedPayload
from aegis_cluster.wire import types
from aegis_cluster.wire.models.unions import Members
from tests.integration.values.generated import LEAVES, draw_type, draw_value
from tests.integration.values.interfaces import opened
from tests.integration.values.ways import (
    WAYS_IN,
    WAYS_OUT,
    WAYS_OUT_IF_DECLARED,
    WAYS_THROUGH,
    Case,
)
from tests.planted import assert_found, replacing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def failures_of(tmp_path_factory):
    with asyncio.Runner() as runner:
        ends = AsyncExitStack()
        site = runner.run(ends.enter_async_context(opened(tmp_path_factory.mktemp("site"))))
        yield lambda *arguments: runner.run(journey(site, *arguments))
        runner.run(ends.aclose())


async def journey(site, way_in, seed, ways_through=WAYS_THROUGH):
    """Return what has gone wrong, by the names of the ways."""
    rng, way, failures = random.Random(f"{way_in} {seed}"), WAYS_IN[way_in], {}
    twins = seed % 4 == 3
    kind = draw_type(rng, way.leaves, way.forms, twins=twins)
    case = Case(site, way, kind, [draw_value(rng, kind) for _ in range(3)], await site.topic())

    async def passes(name, work):
        try:
            await work
        except Exception as error:  # noqa: BLE001 - all are reported
            if not (twins and is_refusal(error)):
                failures[name] = "".join(traceback.format_exception(error, limit=-2))
            return False
        return True

    if not await passes(way_in, way.write(case)):
        return failures
    for name in rng.sample(list(ways_through), len(ways_through)):
        target = await site.topic()
        await case.share_schema(target)
        if await passes(name, ways_through[name](case, target)):
            case.topic = target
            await passes(f"after {name}", WAYS_OUT["stored bytes"](case))
        if failures:
            return failures
    for name, way_out in (WAYS_OUT | (WAYS_OUT_IF_DECLARED if way.declares else {})).items():
        await passes(name, way_out(case))
    return failures


def is_refusal(error):
    return "fit alike" in str(error) and isinstance(error, CorruptRecord | UnsupportedPayload)


@pytest.mark.sampled
@pytest.mark.parametrize("way_in", WAYS_IN)
@pytest.mark.parametrize("seed", range(12))
def test_a_value_stays_what_it_is(failures_of, way_in, seed):
    failures = failures_of(way_in, seed, {} if seed % 3 == 2 else WAYS_THROUGH)
    assert not failures, "\n".join(f"--- {name}: {why}" for name, why in failures.items())


def test_a_rounded_decimal_is_found(failures_of):
    assert_found(
        lambda patch: patch.setattr(types, "Decimal", lambda text: Decimal(float(text))),
        lambda: {"stored bytes", "processor", "events"} <= failures_of("dict", 0, {}).keys(),
    )


def test_another_member_is_found(failures_of):
    mistake = replacing(Members, "_models", lambda _, indexes, value: indexes[:1])
    assert_found(mistake, lambda: "type=dataclass" in failures_of("http", 0, {}))


def test_every_type_of_the_table_is_generated():
    assert types.TYPES.keys() - LEAVES.keys() == {"unchanged", "utf8"}
