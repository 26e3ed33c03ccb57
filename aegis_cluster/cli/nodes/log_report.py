"""Prints reports on a node's files for people; scripts use `--json`."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any

from aegis_cluster.cli.output.tables import number
from aegis_cluster.cli.output.terminal import say
from aegis_cluster.monitoring.explain.findings import pluralize

_BAD = {"damaged": "red", "torn tail": "yellow", "mendable": "yellow"}


def print_report(report: dict[str, Any]) -> None:
    """Print a report of `log_files.inspect`."""
    if "segment" in report:
        _segments([report["segment"]])
        return
    if "directory" in report:
        used = " (in use: the newest end may be a moment old)" if report["in_use"] else ""
        say(f"{report['directory']}{used}")
    if report.get("identity"):
        who = report["identity"]
        text = f"cluster {who['cluster_id']}, node {who['node']}, incarnation {who['incarnation']}"
        say(text)
    for problem in report.get("problems", []):
        say(problem, colour="red")
    for shard in report.get("shards", []):
        _shard(shard)
    for partition in report["partitions"]:
        _partition(partition)


def _shard(shard: dict[str, Any]) -> None:
    say("", f"shard {shard['shard']}", colour="bold")
    for slot in shard["checkpoints"]:
        text = ", ".join(f"{name} {slot[name]}" for name in _SLOT if name in slot)
        say(f"  {slot['file']}: {slot['state']}  {text}", colour=_BAD.get(slot["state"]))
    for journal in shard["journals"]:
        text = f"generation {journal['generation']}, rounds {journal['first_round']} to"
        text += f" {journal['last_round']}, {journal['rounds_to_replay']} to replay"
        bad = journal["unreadable_rounds"]
        say(f"  {journal['file']}: {text}" + (f", {bad} unreadable" if bad else ""))
    for problem in shard["problems"]:
        say(f"  {problem}", colour="red")


_SLOT = ("sequence", "generation", "round", "groups", "reason")


def _partition(report: dict[str, Any]) -> None:
    name = f"{report['topic']}/{report['partition']}"
    say("", f"{name}  {report['state']}", colour=_BAD.get(report["state"], "bold"))
    say(f"  {report['directory']}")
    offsets = _offsets(report["start_offset"], report["end_offset"])
    indexes = f"index {number(report['first_index'])} to {number(report['last_index'])}"
    durable = f"synced up to index {report['durable_index']}"
    say(f"  {pluralize(report['records'], 'record')}, {offsets}; {indexes}, {durable}")
    journal = report["journal"]
    if journal["frames"]:
        span = f"index {journal['first_index']} to {journal['last_index']}"
        say(f"  the journal holds {pluralize(journal['frames'], 'frame')} more or again: {span}")
    if report["snapshot"]:
        say(f"  snapshot at index {report['snapshot']['index']}")
    for problem in report["problems"]:
        say(f"  {problem}", colour="red")
    _segments(report["segments"])


def _segments(segments: list[dict[str, Any]]) -> None:
    for segment in segments:
        index = f"index {number(segment['first_index'])} to {number(segment['last_index'])}"
        offsets = _offsets(segment["base_offset"], segment["end_offset"])
        terms = "terms " + (" ".join(map(str, segment["terms"])) or "-")
        counts = ", ".join(
            pluralize(segment[f"{what}s"], what) for what in ("byte", "frame", "record")
        )
        if segment.get("compactions"):
            counts += f", {segment['rewritten']} of them compacted"
        times = f"{_time(segment['first_time_ms'])} to {_time(segment['last_time_ms'])}"
        sparse = f"sparse index {segment['index']['state']} ({segment['index']['entries']} entries)"
        say(f"  {segment['file']}: {counts}; {index}, {offsets}, {terms}; {times}; {sparse}")
    for segment in segments:
        for problem in segment["problems"]:
            where = f"  {segment['file']}, byte {problem['position']}, {problem['bytes']} bytes"
            say(f"{where}: {problem['reason']}", colour="red")
        if segment["leftover_bytes"]:
            text = f"{segment['leftover_bytes']} bytes from before a truncation follow the end"
            say(f"  {segment['file']}: {text}")
        for frame in segment.get("frame_list", []):
            say("    " + "  ".join(f"{name}={value}" for name, value in frame.items()))


def _offsets(start: int | None, end: int | None) -> str:
    """The first and last offset.

    end: the one after the last.
    """
    if start is None or end is None or start == end:
        return "no offsets"
    return f"offsets {start} to {end - 1}"


def _time(time_ms: int | None) -> str:
    if time_ms is None:
        return "-"
    return datetime.fromtimestamp(time_ms / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
