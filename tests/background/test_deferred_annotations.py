"""Annotations may name a type that is defined later, or imported only for type checkers."""

import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from aegis_cluster import Background, Misuse, StreamingEngine, TaskQueue, Worker
from aegis_cluster.testing import simulated

if TYPE_CHECKING:
    from logging import Logger

    from aegis_cluster import Job

tasks = TaskQueue("deferred")


def traced(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        return await function(*args, **kwargs)

    return wrapper


@tasks.task
@traced
async def double(order: Order, logger: Logger | None = None) -> Order:
    return Order(order.cents * 2)


async def add_fee(order: Order, logger: Logger | None = None) -> Order:
    return Order(order.cents + 1)


@tasks.workflow
async def charge(order: Order) -> Order:
    return await tasks.current_job.step("fee", add_fee, order=order)


@dataclass
class Order:
    cents: int


def test_a_task_and_a_step_convert_the_types_that_can_be_read():
    async def main(bootstrap):
        async with StreamingEngine.connect(bootstrap) as engine, Background(engine, tasks):
            handles = [await function.enqueue(Order(5)) for function in (double, charge)]
            assert [await handle.result() for handle in handles] == [Order(10), Order(6)]

    with simulated(nodes=1) as world:
        world.run(main(world.bootstrap))


def test_a_worker_needs_no_type_of_its_handler(aegis):
    seen = []

    def handle(job: Job) -> None:
        seen.append(job.payload)

    aegis.engine.create_topic("jobs")
    aegis.engine.enqueue("jobs", 1)
    aegis.run_until_idle(Worker("jobs", "workers", handle))
    assert seen == [1]


def test_a_required_parameter_whose_type_cannot_be_read_is_named(aegis):
    @TaskQueue("unreadable").task
    def report(logger: Logger) -> None: ...

    with pytest.raises(Misuse, match=r"parameter logger .* cannot be read: name 'Logger'"):
        report.enqueue(None)
