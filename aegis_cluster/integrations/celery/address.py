"""Reads a URL such as `aegis://host:7101?prefix=shop`, and names the topics that it stands for."""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import parse_qsl, unquote

from aegis_cluster.basics.options import check_names, invalid_option
from aegis_cluster.client.location import locate
from aegis_cluster.errors import ConfigError

SCHEME: Final = "aegis://"
_PREFIX: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,59}", re.ASCII)
_PLAIN_NAME: Final = re.compile(r"[A-Za-z0-9][\w.-]{0,149}", re.ASCII)
_NOT_IN_TOPICS: Final = re.compile(r"[^\w.-]", re.ASCII)


class Address(NamedTuple):
    """Where the cluster is, and how its topics are named.

    bootstrap: None: that of the environment or the project.
    prefix: the beginning of all topics.
    """

    bootstrap: str | None
    prefix: str = "celery"
    request_timeout: Any = None

    @classmethod
    def of(cls, urls: Sequence[str], options: Mapping[str, Any]) -> Address:
        """Read an address from URLs and the transport's options.

        urls: of the same cluster.
        options: the transport options.

        Raises `ConfigError`.
        """
        places = []
        query: dict[str, str] = {}
        for url in urls:
            if not url.startswith(SCHEME):
                raise ConfigError(
                    f"The URL does not begin with {SCHEME}. Write {SCHEME}127.0.0.1:7101 for a"
                    f" cluster, {SCHEME}/var/lib/shop for a directory, or {SCHEME} alone for"
                    " the project's data."
                )
            place, _, asked = url.removeprefix(SCHEME).partition("?")
            places.append(unquote(place))
            query.update(parse_qsl(asked, keep_blank_values=True))
        check_names(query, ["prefix"])
        # Applications that shared a Redis have kept apart by this option.
        usual = _NOT_IN_TOPICS.sub("-", f"{options.get('global_keyprefix') or ''}celery")
        prefix = query.get("prefix", usual.lstrip("-_."))
        if not _PREFIX.fullmatch(prefix):
            raise invalid_option("prefix", prefix, "up to 60 letters, digits, '.', '-' and '_'")
        return cls(_bootstrap(",".join(places)), prefix, options.get("request_timeout"))

    def topic_of(self, queue: str) -> str:
        return topic_of(self.prefix, queue)


def topic_of(prefix: str, queue: str) -> str:
    return f"{prefix}.{topic_part(queue)}"


def _bootstrap(place: str) -> str | None:
    if not place:
        return None
    if "@" in place.partition("/")[0]:
        raise ConfigError("The URL takes no user or password. Keys come from aegis.toml.")
    if not place.startswith(("/", ".", "~")):
        nodes = (node.rstrip("/") for node in place.split(","))
        if any("/" in node or ":" not in node for node in nodes):
            raise ConfigError(
                f"{SCHEME}{place} is neither HOST:PORT nor a directory, as in {SCHEME}./data. To"
                " keep applications apart, add ?prefix=NAME."
            )
        place = ",".join(f"tcp://{node.rstrip('/')}" for node in place.split(","))
    found = locate(place, None)
    return _absolute(found.expanduser()) if isinstance(found, Path) else place


def _absolute(path: Path) -> str:
    """Return a directory as it is named from here. Raises `ConfigError` for a new one, unless this
    is where the application lies: if cron starts a sender elsewhere, no worker would read it."""
    if not path.is_absolute() and not path.exists() and _application_roots() != {Path.cwd()}:
        raise ConfigError(
            f"{os.path.abspath(path)} does not exist, and the Celery application is not in the"
            " current directory, so its workers may use another one. Give the URL an absolute"
            f" path, or run `aegis init ./{path}` in the project and write {SCHEME} alone."
        )
    return os.path.abspath(path)


def _application_roots() -> set[Path]:
    """The directories from which the modules that have a Celery application were imported."""
    from celery import Celery

    roots = set()
    for name, module in list(sys.modules.items()):
        names = dict(getattr(module, "__dict__", {}))
        has_app = any(issubclass(type(value), Celery) for value in names.values())
        if has_app and names.get("__file__") and name.partition(".")[0] != "celery":
            package = names.get("__package__")
            depth = len(package.split(".")) if package else 0
            roots.add(Path(names["__file__"]).parents[depth].resolve())
    return roots


@lru_cache(maxsize=1_024)
def topic_part(name: str) -> str:
    """Return a queue's or an exchange's name as a part of a topic's. It never begins with `_`,
    and different names stay different."""
    if _PLAIN_NAME.fullmatch(name):
        return name
    digest = hashlib.sha256(name.encode(errors="replace")).hexdigest()[:12]
    return f"{_NOT_IN_TOPICS.sub('-', name)[:130]}-{digest}".lstrip("_")
