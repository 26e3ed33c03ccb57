"""A subscription with a free trial, a charge each month, and signals that change or end it.

This is Temporal's tutorial "Build a subscription workflow". Its months pass in a sandbox.

    python examples/subscription_billing.py
"""

from dataclasses import dataclass
from decimal import Decimal

from aegis_cluster import SignalTimeout, TaskQueue
from aegis_cluster.testing import Sandbox

tasks = TaskQueue("subscriptions")
charges: dict[str, Decimal] = {}
"""Stands for the payment provider, which knows a charge by its idempotency key."""


@dataclass
class Change:
    """Without a price, it ends the subscription."""

    price: Decimal | None = None


def send_mail(customer: str, text: str) -> None:
    print(f"to {customer}: {text}")


def charge(customer: str, amount: Decimal) -> None:
    charges[tasks.current_step.idempotency_key] = amount


@tasks.workflow
def subscription(customer: str, price: Decimal, months: int) -> Decimal:
    job = tasks.current_blocking_job
    job.step("welcome", send_mail, customer, "your trial begins")
    paid = Decimal(0)
    for month in range(months):
        job.sleep("period", "30d" if month else "14d")
        try:
            while True:  # all changes that have come during the period
                change = job.wait_for("change", timeout=0, type=Change)
                if change.price is None:
                    job.step("farewell", send_mail, customer, "sorry to see you go")
                    return paid
                price = change.price
        except SignalTimeout:
            job.step(f"charge-{month}", charge, customer, price)
            paid += price
    job.step("over", send_mail, customer, "your subscription is over")
    return paid


def main() -> None:
    with Sandbox() as aegis:
        anne = subscription.enqueue_blocking("anne", Decimal(10), months=12)
        aegis.advance("80d", tasks)
        anne.signal("change", Change(Decimal(15)))
        aegis.advance("60d", tasks)
        anne.signal("change", Change())
        aegis.advance("577h", tasks)
        print("paid", anne.result(), "in", len(charges), "charges")


if __name__ == "__main__":
    main()
