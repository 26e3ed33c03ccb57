"""An open file or pipe, unpacked if it is gzipped, and the encoding of its text."""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from aegis_cluster import limits
from aegis_cluster.cli.records.row import BadInput

STANDARD_INPUT: Final = "-"
UTF_8: Final = "utf-8"
LINE_BYTES_MAX: Final = limits.MESSAGE_BYTES_MAX
"""A longer line could not be published, since it becomes at most one message."""
HEAD_BYTES: Final = 256 * limits.KIB
"""The size of the part that decides the format."""
BYTE_ORDER_MARK: Final = "\ufeff"
ERRORS: Final = "surrogateescape"
"""Wrong bytes are decoded too, so that all rows before them are read; see `require_text`."""
READ_ERRORS: Final = (EOFError, zlib.error, OSError, UnicodeError)

_START_BYTES: Final = 512
"""So many bytes are kept, to say what is wrong with a file that is no text."""
_ESCAPED_BYTE: Final = re.compile("[\udc80-\udcff]")
_GZIP: Final = b"\x1f\x8b"
_PARQUET: Final = b"PAR1"


class Source:
    """An open input with its position.

    size: that of the file; None for a pipe.
    form: the format in words, once the first row is read.
    remarks: for each remark about rows, their number and the line of the first.
    """

    def __init__(self, raw: Any, name: str, size: int | None, *, encoding: str = UTF_8) -> None:
        self.raw = raw
        self.name = name
        self.size = size
        self.encoding = encoding
        self.form = ""
        self.remarks: dict[str, tuple[int, int]] = {}
        self.position = 0
        """The number of bytes read from the file, before decompression."""
        self._start = b""

    @property
    def read_as(self) -> str:
        """The format in words, with the encoding if it is not UTF-8."""
        return self.form if self.encoding == UTF_8 else f"{self.form}, in {self.encoding}"

    @cached_property
    def is_parquet(self) -> bool:
        """Whether it is a Parquet file. That is read from its end, so a pipe is none."""
        with self.reading(1):
            start = self._buffered.peek(5)[:5]
        return self.size is not None and start[:4] == _PARQUET and start[4:] < b" "

    @cached_property
    def _buffered(self) -> io.BufferedReader:
        return io.BufferedReader(_Counted(self), HEAD_BYTES)

    @cached_property
    def stream(self) -> io.BufferedReader | gzip.GzipFile:
        """The unpacked bytes."""
        is_packed = self._buffered.peek(2)[:2] == _GZIP
        return gzip.GzipFile(fileobj=self._buffered) if is_packed else self._buffered

    @cached_property
    def head(self) -> str:
        """The beginning of the text, which stays unread. Raises `BadInput`."""
        with self.reading(1):
            data = self.stream.peek(HEAD_BYTES)
        self._start = data[:_START_BYTES]
        head = data.decode(self.encoding, "replace")
        if "\0" in head.partition("\n")[0]:
            raise self.not_text(1)
        return head.removeprefix(BYTE_ORDER_MARK)

    def require_text(self, text: str, line: int) -> None:
        """Raise `BadInput` if a text was decoded from wrong bytes."""
        if has_wrong_bytes(text):
            raise self.not_text(line)

    @contextmanager
    def reading(self, line: int) -> Iterator[None]:
        """Turn errors while reading into `BadInput` for this line."""
        try:
            yield
        except READ_ERRORS as error:
            raise self.unreadable(error, line) from error

    def unreadable(self, error: Exception, line: int) -> BadInput:
        """Return the error for one of `READ_ERRORS`."""
        if isinstance(error, UnicodeError):
            return self.not_text(line)
        if isinstance(error, OSError) and not isinstance(error, gzip.BadGzipFile):
            return BadInput(f"cannot be read: {error.strerror}", line)
        return BadInput(f"the gzip data is damaged or cut: {error}", line)

    def not_text(self, line: int) -> BadInput:
        what = f"is not {self.encoding.upper()} text"
        if self._start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            width = 32 if self._start.startswith(codecs.BOM_UTF32_LE) else 16
            return BadInput(f"{what}; give --encoding utf-{width}", line)
        if self._start.startswith(_PARQUET):
            return BadInput("is a Parquet file; give its name, unpacked and without --format")
        if b"\0" in self._start:
            return BadInput(
                f"{what}. Save a spreadsheet as CSV, and unpack an archive. For text in UTF-16,"
                " give --encoding utf-16-le or utf-16-be",
                line,
            )
        return BadInput(
            f"{what}; name its encoding, such as --encoding cp1252 for Excel, or unpack it", line
        )

    def remark(self, what: list[str], line: int) -> None:
        """Count these remarks for this line, and empty the list."""
        for remark in what:
            count, first = self.remarks.get(remark, (0, line))
            self.remarks[remark] = (count + 1, first)
        what.clear()


def has_wrong_bytes(text: str) -> bool:
    return not text.isascii() and _ESCAPED_BYTE.search(text) is not None


class _Counted(io.RawIOBase):
    def __init__(self, source: Source) -> None:
        self._source = source
        # `read1` returns what a pipe has now, and does not wait for more.
        self._read = getattr(source.raw, "read1", source.raw.read)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._read(len(buffer))
        buffer[: len(chunk)] = chunk
        self._source.position += len(chunk)
        return len(chunk)


@contextmanager
def open_source(name: str, encoding: str = UTF_8) -> Iterator[Source]:
    """Open a file, or standard input for "-"."""
    if name == STANDARD_INPUT:
        # Not `sys.stdin`: a read that never ends would hold its lock when the program exits.
        raw = io.FileIO(0, closefd=False)
        yield Source(raw, "standard input", None, encoding=encoding)
        return
    path = Path(name)
    try:
        file = path.open("rb")
    except OSError as error:
        raise BadInput(f"cannot be opened: {error.strerror}") from error
    with file:
        size = path.stat().st_size if path.is_file() else None
        yield Source(file, name, size, encoding=encoding)
