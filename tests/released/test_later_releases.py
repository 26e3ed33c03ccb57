"""Releases made by the recipe of docs/internals/development.md still open the data of 0.1.0."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

from aegis_cluster import versions
from chaos.rolling.programs import TODAY
from tests.integration.golden import unpack
from tests.released import FOLDER, later

pytestmark = pytest.mark.processes


def by_the_recipe(release: int) -> str:
    """Return `versions.py` with a new `PROGRAM` and more `RELEASES`; nothing else is changed."""
    text = Path(versions.__file__).read_text()
    names = {minor: f"0.{minor}" for minor in range(versions.FIRST, release + 1)}
    for name, value in (("PROGRAM", f"0.{release}.0"), ("RELEASES", names)):
        text = re.sub(rf"(?m)^({name}: Final = ).*", rf"\g<1>{value!r}", text)
    return text


@pytest.mark.parametrize(
    "release", [pytest.param(versions.NEWEST + 1, marks=pytest.mark.release), versions.NEWEST + 2]
)
def test_a_later_release_continues_with_the_data_and_clients_of_the_first(release, tmp_path):
    unpack(FOLDER / versions.FIRST_PROGRAM / "data.tar.gz", tmp_path / "data")
    (tmp_path / "versions.py").write_text(by_the_recipe(release))
    command = [sys.executable, "-P", later.__file__, tmp_path / "versions.py", tmp_path / "data"]
    assert json.loads(subprocess.check_output(command, env=TODAY.environment)) == {
        "program": f"0.{release}.0",
        "releases": [versions.FIRST, release],
        "last": ["committed", "again", "finalized"],
        "first client": [1, 1],
    }
