"""`aegis user token add | list | remove`."""

from __future__ import annotations

import functools
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import click

from aegis_cluster.cli.connection import Output, cluster_command, duration
from aegis_cluster.cli.output.tables import show
from aegis_cluster.cli.output.terminal import note, say
from aegis_cluster.client.admin.tokens import add_token, remove_token, tokens_of
from aegis_cluster.limits import TOKEN_NOTE_CHARS_MAX, USER_NAME_CHARS_MAX
from aegis_cluster.logins.tokens import id_in, new_token

if TYPE_CHECKING:
    from aegis_cluster import StreamingEngine
    from aegis_cluster.wire.messages.tokens import Token

LIFE_DAYS_MAX: Final = 36_500


@click.group()
def token() -> None:
    """Add, list and remove tokens, with which users authenticate to HTTP."""


def _life_ms(context: click.Context, option: click.Parameter, value: str) -> int:
    if value == "never":
        return 0
    life_ms = duration(context, option, value)
    if not 0 < life_ms <= LIFE_DAYS_MAX * 86_400_000:
        raise click.BadParameter(f'give more than 0 and up to {LIFE_DAYS_MAX}d, or "never"')
    return life_ms


def _short(chars: int, _context: click.Context, _option: click.Parameter, text: str) -> str:
    if text and not (len(text) <= chars and text.isprintable()):
        raise click.BadParameter(f"it may have {chars} printable characters")
    return text


@token.command()
@click.argument("name", callback=functools.partial(_short, USER_NAME_CHARS_MAX))
@click.option(
    "--expires",
    "life_ms",
    default="never",
    callback=_life_ms,
    metavar="DURATION",
    help="How long it is valid, such as 90d.",
)
@click.option(
    "--note",
    "remark",
    default="",
    callback=functools.partial(_short, TOKEN_NOTE_CHARS_MAX),
    help="What it is for; `list` shows this.",
)
@cluster_command()
async def add(engine: StreamingEngine, name: str, life_ms: int, remark: str) -> Output:
    """Print a new token of the user NAME. It is shown only this once.

    \b
    Example:
      aegis user token add prometheus --expires 90d > token.txt
    """
    now_ms = _now_ms()
    text, kept = new_token(name, now_ms, life_ms and now_ms + life_ms, remark)
    await add_token(engine.cluster, kept, engine.deadline(None))

    def print_result() -> None:
        say(text)
        note(f"It is not shown again. `aegis user token remove {kept.id}` withdraws it.")

    return {"token": text, **plain_token(kept)}, print_result


@token.command("list")
@click.argument("name", required=False)
@cluster_command()
async def list_command(engine: StreamingEngine, name: str | None) -> Output:
    """List the tokens of the user NAME, or of all users.

    \b
    Example:
      aegis user token list
    """
    tokens = await tokens_of(engine.cluster, None, engine.deadline(None))
    described = [plain_token(kept) for kept in tokens if name in (None, kept.user)]
    return described, functools.partial(show_tokens, described)


def show_tokens(described: list[dict[str, Any]]) -> None:
    rows = [
        (row["id"], row["user"], f"{row['created']:%F %R} UTC", _end(row), row["note"])
        for row in described
    ]
    empty = "There are no tokens; `aegis user token add NAME` adds one."
    columns = "id", "user", "created", "expires", "note"
    show(columns, rows, empty=empty)


@token.command()
@click.argument("token_id", metavar="ID", callback=functools.partial(_short, 100))
@cluster_command()
async def remove(engine: StreamingEngine, token_id: str) -> Output:
    """Revoke a token, by its ID or by the token itself. It is rejected within a few seconds.

    \b
    Example:
      aegis user token remove 3f9c01ab77de
    """
    token_id = id_in(token_id.encode()) or token_id[:20]
    await remove_token(engine.cluster, token_id, engine.deadline(None))
    return {"id": token_id, "removed": True}, f"removed {token_id}"


def plain_token(kept: Token) -> dict[str, Any]:
    return {
        "id": kept.id,
        "user": kept.user,
        "created": datetime.fromtimestamp(kept.created_ms // 1000, UTC),
        "expires": datetime.fromtimestamp(kept.expires_ms // 1000, UTC)
        if kept.expires_ms
        else None,
        "is_expired": kept.is_expired(_now_ms()),
        "note": kept.note,
    }


def _end(row: dict[str, Any]) -> str:
    if row["expires"] is None:
        return "never"
    return "expired" if row["is_expired"] else f"{row['expires']:%F %R} UTC"


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
