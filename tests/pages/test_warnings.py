"""A page fails if its examples print a warning that it does not show."""

from __future__ import annotations

import pytest

from tests.pages.blocks import ROOT, run_page
from tests.pages.warned import BY_TIMING

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOGS = 'import logging; logging.getLogger("aegis_cluster.x").warning("The topic is %s.", "odd")'


def page(program, *lines):
    session = "".join(f"{line}\n" for line in lines)
    return f"```python\n# a.py\n{program}\n```\n\n```console\n{session}```\n"


@pytest.mark.parametrize(
    "text",
    [
        page(LOGS, "$ python a.py"),
        page(LOGS.replace("warning", "error"), "$ python a.py"),
        page(LOGS, "$ python a.py > a.log 2>&1 &", "$ wait"),
        page(LOGS, "$ python a.py > a.log 2>&1", "$ true > a.log"),
        page(LOGS, "$ python a.py 2>&1", "…"),
        page("import warnings; warnings.warn('odd')", "$ python a.py"),
        page("print('Warning: odd')", "$ python a.py"),
    ],
    ids=["stderr", "error", "log", "overwritten", "left out", "python", "printed"],
)
def test_a_warning_fails_the_page(text, tmp_path):
    with pytest.raises(AssertionError, match=r"(?s)does not show these warnings.*odd"):
        run_page(text, tmp_path)


@pytest.mark.parametrize(
    "text",
    [
        page(LOGS, "$ python a.py 2> a.log", "$ cat a.log", "The topic is …"),
        page(LOGS.replace("The topic is", "Waiting for the cluster."), "$ python a.py"),
        page("import sys; print('Created it.', file=sys.stderr)", "$ python a.py"),
    ],
    ids=["shown", "timing", "note"],
)
def test_other_output_does_not(text, tmp_path):
    run_page(text, tmp_path)


def test_the_warnings_that_depend_on_timing_exist():
    source = "".join(file.read_text("utf-8") for file in ROOT.glob("aegis_cluster/**/*.py"))
    assert [words for group in BY_TIMING.values() for words in group if words not in source] == []
