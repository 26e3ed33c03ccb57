"""Refuses the parameters and headers of a request that its route would ignore.

Browsers, proxies and tracers add names of their own, such as cache busters, and nobody can list
those. So an unknown name is refused if it asks for something: if it is a common term of messaging
APIs, or nearly a name of the route.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from difflib import get_close_matches
from typing import TYPE_CHECKING, Final

from aegis_cluster.http.responses import Refusal

if TYPE_CHECKING:
    from starlette.requests import Request

NAMES_MAX: Final = 100
_ASKS: Final = re.compile(
    """(after|aggregate|auto|before|begin|consumer|dedup|delay|deliver|dryrun|encod|event|exclude
    |expect|field|filter|first|from|group|header|idempoten|if|include|isolation|key|last|limit|max
    |min|offset|only|order|partition|payload|prefix|producer|read|schedul|schema|since|skip|sort
    |start|stream|subject|topic|transaction|until|value).*
    |(ack|asc|at|backward|byte|column|compression|count|cursor|data|decode|desc|direction|due|end
    |eta|follow|format|kind|live|match|metadata|name|next|output|page|param|parameter|pattern
    |perpage|position|priority|q|query|queue|revers(e|ed)|revision|ruletype|search|select|size|sql
    |state|status|stop|tail|take|text|timeout|to|top|ttl|type|version|wait|where)
    (s|ms|at|offset|size|time|timestamp|version)?""",
    re.VERBOSE,
)
_ASKS_OF_A_WRITE: Final = frozenset({"id", "timestamp"})
_HEADER_ASKS: Final = re.compile("ifmatch|ifunmodifiedsince|lasteventid|x(http)?methodoverride")
_HEADER_ASKS_OF_A_WRITE: Final = re.compile(
    "(x|es|kafka|aegis)?(message)?(ifnonematch|idempoten.*|producer(id|seq.*|epoch)|expectedversion"
    "|delay|deliverat|partition(key)?|key|ttl)"
)


def check(
    request: Request, taken: Collection[str], lists: Collection[str], *, stores: bool = False
) -> None:
    """Reject what a route would ignore.

    taken: the route's parameters, and its headers, which begin with a capital letter.
    lists: those that may be repeated.
    stores: a repeat would store something again.

    Raises `Refusal`.
    """
    _check_query(request, [name for name in taken if name[0].islower()], lists, stores)
    _check_headers(request, [name for name in taken if name[0].isupper()], stores)


def _check_query(request: Request, taken: list[str], lists: Collection[str], stores: bool) -> None:
    query = request.query_params
    if len(query) > NAMES_MAX:
        raise Refusal(400, f"A request has up to {NAMES_MAX} parameters.")
    for name in query:
        if name in taken:
            if name not in lists:
                _check_single(name, query.getlist(name))
        elif not name.startswith("_"):
            word = _letters(name[:100])
            is_near = get_close_matches(word, list(map(_letters, taken)), cutoff=0.75)
            if is_near or _ASKS.fullmatch(word) or (stores and word in _ASKS_OF_A_WRITE):
                raise _not_taken("parameter", name, taken)


def _check_headers(request: Request, taken: list[str], stores: bool) -> None:
    headers = request.headers
    known = [name.lower() for name in taken]
    for name, value in dict(headers.items()).items():
        word = _letters(name)
        if name in known:
            _check_single(name, headers.getlist(name))
        elif _HEADER_ASKS.fullmatch(word) or (stores and _HEADER_ASKS_OF_A_WRITE.fullmatch(word)):
            raise _not_taken("header", name, taken)
        elif name == "content-encoding" and value.lower() in ("gzip", "deflate", "br", "zstd"):
            raise Refusal(400, "`Content-Encoding` is not supported; send the body uncompressed.")


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]", "", name.lower())


def _check_single(name: str, values: list[str]) -> None:
    if len(set(values)) > 1:
        raise Refusal(400, f"`{name}` is given with different values; give it once.")


def _not_taken(kind: str, name: str, taken: list[str]) -> Refusal:
    others = ", ".join(f"`{each}`" for each in taken) or "none"
    return Refusal(400, f"This route does not take the {kind} {name[:60]!r}. It takes {others}.")
