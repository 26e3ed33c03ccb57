"""Tries every public call that takes an object or a function of the application; see `table.py`."""

import asyncio
import sys
from contextlib import ExitStack
from copy import deepcopy
from fnmatch import fnmatchcase
from functools import partial
from itertools import count
from types import ModuleType

import pytest

from aegis_cluster.event import Event
from tests.user_code import functions, objects
from tests.user_code.forms import Async, Blocking
from tests.user_code.public_calls import public_calls
from tests.user_code.table import EXEMPT, ROWS

assert functions, "importing it adds its rows"
ORDER = objects.ORDER


@pytest.fixture(scope="module", params=[Async, Blocking])
def open_form(request, tmp_path_factory):
    form = request.param(tmp_path_factory.mktemp("form"))
    with ExitStack() as stack:
        form.open(stack)
        yield form


@pytest.fixture
def run(open_form):
    def run(row, *arguments):
        with open_form.blocks:
            return row.case(open_form, *arguments)

    return run


def rows(kind):
    return pytest.mark.parametrize("row", ROWS[kind], ids=lambda row: row.calls[0])


# ---- the table is complete


def missing_from_table(calls):
    covered = {call for rows in ROWS.values() for row in rows for call in row.calls}
    exempt = " ".join(EXEMPT.values()).split()
    return {call for call in calls - covered if not any(fnmatchcase(call, name) for name in exempt)}


def test_every_public_call_is_in_the_table():
    calls = public_calls()
    assert missing_from_table(calls) == set(), "add a row to objects.py or functions.py"
    exempt = " ".join(EXEMPT.values()).split()
    assert [name for name in exempt if not any(fnmatchcase(call, name) for call in calls)] == []


def test_a_new_public_call_is_found(monkeypatch):
    class Mailer:
        def send(self, letter: Letter): ...  # noqa: F821
        def attach(self, anything): ...
        def close(self, timeout: float | None): ...

    module = ModuleType("mail")
    module.Mailer = Mailer
    monkeypatch.setitem(sys.modules, "mail", module)
    calls = public_calls({"mail": ["Mailer"]})
    assert missing_from_table(calls) == {"Mailer.send", "Mailer.attach"}


# ---- objects


def spoil(value):
    """Change a value at every level."""
    for part in list(value.values() if isinstance(value, dict) else value):
        if isinstance(part, dict | list):
            spoil(part)
    value.clear()


@rows("value")
def test_a_value_is_fixed_when_it_is_handed_over(run, row):
    value = deepcopy(ORDER)
    assert run(row, value, partial(spoil, value)) == ORDER
    shared = ["tea"]
    assert run(row, {"items": shared, "again": [shared]}, shared.clear) == {
        "items": ["tea"],
        "again": [["tea"]],
    }


@rows("values")
def test_each_of_many_values_is_fixed_when_it_is_handed_over(run, row):
    wanted = [{"number": number, "all": list(range(number + 1))} for number in range(3)]

    def reusing():
        value = {"all": []}
        for number in range(3):
            value["number"] = number
            value["all"].append(number)
            yield value

    def failing():
        yield from wanted
        raise LookupError

    values = deepcopy(wanted)
    assert run(row, values, partial(spoil, values)) == wanted
    shared = ["tea"]
    assert run(row, [{"items": shared}] * 3, shared.clear) == [{"items": ["tea"]}] * 3
    assert run(row, reusing(), lambda: None) == wanted
    with pytest.raises(LookupError):
        run(row, failing(), lambda: None)


class Give(list):
    def __call__(self, value):
        self.append(value)
        return value

    def spoil(self):
        for value in self:
            value.clear()


@rows("setting")
def test_a_setting_is_fixed_when_it_is_handed_over(run, row):
    assert run(row, Give()) == row.options["effect"]


@rows("received")
def test_changing_a_received_object_changes_no_other_readers_value(run, row):
    assert run(row, spoil) == ORDER


# ---- functions


def plain(function):
    return lambda *arguments: function(*arguments)


def declared_async(function):
    async def call(*arguments):
        await asyncio.sleep(0.0001)
        return function(*arguments)

    return call


def mixed(function, *, first):
    """Every other result is awaitable."""
    calls = count(first)
    later = declared_async(function)
    return lambda *arguments: (later if next(calls) % 2 else function)(*arguments)


def returning_a_coroutine(function):
    async def call(*arguments):
        return declared_async(function)(*arguments)

    return call


def as_partial(shape):
    return lambda function: partial(shape(lambda _, *arguments: function(*arguments)), None)


def as_object(shape):
    def create(function):
        method = shape(lambda _, *arguments: function(*arguments))
        return type("Callable", (), {"__call__": method})()

    return create


def reusing(function):
    """Every call returns the same objects, with new contents."""
    scratch = {}

    def fill(value, path):
        if isinstance(value, Event):
            kept = scratch.setdefault(path, value)
            kept.data = fill(value.data, (*path, "data"))
            return kept
        if type(value) not in (dict, list):
            return value
        kept = scratch.setdefault((*path, type(value)), type(value)())
        items = value.items() if type(value) is dict else enumerate(value)
        filled = {key: fill(item, (*path, key)) for key, item in items}
        kept.clear()
        kept.update(filled) if type(kept) is dict else kept.extend(filled.values())
        return kept

    return lambda *arguments: fill(function(*arguments), ())


def constant(function):
    """A function without arguments returns one object each time, such as a module's constant."""
    first = []

    def call(*arguments):
        if arguments or not isinstance(result := function(), dict | list):
            return function(*arguments) if arguments else result
        first.append(result)
        return first[0]

    return call


def raising(_):
    def call(*_):
        raise ZeroDivisionError

    return call


def generator(function):
    def call(*arguments):
        yield function(*arguments)

    return call


def returning_a_generator(function):
    return lambda *arguments: generator(function)(*arguments)


def forgetting_await(function):
    def call(*arguments):
        declared_async(function)(*arguments)
        return function(*arguments)

    return call


PLAIN = [as_partial(plain), as_object(plain), constant]
ASYNC = [
    declared_async,
    as_partial(declared_async),
    as_object(declared_async),
    returning_a_coroutine,
]
MIXED = [partial(mixed, first=0), partial(mixed, first=1)]


def described(error):
    """Return the classes and texts of an error and of its causes."""
    cause = error.__cause__ or error.__context__
    return f"{type(error).__name__}: {error} {described(cause) if cause else ''}"


@pytest.mark.filterwarnings("ignore:coroutine .*declared_async.* was never awaited")
@rows("function")
def test_every_result_of_a_function_is_checked(run, row, open_form):
    awaits = row.options["awaits"]
    result = row.options["result"]
    if isinstance(open_form, Blocking) and not row.options.get("needs_engine", True):
        assert run(row, plain)  # both forms share the classes of this row
        return
    wanted = run(row, plain)
    assert wanted

    def check_works(shape):
        assert run(row, shape) == wanted, shape

    def check_fails(shape, *texts):
        if result == "optional":
            return check_works(shape)
        with pytest.raises(Exception) as raised:  # noqa: PT011
            run(row, shape)
        assert any(text in described(raised.value) for text in texts), shape

    for shape in PLAIN + [reusing] * (result != "outcome"):
        check_works(shape)
    for shape in ASYNC:
        check_works(shape) if awaits else check_fails(shape, "Misuse", "ConfigError")
    if awaits is False:
        check_fails(MIXED[1], "cannot be awaited")
    else:
        for shape in MIXED:
            check_works(shape)
    check_fails(raising, "ZeroDivisionError")
    check_fails(forgetting_await, "without `await`")
    if result in ("nothing", "condition", "outcome"):
        check_fails(generator, "generator")
        check_fails(returning_a_generator, "generator")
