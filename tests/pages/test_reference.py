"""The generated references say what the source says."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def reference():
    pytest.importorskip("griffe")
    from tools.site import reference

    return reference


def test_the_generated_pages_are_current(reference):
    texts = {page.name: page.read_text("utf-8") for page in reference.PAGES}
    outdated = [name for name, text in texts.items() if reference.regenerated(text) != text]
    assert outdated == [], "Run `python -m tools.site.reference`."


@pytest.mark.parametrize(
    ("name", "heading"),
    [("aegis", "### aegis cluster kill"), ("aegis_cluster", "### `StreamingEngine.publish`")],
)
def test_outdated_text_is_replaced_and_the_rest_is_kept(reference, name, heading):
    page = f"Kept.\n<!-- generated from {name} -->\nOutdated.\n<!-- end of generated text -->\n"
    lines = reference.regenerated(page).splitlines()
    assert lines[0] == "Kept."
    assert heading in lines
    assert "Outdated." not in lines
