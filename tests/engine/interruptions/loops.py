"""The consumer loops of the manual, blocking and async. Each runs until `job.is_done`."""

from __future__ import annotations

from tests.waiting import WAIT_MAX_S

PER_POLL = 3


def iterate(reader, job):
    for item in reader:
        job.handle(item)
        if job.is_done:
            break


def step(reader, job):
    while not job.is_done:
        job.handle(next(reader))


def poll(reader, job):
    while not job.is_done:
        for item in reader.poll(PER_POLL, timeout=WAIT_MAX_S):
            job.handle(item)
            if job.is_done:
                break


def poll_and_commit(reader, job):
    while not job.is_done:
        for _, item in enumerate(reader.poll(PER_POLL, timeout=WAIT_MAX_S)):
            job.handle(item)
            reader.commit()
            if job.is_done:
                return


def poll_in_a_generator(reader, job):
    def items():
        while True:
            yield from reader.poll(PER_POLL, timeout=WAIT_MAX_S)

    for item in items():
        job.handle(item)
        if job.is_done:
            break


def poll_and_sort(reader, job):
    while not job.is_done:
        for item in sorted(reader.poll(PER_POLL, timeout=WAIT_MAX_S), key=job.value_of):
            job.handle(item)


def batches(reader, job):
    for batch in reader.batches():
        for value in batch.values:
            job.handle(value)
        if job.is_done:
            break


def poll_batch(reader, job):
    while not job.is_done:
        for value in reader.poll_batch(timeout=WAIT_MAX_S).values:
            job.handle(value)


def transactions(reader, job):
    for transaction in reader.transactions():
        for change in transaction:
            job.handle(change)
        reader.ack(transaction)
        if job.is_done:
            break


def poll_in_transactions(reader, job):
    while not job.is_done:
        messages = reader.poll(PER_POLL, timeout=WAIT_MAX_S)
        with job.producer.transaction() as tx:
            for message in messages:
                job.handle(message)
                tx.send("results", message.payload, key=job.name)
                if job.is_done:
                    break
            tx.send_offsets(reader)


BLOCKING = {
    loop.__name__: loop
    for loop in (
        *(iterate, step, poll, poll_and_commit, poll_in_a_generator, poll_and_sort),
        *(batches, poll_batch, transactions, poll_in_transactions),
    )
}


class Async:
    """The same loops for asyncio."""

    @staticmethod
    async def iterate(reader, job):
        async for item in reader:
            await job.handle(item)
            if job.is_done:
                break

    @staticmethod
    async def step(reader, job):
        while not job.is_done:
            await job.handle(await anext(reader))

    @staticmethod
    async def poll(reader, job):
        while not job.is_done:
            for item in await reader.poll(PER_POLL, timeout=WAIT_MAX_S):
                await job.handle(item)
                if job.is_done:
                    break

    @staticmethod
    async def poll_and_commit(reader, job):
        while not job.is_done:
            for _, item in enumerate(await reader.poll(PER_POLL, timeout=WAIT_MAX_S)):
                await job.handle(item)
                await reader.commit()
                if job.is_done:
                    return

    @staticmethod
    async def poll_in_a_generator(reader, job):
        async def items():
            while not job.is_done:
                for item in await reader.poll(PER_POLL, timeout=WAIT_MAX_S):
                    yield item
                    if job.is_done:
                        break

        async for item in items():
            await job.handle(item)

    @staticmethod
    async def poll_and_sort(reader, job):
        while not job.is_done:
            for item in sorted(await reader.poll(PER_POLL, timeout=WAIT_MAX_S), key=job.value_of):
                await job.handle(item)

    @staticmethod
    async def batches(reader, job):
        async for batch in reader.batches():
            for value in batch.values:
                await job.handle(value)
            if job.is_done:
                break

    @staticmethod
    async def poll_batch(reader, job):
        while not job.is_done:
            for value in (await reader.poll_batch(timeout=WAIT_MAX_S)).values:
                await job.handle(value)

    @staticmethod
    async def transactions(reader, job):
        async for transaction in reader.transactions():
            for change in transaction:
                await job.handle(change)
            await transaction.ack()
            if job.is_done:
                break

    @staticmethod
    async def poll_in_transactions(reader, job):
        while not job.is_done:
            messages = await reader.poll(PER_POLL, timeout=WAIT_MAX_S)
            async with job.producer.transaction() as tx:
                for message in messages:
                    await job.handle(message)
                    await tx.send("results", message.payload, key=job.name)
                    if job.is_done:
                        break
                await tx.send_offsets(reader)
