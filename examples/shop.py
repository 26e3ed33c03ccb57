"""A shop: an event-sourced order, a mail that fails twice, and a reminder unless it is paid.

    pip install fastapi uvicorn
    export AEGIS_BOOTSTRAP=./data
    uvicorn shop:app --workers 2 & aegis worker shop:jobs & aegis ui &
    curl -X PUT localhost:8000/orders/1 --json '{"email": "ann@example.org", "total": "9.90"}'

Kill any process at any time: an order that was answered gets its mails, each at least once.
For three nodes, stop all, run `aegis cluster up --from ./data`, and export what it prints.
"""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from decimal import Decimal

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

from aegis_cluster import LeasedMessage, StreamingEngine, Worker
from aegis_cluster.event import AggregateRoot, Event, EventStore, Outgoing, WrongExpectedVersion


class Cart(BaseModel):
    email: str
    total: Decimal


class Order(AggregateRoot):
    state = "unknown"

    def apply(self, event: Event) -> None:
        self.state = event.event_type.lower()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with StreamingEngine.connect(default="./data") as engine:
        await engine.create_topic("mails", exist_ok=True)
        app.state.store = EventStore(engine)
        yield


app = FastAPI(lifespan=lifespan)


@app.put("/orders/{number}")
async def place(number: int, cart: Cart) -> str:
    name, order, delay = f"order-{number}", Order(), os.environ.get("REMIND_AFTER", "30d")
    order.record(Event("Placed", cart))
    thanks = Outgoing("mails", cart, key=name, headers={"kind": "thanks"})
    reminder = Outgoing("mails", cart, key=name, headers={"kind": "reminder"}, delay=delay)
    with suppress(WrongExpectedVersion):  # a repeated request
        await app.state.store.save(name, order, publish=[thanks, reminder])  # all three, or none
    return name


@app.put("/orders/{number}/payment")
async def pay(number: int) -> None:
    order = await app.state.store.load_aggregate(f"order-{number}", Order)
    if order.state != "placed":
        raise HTTPException(409, f"The order is {order.state}.")
    order.record(Event("Paid"))
    await app.state.store.save(f"order-{number}", order)


async def jobs(engine: StreamingEngine) -> Worker:
    async def send(mail: LeasedMessage[Cart]) -> None:
        kind, name, tries = mail.headers["kind"], str(mail.key), mail.delivery_count
        if kind == "thanks" and tries <= 2:
            raise ConnectionError("the mail server is busy")  # it comes again, a little later
        if kind == "thanks" or (await store.load_aggregate(name, Order)).state == "placed":
            print(f"{kind!s} for {name} to {mail.payload.email}, try {tries}", flush=True)

    store = EventStore(engine)
    await engine.create_topic("mails", exist_ok=True)
    return Worker("mails", "senders", send, type=Cart, concurrency=20, dead_letter="mails.dead")
