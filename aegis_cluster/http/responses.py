"""Helpers for all HTTP routes: reading parameters and JSON bodies, and building responses."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import unquote

import msgspec
from starlette.responses import Response

from aegis_cluster.basics.text.json_text import read_json, write_json

if TYPE_CHECKING:
    from starlette.requests import Request

JSON_TYPE: Final = "application/json"
STRUCTURE_BYTES_MAX: Final = 256 * 1024
"""The size of a body without its long texts. Arrays and objects take far longer to read."""
_ESCAPE: Final = re.compile(rb"(?i)\\\\|\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f][0-9a-f]{2})")


class Refusal(Exception):
    """An answer with this status, which is also its error code."""

    def __init__(self, status: int, message: str, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(message)
        self.status = status
        self.headers = headers or {}


def json_response(value: Any, status: int = 200, media_type: str = JSON_TYPE) -> Response:
    return Response(write_json(value), status, media_type=media_type)


def flag(request: Request, name: str) -> bool:
    """Whether a parameter of the query is true, in any case: Python's clients send "True"."""
    value = request.query_params.get(name, "").lower()
    if value not in ("true", "false", "0", "", "none", "null", "undefined"):
        raise Refusal(400, f"`{name}` is {value[:40]!r}; allowed: true, false.")
    return value == "true"


def is_of_dashboard(request: Request) -> bool:
    """Whether the dashboard's pages say that they have sent it. This grants no permission."""
    return "aegis-dashboard" in request.headers


def path_parameter(request: Request, name: str) -> str:
    """A part of the path, decoded. It may contain a slash, which clients send as `%2F`.

    Proxies decode that, and browsers resolve `%2E%2E`, so the dashboard encodes them twice.
    """
    part = unquote(request.path_params[name])
    return unquote(part) if is_of_dashboard(request) else part


def why_not_json(body: bytes, error: Exception) -> str:
    """The reason why a body cannot be read. A parser would only name a byte."""
    if body.startswith((b"\x1f\x8b", b"\x28\xb5\x2f\xfd")):
        return "It is compressed; send it uncompressed"
    if b"\0" in body[:4]:
        return "It is not UTF-8"
    escapes = (found[1] for found in _ESCAPE.finditer(body, 0, STRUCTURE_BYTES_MAX))
    if half := next(filter(None, escapes), None):
        return f"It has half of a character, the lone surrogate {half.decode()}"
    return "It is nested too deeply" if isinstance(error, RecursionError) else f"{error!s:.300}"


async def json_body(request: Request, failed: Callable[[str], Exception]) -> dict[str, Any]:
    """The JSON object in the body.

    failed: makes the error for another body.
    """
    body = (await request.body()).removeprefix(BOM_UTF8)
    try:
        if len(body) > STRUCTURE_BYTES_MAX and _structure_bytes(body) > STRUCTURE_BYTES_MAX:
            raise failed(f"Apart from its strings, the body may have {STRUCTURE_BYTES_MAX} bytes.")
        value = read_json(body)
    except (ValueError, RecursionError, msgspec.DecodeError) as error:
        raise failed(f"The body is not JSON: {why_not_json(body, error)}") from None
    if not isinstance(value, dict):
        raise failed("The body is not a JSON object.")
    return value


def _structure_bytes(body: bytes) -> int:
    values = map(bytes, msgspec.json.decode(body, type=dict[str, msgspec.Raw]).values())
    long_texts = (value for value in values if len(value) > 1_000 and value[:1] == b'"')
    return len(body) - sum(map(len, long_texts))
