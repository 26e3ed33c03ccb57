"""Records what scripts depend on: the exit codes and JSON fields of the commands in one session.

python -m tests.released.outputs >tests/data/released/VERSION/outputs.json
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from aegis_cluster.node.free_ports import free_base_port
from tests.released.describe import by_lines

AEGIS = [sys.executable, "-m", "aegis_cluster.cli"]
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
subscription list --json
keys new worker --json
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
"""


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


def merge(one: Any, other: Any) -> Any:
    if isinstance(one, dict) and isinstance(other, dict):
        return {name: merge(one.get(name), other.get(name)) for name in {**one, **other}}
    if isinstance(one, list) and isinstance(other, list):
        return [merge(one[0], other[0])]
    return other if one in (None, "NoneType") else one


def read(text: str) -> Any:
    """Parse one JSON value, or one for each line."""
    try:
        return json.loads(text)
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


def run_session(folder: Path) -> dict[str, Any]:
    """Return the exit code of each command and the shape of its output."""
    (folder / "orders.jsonl").write_text('{"id": "a", "n": 1}\n{"id": "b", "n": 2}\n')
    found: dict[str, Any] = {}
    port = str(free_base_port(nodes=1))
    try:
        for line in SESSION.strip().splitlines():
            words = [re.sub("^PORT$", port, word) for word in line.split()]
            done = subprocess.run(
                [*AEGIS, *words],
                cwd=folder,
                input="a password",
                capture_output=True,
                text=True,
                timeout=90,
                check=False,
            )
            told = shape(read(done.stdout)) if done.stdout.strip() else None
            found[line] = {"code": done.returncode, "json": told}
    finally:
        subprocess.run([*AEGIS, "cluster", "down"], cwd=folder, capture_output=True, check=False)
    return found


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        sys.stdout.write(by_lines(run_session(Path(name))))
