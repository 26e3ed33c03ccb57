"""The base of an event loop whose code must not depend on the world, as that of a workflow."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NoReturn

from aegis_cluster.host import python_internals

if TYPE_CHECKING:
    _Loop = asyncio.BaseEventLoop  # type checkers take the methods that we leave out for abstract
else:
    _Loop = asyncio.AbstractEventLoop


def _refuse_io(loop: SealedLoop, *_: Any, **__: Any) -> NoReturn:
    loop.refuse("waits for a socket, a thread or a program")


def _drop(*_: Any, **__: Any) -> None:
    """The result of a thread comes at no fixed point."""


class SealedLoop(_Loop):
    """Refuses sockets, threads and programs."""

    def refuse(self, what: str) -> NoReturn:
        """Halt the code, which does this."""
        raise NotImplementedError

    if not TYPE_CHECKING:
        run_in_executor = getaddrinfo = getnameinfo = _refuse_io
        create_connection = create_unix_connection = _refuse_io
        create_server = create_datagram_endpoint = _refuse_io
        sock_connect = sock_recv = sock_recv_into = sock_sendall = _refuse_io
        add_reader = add_writer = subprocess_exec = subprocess_shell = _refuse_io
        call_soon_threadsafe = _drop


def refuse_in_workflow(what: str) -> None:
    """Halt the caller if it runs on such a loop."""
    if isinstance(loop := python_internals.running_loop(), SealedLoop):
        loop.refuse(what)
