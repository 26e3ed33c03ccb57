"""Books a car, a hotel and a flight, and cancels what it has booked if one of them fails.

This is the saga of Temporal's tutorial "Build a trip booking application", as a workflow.

    python examples/trip_booking.py
"""

import asyncio
import tempfile

from aegis_cluster import Background, PermanentError, StreamingEngine, TaskQueue

tasks = TaskQueue("trips", concurrency=10)
bookings: dict[str, str] = {}
"""Stands for the providers, which know a booking by its idempotency key."""


class SoldOut(PermanentError):
    pass


async def book(service: str, city: str) -> str:
    if (service, city) == ("flight", "Atlantis"):
        raise SoldOut(f"no flight to {city}")
    reference = tasks.current_step.idempotency_key
    bookings[reference] = f"{service} in {city}"
    return reference


async def cancel(reference: str) -> None:
    bookings.pop(reference, None)


@tasks.workflow
async def book_trip(city: str) -> str:
    job = tasks.current_job
    booked = {}
    try:
        for service in ("car", "hotel", "flight"):
            booked[service] = await job.step(f"book-{service}", book, service, city)
    except SoldOut as error:
        for service in reversed(booked):
            await job.step(f"cancel-{service}", cancel, booked[service])
        return f"cancelled: {error}"
    return "booked"


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        async with StreamingEngine.open(directory) as engine, Background(engine, tasks):
            for city in ("Oslo", "Atlantis"):
                trip = await book_trip.enqueue(city)
                print(city, await trip.result())
    print(sorted(bookings.values()))


if __name__ == "__main__":
    asyncio.run(main())
