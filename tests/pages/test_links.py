"""Every link on a page leads to an existing file and to an existing heading in it.

`test_reference` checks the generated text, and the links to its headings.
"""

from __future__ import annotations

import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("examples/*.md"), *ROOT.glob("docs/**/*.md")])


def written(page: Path) -> str:
    return page.read_text("utf-8")


def prose(page: Path, read=written) -> str:
    """Return the page without blocks of code, in which apparent links and headings do not count."""
    return re.sub(r"^```.*?^```", "", read(page), flags=re.DOTALL | re.MULTILINE)


@cache
def anchors(page: Path, read) -> set[str]:
    """Return the anchors that GitHub gives the headings: in lower case, without punctuation,
    and with a number if they are repeated."""
    headings = re.findall(r"^#+ (.*)$", prose(page, read), re.MULTILINE)
    counts = Counter(
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings
    )
    return {*counts, *(f"{name}-{n}" for name, count in counts.items() for n in range(1, count))}


def exists(path: Path, anchor: str, read=written) -> bool:
    if not anchor or not path.exists():
        return path.exists()
    is_unfilled = read is written and "<!-- generated from " in written(path)
    return is_unfilled or anchor in anchors(path, read)


def broken(page: Path, read=written) -> list[str]:
    """Return the links of a page whose target is missing; web addresses are not checked."""
    found = []
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page, read)):
        if re.match(r"\w+:", target):
            continue
        name, _, anchor = target.partition("#")
        path = (page.parent / name).resolve() if name else page
        if not exists(path, anchor, read):
            found.append(target)
    return found


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_all_links_of_a_page_have_a_target(page: Path) -> None:
    assert broken(page) == []


def test_a_link_to_a_missing_heading_is_found(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text("# One thing\n[a](#one-thing) [b](#another) [c](gone.md) [d](https://e.org)\n")
    assert broken(page) == ["#another", "gone.md"]


ROOMS = {path.name for path in (ROOT / "aegis_cluster").iterdir() if path.is_dir()}
PLACES = dict.fromkeys(ROOMS, ROOT / "aegis_cluster")
PLACES |= dict.fromkeys(("aegis_cluster", "chaos", "docs", "examples", "tests", "tools"), ROOT)


def missing_files(page: Path, read=written) -> list[str]:
    """Paths may begin at a folder of the package or of the project, as `broker/replica` and
    `tests/raft/test_lazy_replication.py` do."""
    named = re.findall(r"`(?:\./)?(\w+)(/[\w./-]+)`", prose(page, read))
    return [name + rest for name, rest in named if name in PLACES
            and not (PLACES[name] / (name + rest)).exists()]  # fmt: skip


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_project_files_named_on_a_page_exist(page: Path) -> None:
    assert missing_files(page) == []


def test_every_page_can_be_reached_from_the_readme() -> None:
    reached, ahead = set(), [ROOT / "README.md"]
    while ahead:
        page = ahead.pop()
        if page in reached or page.suffix != ".md":
            continue
        reached.add(page)
        targets = re.findall(r"\]\(([^)\s#:]+)(?:#[^)\s]*)?\)", prose(page))
        ahead += [(page.parent / target).resolve() for target in targets]
    assert set(PAGES) - reached == set()


def missing_pages(read=written) -> list[tuple[str, str]]:
    """Return the pages and headings that the code names, but that do not exist."""
    folders = ("aegis_cluster", "chaos", "examples", "tools")
    files = [
        ROOT / "pyproject.toml",
        *(path for name in folders for path in (ROOT / name).rglob("*")),
    ]
    named = {
        found
        for file in files
        if file.suffix in {"", ".py", ".js", ".html", ".toml"} and file.is_file()
        for found in re.findall(r"(?<![/\w])(docs/[\w/-]+\.md)#?([\w-]*)", file.read_text("utf-8"))
    }
    assert named
    return [(name, anchor) for name, anchor in named if not exists(ROOT / name, anchor, read)]


def test_pages_named_in_messages_and_comments_exist() -> None:
    assert missing_pages() == []


def test_the_navigation_of_the_site_has_every_page() -> None:
    listed = re.findall(r"\S+\.md$", (ROOT / "tools/site/mkdocs.yml").read_text(), re.MULTILINE)
    assert sorted(ROOT / name for name in listed) == PAGES
