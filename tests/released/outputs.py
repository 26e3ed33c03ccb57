"""Records what scripts depend on: exit codes, HTTP statuses and JSON fields in one session.

python -m tests.released.outputs one-node >tests/data/released/VERSION/outputs.json
"""

from __future__ import annotations

import json
import re
import sqlite3
import sys
import tempfile
from contextlib import chdir, closing, contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from click.testing import CliRunner

import aegis_cluster
from aegis_cluster import Schedule, sync, versions
from aegis_cluster.cdc import SQLiteSource
from aegis_cluster.cli.app import run
from aegis_cluster.errors import ProducerFenced, TransactionAborted
from aegis_cluster.node.local_cluster.free_ports import free_base_port
from aegis_cluster.node.local_cluster.node_files import bootstrap_of, load_nodes
from aegis_cluster.stream import TableSink
from chaos.command_lines import with_yes
from chaos.rolling.programs import Program
from tests.released.describe import by_lines
from tests.released.secret_cluster import SecretCluster
from tests.waiting import WAIT_MAX_S, wait_until

PASSWORD = "a password"
OUTBOX_COLUMNS = "id INTEGER PRIMARY KEY, aggregatetype, aggregateid, type, payload"
FILES = {
    "orders.jsonl": '{"id": "a", "n": 1}\n{"id": "b", "n": 2}\n',
    "shop.toml": '[cdc]\nsource = "sqlite:shop.db"\n',
    "report.sql": "CREATE MATERIALIZED VIEW orders AS SELECT count(*) AS n FROM sales;\n",
    "views.py": "from tests.released.program import Balances\nbalances = Balances()\n",
    "totals.py": "from aegis_cluster.stream import Count, StreamProcessor\n"
    "app = StreamProcessor(None, 'totals')\n"
    "app.source('jobs').aggregate(Count()).sink('drafts')\n",
}
SESSION = """
cluster up --nodes 1 --base-port PORT --json
cluster status --json
topic create orders --partitions 2 --json
topic create orders --json
topic create orders --if-not-exists --json
topic list --json
topic describe orders --json
topic describe nothing --json
topic alter orders --retention 30d --json
publish orders --file orders.jsonl --key id --json
publish orders --file missing.jsonl --json
consume orders --from earliest --to-end --format json
consume orders --from earliest --to-end --format json --group readers
group list --json
group describe readers --json
group reset readers --to earliest --json
explain partition orders/0 --json
explain group readers --json
explain topic orders --json
group delete readers --json
event append account-1 --type Opened --data {"a":1} --json
event append account-1 --type Opened --expected-version 7 --json
event load account-1 --json
txn list --json
txn describe nobody --json
queue list --json
keys new worker --json
keys secret --json
user add ann --json
user list --json
user remove ann --json
cluster finalize --json
kafka status --json
log inspect orders/0 --json
log inspect orders/0 --frames --json
topic delete orders --yes --json
cluster restart node-1 --json
cluster kill node-1 --json
cluster status --timeout 1s --json
cluster down --json
frobnicate
cluster up --ui --http-port HTTP --json
"""
BESIDE_A_PROGRAM = """
cluster status --all --partitions --json
cluster moves --json
cluster rebalance --dry-run --json
cluster recover --dry-run --json
partition recover jobs/0 --dry-run --json
node list --json
node add --dry-run --json
node drain node-1 --dry-run --json
node undrain node-1 --dry-run --json
node decommission node-1 --dry-run --json
keys show worker.key --json
consume jobs --from earliest --to-end --json --group counters
find jobs --key k --json
sql FROM"jobs" --json
queue list --topic jobs --json
queue describe jobs workers --json
queue dead jobs workers --traceback --json
txn list --open --json
txn describe open --json
explain txn open --json
event append account-2 --type Paid --data {"amount":1} --topic bank --json
event project views:balances --file views.sqlite --topic bank --json
cdc status --json
GET /ui/api/feeds
cdc verify shop.toml --json
cdc snapshot users --json
view wait signups --json
view status --json
consumer list --json
GET /ui/api/consumers
explain consumer counters --watch 10ms --json
explain connector shop --watch 10ms --json
explain view views --watch 10ms --json
explain queue jobs/workers --watch 10ms --json
explain schedule nightly --watch 10ms --json
explain projection balances --watch 10ms --json
explain mirror copy.db --watch 10ms --json
explain outbox shop/outbox --watch 10ms --json
explain debezium shop --watch 10ms --json
consumer forget balances --json
task enqueue builds {"n":2} --id second --priority high --unique one --json
task list builds --json
task show builds:first --json
task result builds:first --json
GET /ui/api/tasks/builds
GET /ui/api/tasks/builds?id=builds:first
task cancel builds:second --json
task result builds:second --json
POST /ui/api/tasks/builds/cancel {"id":"builds:second"}
publish jobs --file orders.jsonl --delay 1h --json
delayed list --json
delayed list jobs --json
GET /topics
GET /topics/jobs
GET /topics/nothing
POST /topics/jobs/messages {"key":"k","payload":1}
POST /topics/jobs/messages {"wrong":1}
GET /topics/jobs/messages?from=earliest
POST /topics/bank/streams/account-3 {"type":"Opened"}
GET /topics/bank/streams/account-3
GET /topics/bank/streams
GET /topics/bank/events
POST /sql {"query":"SELECT(1)"}
GET /ui/
GET /ui/api/me
GET /ui/api/cluster
GET /ui/api/rates
GET /ui/api/work
GET /ui/api/topics
GET /ui/api/topics/jobs
GET /ui/api/topics/jobs/search
GET /ui/api/topics/jobs/keys
GET /ui/api/topics/jobs/tail
GET /ui/api/topics/jobs/messages/0/0
POST /ui/api/topics/jobs/messages {"payload":1}
GET /ui/api/groups
GET /ui/api/groups/counters
GET /ui/api/queues
GET /ui/api/queues/jobs/workers
GET /ui/api/queues/jobs/workers/dead
GET /ui/api/later
GET /ui/api/later/jobs
GET /ui/api/explain/topic/jobs
GET /ui/api/groups/counters/reset?to=earliest
POST /ui/api/groups/counters/reset {"moves":MOVES}
GET /ui/api/queues/jobs/workers/running
GET /ui/api/schedules
POST /ui/api/topics {"name":"made"}
PATCH /ui/api/topics/made {"retention":"1h"}
DELETE /ui/api/topics/made
event list account- --topic bank --json
schedule list --json
schedule remove reports nightly --yes --json
queue update jobs workers --max-deliveries 7 --json
delayed cancel RECEIPT --json
POST /ui/api/later/jobs/cancel {"id":"RECEIPT"}
queue replay jobs workers --json
POST /ui/api/queues/jobs/workers/replay {"all":true}
queue reset jobs workers --to earliest --json
queue delete jobs workers --json
txn abort open --json
cdc stop --json
"""
BESIDE_A_REPORT = """
view plan report.sql --source sqlite:sales.db --dialect source --json
view wait orders --json
view verify report.sql --source sqlite:sales.db --dialect source --json
"""
AFTER_THE_REPORT = """
view reset report.sql --source sqlite:sales.db --dry-run --json
view remove report.sql --source sqlite:sales.db --into sqlite:report.db --yes --json
queue list --json
queue describe mails mailers --json
queue dead mails mailers --traceback --json
queue update mails mailers --max-deliveries 7 --json
task retry mails:0 --json
task dismiss mails:1 --yes --json
queue dismiss mails mailers --only parked --yes --json
queue dismiss mails mailers --only parked --yes --json
queue replay mails mailers --json
queue pause mails mailers --json
queue resume mails mailers --json
queue pause mails mailers --json
queue resume mails mailers --json
queue purge mails mailers --yes --json
queue purge mails mailers --yes --json
queue reset mails mailers --to earliest --json
queue delete mails mailers --json
group reset counters --to earliest --json
group skip counters jobs/0@0 --force --json
schedule remove reports hourly --yes --json
event skip balances account-2@0 --file views.sqlite --json
event remove-projection views:balances --file views.sqlite --dry-run --json
stream skip views shop/0@0 --json
stream remove views --yes --json
cdc drop-column shop.toml notes text --json
cdc remove-mirror sqlite:copy.db --feed shop --yes --json
cdc remove shop.toml --dry-run --json
"""
AFTER_THE_PROGRAM = """
stream run totals:app --until-end
explain processor totals --watch 10ms --json
stream reset totals --dry-run --json
stream reset totals --yes --json
stream remove totals --yes --json
user add bob --json
user token add bob --expires 90d --note alerts --json
user token list --json
user token remove TOKEN --json
acl add --user bob --allow all --cluster --json
acl add --user bob --producer --topic jobs --json
acl enable --without-keys --json
GET /topics/bank
acl list --json
acl test --user bob --operation write --topic jobs --json
acl test --user bob --operation read --topic jobs --json
quota set --user bob --write 1MB/s --read 1MB/s --json
quota list --json
user show bob --json
quota remove --user bob --json
backup create backups --json
backup create backups --full --json
backup list backups --json
backup verify backups --json
backup verify nothing --json
backup restore backups --topic jobs --as restored --json
backup restore backups --into restored --embedded --json
backup prune backups --keep 1 --json
backup delete backups 2 --json
acl log --json
acl refusals --json
acl remove --user bob --all --json
doctor --all --json
cluster kill --json node-1
log salvage jobs/0 --output jobs.jsonl --json
node format --config nodes/node-1.toml --json
node health --config nodes/node-1.toml
"""
THREE_NODES = """
cluster up --base-port PORT --json
kafka up --port KAFKA --json
kafka status --json
cluster chaos --for 1s --seed 1 --json
topic create pair --partitions 3 --replication-factor 2 --json
node drain node-3 --dry-run --json
node decommission node-3 --dry-run --json
cluster kill node-3 --json
partition recover pair/0 pair/1 pair/2 --dry-run --json
cluster kill node-2 --json
cluster recover --dry-run --json
kafka down --json
"""
FROM_A_SECRET = """
cluster init --bootstrap NODES --secret-file secret --timeout 3m --json
keys issue billing --bootstrap NODES --secret-file secret --json
keys issue billing --out billing.credential --bootstrap NODES --secret-file secret --json
"""
OF_THE_MACHINE = "doctor --all --json"
"""Its exit code tells whether this machine is fit."""


def has_loads(status) -> bool:
    return all(part.get("load") for node in status["nodes"] for part in (node, *node["shards"]))


REPEATED_UNTIL = {
    "cluster status --json": has_loads,
    "cluster status --all --partitions --json": has_loads,
    "log inspect orders/0 --json": lambda log: any(
        segment["records"] for segment in log["partitions"][0]["segments"]
    ),
    "cdc status --json": lambda feeds: feeds and feeds[0].get("is_current"),
    "GET /topics/bank": lambda answer: "error_code" in answer,
}
"""Lines that show what the cluster learns a moment later."""
KINDS = "consumer connector view queue schedule projection mirror outbox debezium processor"
OF_CONSUMERS = tuple(f"explain {kind} " for kind in KINDS.split())


def shape(value: Any) -> Any:
    """Return the names and types of a JSON value; the elements of a list are merged."""
    if isinstance(value, dict):
        return {name: shape(inner) for name, inner in value.items()}
    if isinstance(value, list):
        merged: Any = None
        for inner in value:
            merged = merge(merged, shape(inner))
        return [merged]
    return "number" if type(value) in (int, float) else type(value).__name__


def merge(first: Any, other: Any) -> Any:
    if isinstance(first, dict) and isinstance(other, dict):
        return {name: merge(first.get(name), other.get(name)) for name in {**first, **other}}
    if isinstance(first, list) and isinstance(other, list):
        return [merge(first[0], other[0])]
    return other if first in (None, "NoneType") else first


def read(text: str) -> Any:
    """Parse one JSON value, or one for each line."""
    try:
        return json.loads(text)
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


def aegis(words: list[str]) -> tuple[int, Any]:
    """Run a command in this process; return its exit code and its JSON."""
    with CliRunner().isolation(input=PASSWORD) as (output, errors, _):
        code = run(with_yes(words))
        sys.stdout.flush()
        text, notes = output.getvalue().decode(), errors.getvalue().decode()
    sys.stderr.write(notes)
    return code, read(text) if text.strip() else None


def http(port: str, method: str, path: str, body: str = "", **headers: str) -> tuple[int, Any]:
    """Return the status and the JSON of an answer; of any other answer, its media type as a key."""
    url = f"http://127.0.0.1:{port}{path}"
    request = Request(url, body.encode() or None, headers, method=method)
    try:
        answer = urlopen(request, timeout=WAIT_MAX_S)
    except HTTPError as error:
        answer = error
    with answer:
        kind = answer.headers.get_content_type()
        return answer.status, read(answer.read().decode()) if "json" in kind else {kind: True}


@contextmanager
def program():
    """Give the commands something to show. Yields the id of a delayed message."""
    with closing(sqlite3.connect("shop.db")) as database:
        database.executescript("CREATE TABLE users (id PRIMARY KEY); INSERT INTO users VALUES (1)")
        database.execute("CREATE TABLE notes (id PRIMARY KEY, text)")
        database.execute(f"CREATE TABLE outbox ({OUTBOX_COLUMNS})")
    with sync.StreamingEngine.connect(bootstrap_of(load_nodes(Path.cwd()))) as engine:
        for topic in ("jobs", "dead", "drafts", "reports", "builds"):
            engine.create_topic(topic)
        with engine.persistent_subscription("jobs", "workers", dead_letter="dead") as jobs:
            for _ in range(2):
                engine.publish("jobs", {"n": 1}, key="k")
            jobs.poll(1, timeout=WAIT_MAX_S)[0].park("for a person")
            jobs.poll(1, timeout=WAIT_MAX_S)[0].nack(retry=False, reason=ValueError("wrong"))
            wait_until(jobs.dead_letters, "the dead letter is written")
        with engine.persistent_subscription("builds", "builders") as builds:
            engine.enqueue("builds", {"n": 1}, key="k", id="first")
            builds.poll(1, timeout=WAIT_MAX_S)[0].ack(result={"n": 1})
        views = sync.StreamProcessor(engine, "views", state_dir="state")
        views.sql("SELECT count(*) AS users FROM shop.users", name="signups")
        with sync.Scheduler(engine, Schedule("reports", "nightly", "full", cron="* * * * * *")):
            wait_until(lambda: engine.history("reports", 1), "a tick is published")
        with (
            sync.CDCEngine(engine, SQLiteSource("shop.db")) as capture,
            capture.apply_to(Path("copy.db")),
            capture.outbox(),
            capture.debezium(),
            views.start(),
            suppress(ProducerFenced, TransactionAborted),  # by `txn abort`
            engine.producer(transactional_id="open", transaction_timeout="15m") as producer,
            producer.transaction() as transaction,
        ):
            transaction.send("drafts", 1)
            producer.flush()
            yield engine.publish("jobs", {"n": 1}, key="k", delay="1h").id


@contextmanager
def report():
    """Run a view as `aegis view run report.sql` does, and leave failed tasks and a schedule."""
    with closing(sqlite3.connect("sales.db")) as database:
        database.execute("CREATE TABLE sales (id INTEGER PRIMARY KEY)")
    with sync.StreamingEngine.connect(bootstrap_of(load_nodes(Path.cwd()))) as engine:
        engine.create_topic("mails", partitions=1)
        with engine.persistent_subscription("mails", "mailers", dead_letter="unsent") as mails:
            for number in range(4):
                engine.enqueue("mails", number, id=str(number))
                (mail,) = mails.poll(1, timeout=WAIT_MAX_S)
                mail.park("later") if number == 3 else mail.nack(retry=False, reason="wrong")
            wait_until(lambda: len(mails.dead_letters()) == 3, "the dead letters are written")
        with sync.Scheduler(engine, Schedule("reports", "hourly", "brief", cron="* * * * * *")):
            wait_until(
                lambda: "brief" in [m.payload for m in engine.history("reports", 9)], "a tick"
            )
        views = sync.StreamProcessor(engine, "report", state_dir="state")
        query = "SELECT count(*) AS n FROM sales"
        view = views.sql(
            query, name="orders", feed="report-source", dialect="source", source="sales.db"
        )
        view.sink(TableSink("report.db", "orders"))
        with sync.CDCEngine(engine, SQLiteSource("sales.db", name="report-source")), views.start():
            yield


def answer_to(line: str, values: dict[str, str]) -> tuple[int, Any]:
    words = re.sub("|".join(values), lambda word: values[word[0]], line).split()
    return http(values["HTTP"], *words) if words[0].isupper() else aegis(words)


def play(lines: str, values: dict[str, str]):
    """Yield each line with its code and the shape of its output. values: of words in capitals."""
    for line in lines.strip().splitlines():
        if line.startswith(OF_CONSUMERS):  # their reports arrive in the background
            wait_until(lambda line=line: answer_to(line, values)[0] == 0, line)
        if line in REPEATED_UNTIL:
            wait_until(lambda line=line: REPEATED_UNTIL[line](answer_to(line, values)[1]), line)
        code, output = answer_to(line, values)
        if line.startswith("user token add"):
            values["TOKEN"] = output["id"]
        if line.endswith("/reset?to=earliest"):
            values["MOVES"] = json.dumps(output["moves"], separators=(",", ":"))
        reported = None if output is None else shape(output)
        yield line, {"code": None if line == OF_THE_MACHINE else code, "json": reported}


def one_node(values: dict[str, str]):
    for name, text in FILES.items():
        Path(name).write_text(text)
    yield from play(SESSION, values)
    with program() as values["RECEIPT"]:
        yield from play(BESIDE_A_PROGRAM, values)
    with report():
        yield from play(BESIDE_A_REPORT, values)
    yield from play(AFTER_THE_REPORT, values)
    yield from play(AFTER_THE_PROGRAM, values)


def three_nodes(values: dict[str, str]):
    yield from play(THREE_NODES, values)
    aegis(["cluster", "down", "--json"])
    aegis(["keys", "secret", "--out", "secret", "--json"])
    this_program = Program(versions.PROGRAM, Path(aegis_cluster.__file__).parents[1])
    with SecretCluster(this_program, Path.cwd()).running() as cluster:
        yield from play(FROM_A_SECRET, values | {"NODES": cluster.bootstrap})


def run_session(name: str, parent: str | None = None) -> dict[str, Any]:
    """Play a session in a new directory."""
    session = {"one-node": one_node, "three-nodes": three_nodes}[name]
    port = free_base_port()
    values = {"PORT": str(port), "HTTP": str(port + 10), "KAFKA": str(port + 20)}
    with tempfile.TemporaryDirectory(dir=parent) as folder, chdir(folder):
        try:
            return dict(session(values))
        finally:
            aegis(["cluster", "down", "--json"])


if __name__ == "__main__":
    sys.stdout.write(by_lines(run_session(*sys.argv[1:])))
