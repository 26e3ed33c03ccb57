"""The references that the site generates are complete, and their links have targets."""

from __future__ import annotations

from functools import cache

import pytest

from tests.pages.test_help import COMMANDS
from tests.pages.test_links import PAGES, ROOT, broken, missing_files, missing_pages, written
from tests.released.manual import shown_names

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

REFERENCE = ROOT / "docs" / "reference"


@pytest.fixture(autouse=True)
def _with_griffe():
    pytest.importorskip("griffe")


@cache
def on_the_site(page):
    from tools.site.reference import filled

    return filled(written(page))


def test_the_text_follows_its_marker_and_the_rest_is_kept(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("Above.\n<!-- generated from aegis_cluster -->\nBelow.\n")
    lines = on_the_site(page).splitlines()
    assert (lines[0], lines[-1]) == ("Above.", "Below.")
    assert "### `StreamingEngine.publish`" in lines


def test_every_marker_gives_sections_and_none_is_committed():
    for page in PAGES:
        parts = on_the_site(page).split("\n<!-- generated from ")[1:]
        assert all("\n## " in part for part in parts), page
        assert not parts or "\n### " not in written(page), page


def test_every_command_has_a_section():
    page = on_the_site(REFERENCE / "cli.md")
    assert [path for path in COMMANDS if f"# {path}\n" not in page] == []


def test_links_from_and_to_the_generated_text_have_a_target():
    for page in PAGES:
        assert broken(page, on_the_site) + missing_files(page, on_the_site) == [], page
    assert missing_pages(on_the_site) == []


def test_a_link_to_a_missing_generated_heading_is_found(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("[a](#aegis-publish) [b](#aegis-gone)\n<!-- generated from aegis -->\n")
    assert broken(page, on_the_site) == ["#aegis-gone"]


def test_names_that_only_the_generated_text_shows_are_promised_to_later_releases():
    assert "aegis_cluster.Producer.buffered_bytes" in shown_names(ROOT)
