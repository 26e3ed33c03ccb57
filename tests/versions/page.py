"""Generates the tables of docs/internals/design/formats.md from `aegis_cluster.versions`.

    python -m tests.versions.page

rewrites them between the two marks. `test_tables.py` fails when they are outdated.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

from aegis_cluster import versions

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

PAGE: Final = Path(__file__).parents[2] / "docs" / "internals" / "design" / "formats.md"
BEGIN: Final = "<!-- made by `python -m tests.versions.page` -->"
END: Final = "<!-- end of what is made -->"


def tables() -> str:
    """Return both tables. The additions come first, because they matter for an upgrade."""
    additions = [
        (
            entry.where,
            entry.what,
            versions.name_of(entry.since),
            "at once: older releases ignore it" if entry.is_passed_over else "after `finalize`",
        )
        for entry in versions.FORMAT_FEATURES
    ]
    formats = [
        (entry.name, _span(entry.oldest, entry.newest), str(entry.newest), _since(entry))
        for entry in versions.FORMATS
    ]
    return "\n".join(
        [
            *_table(("addition to", "what", "since release", "written"), additions),
            "",
            *_table(("format", "versions read", "written", "since release"), formats),
        ]
    )


def _span(oldest: int, newest: int) -> str:
    return str(newest) if oldest == newest else f"{oldest} to {newest}"


def _since(entry: versions.Format) -> str:
    return versions.name_of(entry.since[entry.newest])


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = [columns, ["---"] * len(columns), *rows]
    return [f"| {' | '.join(cells)} |" for cells in lines]


def renewed(page: str) -> str:
    """Return the page with the current tables."""
    before, _, rest = page.partition(BEGIN)
    _, _, after = rest.partition(END)
    return f"{before}{BEGIN}\n{tables()}\n{END}{after}"


if __name__ == "__main__":
    PAGE.write_text(renewed(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
