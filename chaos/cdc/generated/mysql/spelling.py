"""Writes a statement in one of the many ways that mean the same to MySQL and MariaDB."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from chaos.cdc.generated.statements import Table

if TYPE_CHECKING:
    from chaos.cdc.generated.statements import Statements, Story

OURS, OTHER = "store", "elsewhere"
"""The captured database, and one that is captured only with the feature `both-databases`."""
_GAPS: Final = (
    "  ", "\n", "\t", "\r\n", "/**/", " /* TRUNCATE x; ' */ ", " -- it's\n", " --\n", " # `a\n",
    " /*!*/ ", " /*!999999 x */ ", "\f",
)  # fmt: skip
_PREFIXES: Final = ("--\n", "--\n-- Table\n--\n\n", "/* app:1 */", "# x\n", "\n\n ", "/*+ x */ ")
_PLAIN: Final = re.compile(r"[a-zA-Zäöüß表]+\d+")


def quoted(name: str) -> str:
    return "`{}`".format(name.replace("`", "``"))


def qualified(database: str, name: str) -> str:
    return f"{database}.{quoted(name)}"


def named(name: str, database: str = OURS) -> Table:
    """A table that need not exist."""
    return Table(qualified(database, name), name if database == OURS else "", [])


def any_database(story: Story) -> str:
    return OTHER if story.uses("databases", 0.3) or story.uses("both-databases") else OURS


def bare_name(table: Table) -> str:
    return table.sql.partition(".")[2][1:-1].replace("``", "`")


def spelled(story: Story, template: str, *parts: Table | str) -> Statements:
    """Yield a statement, between those that set up the session for it and set it back. Each `{}`
    of the template stands for one of the parts."""
    database = any_database(story)
    has_ansi_quotes, has_latin1 = story.uses("spelling", 0.15), story.uses("names", 0.25)
    modes = ["ANSI_QUOTES", "NO_BACKSLASH_ESCAPES"] if has_ansi_quotes else []
    modes += ["STRICT_ALL_TABLES"] if story.chance(0.3) else []
    if story.uses("spelling", 0.3):
        template = template.lower()
    if story.uses("spelling", 0.7):
        template = re.sub(" ", lambda _: story.pick(_GAPS) if story.chance(0.4) else " ", template)
    statement = template.format(
        *(
            _name(story, part, database, has_ansi_quotes) if isinstance(part, Table) else part
            for part in parts
        )
    )
    settings = [
        (database != OURS, f"USE {OTHER}", f"USE {OURS}"),
        (bool(modes), f"SET sql_mode = '{','.join(modes)}'", "SET sql_mode = ''"),
        (has_latin1 and "表" not in statement, "SET NAMES latin1", "SET NAMES utf8mb4"),
    ]
    yield from (before for is_used, before, _ in settings if is_used)
    yield from _wrapped(story, statement) if story.uses("spelling", 0.7) else [statement]
    yield from (after for is_used, _, after in settings if is_used)


def _name(story: Story, table: Table, current: str, has_ansi_quotes: bool) -> str:
    database, name = table.sql.partition(".")[0], bare_name(table)
    needs_database = database != current or story.chance(0.3)
    if story.uses("lower-case", 0.7):
        database, name = database.title(), name.replace("ß", "\0").upper().replace("\0", "ß")
    if has_ansi_quotes:
        name = '"{}"'.format(name.replace('"', '""'))
    elif not _PLAIN.fullmatch(name) or story.chance(0.4):
        name = quoted(name)
    if not needs_database:
        return name
    dot = story.one_of(" . ", "/**/.", ".") if story.uses("spelling") else "."
    return f"{story.one_of(database, quoted(database))}{dot}{name}"


def _wrapped(story: Story, statement: str) -> Statements:
    match story.rng.randrange(7):
        case 0 if "*/" not in statement:
            yield f"/*!40000 {statement} */"
        case 1 if "*/" not in statement and story.dialect == "mariadb":
            yield f"/*M!100100 {statement} */"
        case 2 if story.dialect == "mariadb":
            yield f"SET STATEMENT max_statement_time = 60, lock_wait_timeout=20 FOR {statement}"
        case 3:
            yield f"SET @statement = CONVERT(x'{statement.encode().hex()}' USING utf8mb4)"
            yield "PREPARE prepared FROM @statement"
            yield "EXECUTE prepared"
        case 4:
            yield re.sub(r"(?<=TABLE) (?=`)", "", statement) + story.one_of(" -- end", ";", " /**/")
        case _:
            yield story.pick(_PREFIXES) + statement
