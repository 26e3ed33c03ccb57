"""Celery's own tracer runs tasks in this process, as it does in a worker's pool."""

import pytest
from celery import Celery, chord, exceptions
from celery.app.trace import build_tracer
from kombu.exceptions import EncodeError, OperationalError

from aegis_cluster.errors import Unavailable
from aegis_cluster.integrations.celery import large_values
from aegis_cluster.integrations.celery.broker import Broker
from tests.waiting import WAIT_MAX_S

pytestmark = pytest.mark.slow

LIMIT = 20_000
LARGE = "x" * LIMIT


@pytest.fixture
def app(aegis, monkeypatch):
    for module in ("client.tasks.values", "integrations.celery.backend"):
        monkeypatch.setattr(f"aegis_cluster.{module}.TASK_VALUE_BYTES_MAX", LIMIT)
    with Celery("shop", set_as_current=False) as app:
        app.conf.broker_transport = "aegis_cluster.integrations.celery:Transport"
        app.conf.broker_url = app.conf.result_backend = "aegis://"
        app.conf.result_extended = app.conf.task_track_started = True
        app.conf.task_publish_retry = False
        yield app


def work(app):
    """Run the next task, and return its result."""
    with app.connection() as connection, connection.SimpleQueue(app.amqp.queues["celery"]) as queue:
        message = queue.get(timeout=WAIT_MAX_S)
        message.ack()
    args, kwargs, canvas = message.payload
    request = message.headers | canvas | {"delivery_info": message.delivery_info}
    request["called_directly"] = False
    task = app.tasks[request["task"]]
    build_tracer(task.name, task, app=app)(request["id"], args, kwargs, request)
    return app.AsyncResult(request["id"])


def test_large_arguments_do_not_keep_a_task_from_running(app, caplog):
    @app.task(shared=False)
    def measure(text, times):
        return len(text) * times

    measure.delay(LARGE, times=2)
    result = work(app)
    assert (result.state, result.result) == ("SUCCESS", 2 * len(LARGE))
    assert (result.args, result.kwargs) == (None, {"times": 2})
    assert "has no room for its args" in caplog.text


def test_a_large_error_fails_its_task_and_its_chord(app):
    @app.task(shared=False)
    def fail(*_):
        raise ValueError(LARGE)

    callback = chord([fail.s(1), fail.s(2)], fail.s())()
    for _ in range(2):
        with pytest.raises(EncodeError, match=r"cannot be stored: ValueError\('xxx"):
            work(app).get(0)
    with pytest.raises(exceptions.ChordError, match="ValueError"):
        app.AsyncResult(callback.id).get(0)


def test_a_late_retry_state_does_not_replace_the_last_attempts_failure(app):
    @app.task(shared=False, bind=True, max_retries=1)
    def stubborn(self):
        retry = self.retry(exc=KeyError("no"), countdown=0, throw=False)
        assert work(app).state == "FAILURE"  # as another worker would
        raise retry

    stubborn.delay()
    with pytest.raises(KeyError):
        work(app).get(0)


@pytest.mark.parametrize(
    ("first", "second", "stored"),
    [
        ("REVOKED", "RETRY", "REVOKED"),
        ("STARTED", "RETRY", "RETRY"),
        ("FAILURE", "STARTED", "STARTED"),
        ("FAILURE", "SUCCESS", "SUCCESS"),
    ],
)
def test_only_a_new_run_replaces_a_final_state(app, first, second, stored):
    for state in (first, second):
        app.backend.store_result("task", None, state)
    assert app.AsyncResult("task").state == stored


def test_a_retry_with_a_large_error_is_no_failure(app):
    @app.task(shared=False, bind=True)
    def stubborn(self):
        raise self.retry(exc=ValueError(LARGE), countdown=0)

    stubborn.delay()
    assert work(app).state == "RETRY"


def test_large_results_reach_their_caller_and_their_callback(app, monkeypatch):
    monkeypatch.setattr(large_values, "TASK_VALUE_BYTES_MAX", LIMIT)
    monkeypatch.setattr(large_values, "CHUNK_BYTES", LIMIT // 2)

    @app.task(shared=False)
    def repeat(letter):
        return letter * 2 * LIMIT

    @app.task(shared=False)
    def join(texts):
        return "".join(texts)

    callback = chord([repeat.s("a"), repeat.s("b")], join.s())()
    assert [work(app).get(WAIT_MAX_S)[-1] for _ in range(3)] == ["a", "b", "b"]
    assert callback.get(WAIT_MAX_S) == "a" * 2 * LIMIT + "b" * 2 * LIMIT
    callback.forget()
    assert app.AsyncResult(callback.id).state == "PENDING"


def test_a_task_with_too_many_children_fails(app, monkeypatch):
    monkeypatch.setattr(large_values, "TASK_VALUE_BYTES_MAX", LIMIT)
    monkeypatch.setattr(large_values, "LARGE_BYTES_MAX", LIMIT)

    @app.task(shared=False, bind=True)
    def parent(self):
        self.add_trail(app.AsyncResult(LARGE))

    parent.delay()
    with pytest.raises(EncodeError, match="The result cannot be stored"):
        work(app).get(0)


@pytest.mark.parametrize("step", ["reach", "declare", "bind", "publish"])
def test_only_a_task_waits_through_an_outage_to_send_its_retry(app, monkeypatch, step):
    usual = getattr(Broker, step)
    failures = []

    async def failing(*arguments, **options):
        if failures:
            raise failures.pop()
        return await usual(*arguments, **options)

    @app.task(shared=False, bind=True)
    def patient(self):
        if self.request.retries:
            return "done"
        failures.append(Unavailable("The cluster is down."))
        with app.connection(transport_options={"max_retries": 0}) as connection:
            raise self.retry(countdown=0, connection=connection)

    monkeypatch.setattr(Broker, step, failing)
    patient.delay()
    assert (work(app).state, failures) == ("RETRY", [])
    assert work(app).result == "done"

    failures.append(Unavailable("The cluster is down."))
    connection = app.connection(transport_options={"max_retries": 0})
    with connection, pytest.raises(OperationalError):
        patient.apply_async(connection=connection)
