"""A task gets the arguments that its caller gave, and a name belongs to one function."""

import functools
from datetime import timedelta
from pathlib import Path
from uuid import UUID, uuid4

import pydantic
import pytest

from aegis_cluster import Misuse, TaskQueue, UnsupportedPayload
from aegis_cluster.background.task_queue.signature import TaskSignature
from aegis_cluster.errors import CorruptRecord


class Patch(pydantic.BaseModel):
    name: str | None = None
    email: str | None = None
    id: UUID = pydantic.Field(default_factory=uuid4)


class OlderPatch(pydantic.BaseModel):
    name: str | None = None


class Session:
    pass


def called(function, *args, worker=None, **kwargs):
    call = TaskSignature(function, "f").encode_arguments(args, kwargs)
    worker = worker or function
    bound = TaskSignature(worker, "f").decode_arguments(*call)
    return worker(*bound.args, **bound.kwargs)


def test_values_keep_their_types():
    def function(file: Path, others: list[Path], count: int = None, wait=timedelta(0)):  # noqa: RUF013
        return file, others, count, wait

    given = (Path("a"), [Path("b")], None, timedelta(hours=1))
    assert called(function, *given) == given


def test_an_argument_that_is_left_out_gets_the_default_of_the_worker():
    assert called(lambda a, b=1: None, 5, worker=lambda a, b=2: (a, b)) == (5, 2)


def test_the_unset_fields_of_a_model_stay_unset():
    def function(patch: Patch):
        return patch

    patch = Patch(name=None)
    received = called(function, patch)
    assert (received.model_dump(exclude_unset=True), received.id) == ({"name": None}, patch.id)


def test_a_worker_refuses_only_a_field_that_was_set_and_would_be_lost():
    def function(patch: Patch): ...

    def older(patch: OlderPatch):
        return patch.name

    assert called(function, Patch(name="Ann"), worker=older) == "Ann"
    with pytest.raises(CorruptRecord, match="email"):
        called(function, Patch(email="a@example.com"), worker=older)


def test_a_decorator_may_supply_parameters():
    def by_position(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function(Session(), *args, **kwargs)

        return wrapper

    def by_keyword(function):
        @functools.wraps(function)
        def wrapper(*args, **kwargs):
            return function(*args, session=Session(), **kwargs)

        return wrapper

    @by_position
    def first(session: Session, order: int):
        return type(session), order

    @by_keyword
    def last(order: int, session: Session):
        return type(session), order

    assert called(first, 5) == called(first, order=5) == called(last, 5) == (Session, 5)


def test_what_cannot_be_stored_is_refused_as_early_as_possible():
    def required(session: Session): ...

    def optional(session: Session | None = None): ...

    with pytest.raises(Misuse, match="parameter session"):
        TaskQueue("jobs").task(required)
    called(optional)
    with pytest.raises(UnsupportedPayload, match="Leave the argument out"):
        called(optional, Session())


def test_two_functions_cannot_share_a_name():
    def without_wraps(function):
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)

        return wrapper

    def sender(channel):
        def send():
            return channel

        return send

    tasks = TaskQueue("jobs")
    with pytest.raises(Misuse, match=r"functools\.wraps"):
        tasks.task(without_wraps(lambda: 2))
    tasks.task(sender("mail"))
    with pytest.raises(Misuse, match="has a task send already"):
        tasks.task(sender("sms"))
