"""Settings, errors, file names and docstrings in the documentation match the program."""

from __future__ import annotations

import dataclasses
import inspect
import re
import tomllib
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import aegis_cluster
import aegis_cluster.sync
from aegis_cluster import config, errors
from aegis_cluster.cli.records import kinds
from aegis_cluster.node_config import NodeConfig

if TYPE_CHECKING:
    from collections.abc import Iterator

DOCS = Path(__file__).parents[1] / "docs"


def tables(name: str) -> dict[str, list[list[str]]]:
    """Return the rows of a page's tables without their headers, by the heading above them."""
    found: dict[str, list[list[str]]] = {}
    heading = ""
    for line in (DOCS / name).read_text(encoding="utf-8").splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ")
        elif line.startswith("|"):
            cells = [cell.strip() for cell in line.strip("|").split("|")]
            found.setdefault(heading, []).append(cells)
    return {heading: rows[2:] for heading, rows in found.items()}


# ---- settings


def settings(table: type[Any], name: str) -> Iterator[tuple[str, dataclasses.Field[Any]]]:
    """Return every key with its table, such as "streaming.consumer max_poll_records"."""
    for field in dataclasses.fields(table):
        inner = field.metadata.get("table")
        if inner is not None:
            yield from settings(inner, f"{name}.{field.name}")
        else:
            yield f"{name} {field.metadata.get('key') or field.name}", field


SETTINGS = dict(settings(config.StreamingConfig, "streaming")) | dict(settings(NodeConfig, "node"))


@cache
def documented() -> dict[str, str]:
    """Return the default of every key as docs/reference/configuration.md has it."""
    found: dict[str, str] = {}
    for heading, rows in tables("reference/configuration.md").items():
        table = re.match(r"`\[(.+)\]`", heading)
        if table is not None:
            found |= {f"{table[1]} {row[0].strip('`')}": row[1].strip("`") for row in rows}
    return found


def test_exactly_the_existing_settings_are_documented() -> None:
    assert sorted(documented()) == sorted(SETTINGS), (
        "docs/reference/configuration.md must list every key once"
    )


@pytest.mark.parametrize("key", SETTINGS)
def test_the_documented_default_of_each_setting_is_right(key: str) -> None:
    field = SETTINGS[key]
    written = documented()[key]
    if field.default is dataclasses.MISSING or field.default is None:
        assert written == "none", f"{key} has no default"
        return
    value = tomllib.loads(f"value = {written}")["value"]
    assert field.metadata["kind"].parse(value) == field.default


# ---- errors


def all_errors(root: type[errors.AegisError]) -> Iterator[type[errors.AegisError]]:
    yield root
    for kind in root.__subclasses__():
        if kind in vars(errors).values():
            yield from all_errors(kind)


BRANCHES = (errors.Refused, errors.OutcomeUnknown, errors.Corruption)


def test_every_error_is_in_the_table_of_its_branch() -> None:
    rows = [
        (heading.partition(":")[0].strip("`"), row[0].strip("`"), row[1])
        for heading, found in tables("reference/errors.md").items()
        for row in found
    ]
    wanted = []
    for kind in all_errors(errors.AegisError):
        branch = next((b.__name__ for b in BRANCHES if issubclass(kind, b)), "Other errors")
        wanted.append((branch, kind.__name__, "yes" if kind.retriable else "no"))
    assert sorted(rows) == sorted(wanted), "each error must be listed once"


# ---- docstrings


def public() -> Iterator[tuple[str, Any]]:
    """Return every public class and function of the main modules, and the methods of the
    classes."""
    for module in (aegis_cluster, aegis_cluster.sync):
        names = getattr(module, "__all__", None) or [
            name
            for name, value in vars(module).items()
            if getattr(value, "__module__", None) == module.__name__ and not name.startswith("_")
        ]
        for name in names:
            value = getattr(module, name)
            yield f"{module.__name__}.{name}", value
            if inspect.isclass(value):
                yield from members(f"{module.__name__}.{name}", value)


def members(owner: str, kind: type[Any]) -> Iterator[tuple[str, Any]]:
    for name in dir(kind):
        member = inspect.getattr_static(kind, name)
        if name.startswith("_") or not is_ours(member):
            continue
        yield (
            f"{owner}.{name}",
            member.fget if isinstance(member, property) else getattr(kind, name),
        )


def is_ours(member: Any) -> bool:
    function = member.fget if isinstance(member, property) else getattr(member, "__func__", member)
    module = getattr(function, "__module__", "") or ""
    return inspect.isroutine(function) and module.startswith("aegis_cluster")


def test_the_reference_has_a_text_for_everything_public_and_the_errors_of_each_call() -> None:
    """Every call to the cluster has a deadline, so each can raise at least one error."""
    known = [f"`{kind.__name__}`" for kind in all_errors(errors.AegisError)]

    def is_complete(name: str, member: Any) -> bool:
        text = (member.__doc__ or "").strip()
        is_call = re.match(r"aegis_cluster\.(StreamingEngine|Producer)\.(?!close$)", name)
        if is_call and inspect.iscoroutinefunction(member):
            return any(error in text for error in known)
        return bool(text)

    assert [name for name, member in public() if not is_complete(name, member)] == []


def test_every_file_name_ending_is_documented_with_its_format() -> None:
    rows = tables("guides/sql.md")["Import files"]
    documented = {
        suffix: kind.strip("`")
        for names, _, kind in rows
        for suffix in re.findall(r"`(\.\w+)`", names)
    }
    assert documented == kinds.SUFFIXES
    assert {kind.strip("`") for *_, kind in rows} == set(kinds.FORMATS)
