"""What holds across the queues of a worker, and at the end of a consumer."""

import asyncio

import pytest

from tests.background.worker.helpers import DEAD, running, until_done, with_jobs


def test_suspects_run_alone_among_all_queues_of_an_engine(world):
    now, together, options = set(), [], {"ack_timeout": "1s", "max_deliveries": 2}

    async def handle(job):
        now.add(job.payload)
        together.append(set(now))
        await asyncio.sleep(0.5)
        now.remove(job.payload)

    async def work(engine, jobs):
        await engine.create_topic("bills", partitions=1)
        await engine.publish_many("bills", ["bill", *range(12)])
        async with engine.persistent_subscription("bills", "workers", **options) as bills:
            for queue in (jobs, bills):
                await anext(queue)  # its lock expires, as after a crash
            async with running(jobs, handle, concurrency=2), running(bills, handle, concurrency=2):
                await until_done(jobs)
                await until_done(bills)
            assert await jobs.parked() == await bills.parked() == []

    with_jobs(world, ["image", *range(20, 32)], work, **options)
    assert sorted(sorted(seen, key=str) for seen in together if seen & {"bill", "image"}) == [
        ["bill"],
        ["image"],
    ]
    assert (len(together), max(map(len, together))) == (26, 4)


@pytest.mark.parametrize(("count", "is_rejected"), [(1, True), (260, True), (3, False)])
def test_closing_writes_the_last_dead_letters(count, is_rejected, world):
    async def work(_, jobs):
        messages = [await anext(jobs) for _ in range(count)]
        if is_rejected:
            await jobs.nack(messages, retry=False)
        await jobs.close()
        return sorted(letter.message.payload for letter in await jobs.dead_letters())

    assert with_jobs(world, range(count), work, dead_letter=DEAD, max_deliveries=1) == list(
        range(count)
    )
