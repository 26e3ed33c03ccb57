"""`aegis_cluster.versions` has every format version."""

from __future__ import annotations

import ast
import tomllib
from pathlib import Path

import pytest

import aegis_cluster
from aegis_cluster import versions

PACKAGE = Path(aegis_cluster.__file__).parent
OTHERS = {
    "basics/fingerprints/walker.py": "the prefix of a digest; `basics` lies below `versions`",
    "cdc/mysql/binlog.py": "MySQL's binary log",
    "node/local_cluster/kafka_probe.py": "Kafka's protocol",
    "cdc/envelope.py": "the field `version` of Debezium's messages",
    "security/admission.py": "ZAP's, which is ZeroMQ's",
    "integrations/eventsourcing.py": "the name of a field",
}


def numbered() -> list[str]:
    """Return the files that define a version as a number of their own."""
    found = []
    for path in sorted(PACKAGE.rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        for node in ast.parse(text).body if "VERSION" in text or "FORMAT" in text else ():
            names = [node.target] if isinstance(node, ast.AnnAssign) else []
            names += node.targets if isinstance(node, ast.Assign) else []
            is_version = any(
                isinstance(name, ast.Name) and name.id.endswith(("VERSION", "FORMAT"))
                for name in names
            )
            if is_version and isinstance(node.value, ast.Constant):
                found.append(str(path.relative_to(PACKAGE)))
    return found


def test_format_versions_are_defined_in_one_place() -> None:
    assert set(numbered()) <= OTHERS.keys() | {"node/view/replica.py"}, (
        "name the format in aegis_cluster/versions.py, and take its version from there"
    )


@pytest.mark.parametrize("format_", versions.FORMATS, ids=lambda format_: format_.name)
def test_each_release_can_read_the_version_that_is_written_for_it(format_) -> None:
    for release in range(min(format_.since.values()), versions.NEWEST + 1):
        written = format_.written(release)
        assert format_.oldest <= written <= format_.newest
        assert format_.since[written] <= release


def test_the_program_version_belongs_to_the_newest_release() -> None:
    assert versions.PROGRAM.startswith(f"{versions.name_of(versions.NEWEST)}.")
    assert list(versions.RELEASES) == list(range(versions.FIRST, versions.NEWEST + 1))
    assert versions.release_of(versions.PROGRAM) == versions.NEWEST


def test_the_package_has_the_version_of_the_program() -> None:
    """setuptools reads the version from the source without running it."""
    project = tomllib.loads((PACKAGE.parent / "pyproject.toml").read_text(encoding="utf-8"))
    assert project["tool"]["setuptools"]["dynamic"]["version"] == {
        "attr": "aegis_cluster.versions.PROGRAM"
    }
    assert "version" in project["project"]["dynamic"]
