"""The bytes of an input, decompressed and converted to UTF-8. Progress is counted before that.

The rule it protects: known binary formats (an archive, a spreadsheet) are refused by name, before
anything is published.
"""

from __future__ import annotations

import codecs
import gzip
import io
import re
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, Final

from aegis_cluster import limits
from aegis_cluster.cli.records.row import BadInput

STANDARD_INPUT: Final = "-"
UTF_8: Final = "utf-8"
LINE_BYTES_MAX: Final = limits.MESSAGE_BYTES_MAX
"""A longer line could not be published, since it becomes at most one message."""
HEAD_BYTES: Final = 256 * limits.KIB
"""The size of the part that decides the format."""

_GZIP: Final = b"\x1f\x8b"
_MARKS: Final = (
    # UTF-32 must come first, since its mark starts with that of UTF-16.
    (codecs.BOM_UTF32_LE, "utf-32-le"),
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF8, UTF_8),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)
_UNMARKED: Final = (
    (re.compile(rb"(?:[^\0]\0){4}"), "utf-16-le"),
    (re.compile(rb"(?:\0[^\0]){4}"), "utf-16-be"),
)
"""The start of Western text in UTF-16 without a byte order mark."""

_PARQUET: Final = rb"PAR1[\0-\x08\x0e-\x1f]"
_UNPACK: Final = "unpack it first"
_EXPORT: Final = "save it as CSV or JSON first"
_NO_TEXT: Final = (
    (
        rb"PK\x03\x04",
        "a zip archive or a spreadsheet (.xlsx, .ods)",
        "unpack it, or save it as CSV",
    ),
    (rb"\xfd7zXZ\0", "packed with xz", _UNPACK),
    (rb"BZh[1-9](?:1AY&SY|\x17rE8P\x90)", "packed with bzip2", _UNPACK),
    (rb"\x28\xb5\x2f\xfd", "packed with zstd", _UNPACK),
    (rb"\x04\x22\x4d\x18", "packed with lz4", _UNPACK),
    (rb"7z\xbc\xaf\x27\x1c", "a 7z archive", _UNPACK),
    (rb".{257}ustar", "a tar archive", _UNPACK),
    (_PARQUET, "a Parquet file", "give `aegis publish` its name, unpacked and without --format"),
    (rb"ORC[\0-\x08\x0e-\x1f]", "an ORC file", _EXPORT),
    (rb"Obj\x01", "an Avro file", _EXPORT),
    (rb"ARROW1\0", "an Arrow file", _EXPORT),
    (rb"\x89HDF\r\n", "an HDF5 file", _EXPORT),
    (rb"SQLite format 3\0", "an SQLite database", _EXPORT),
    (rb"\xd0\xcf\x11\xe0\xa1\xb1", "an old Excel or Word file (.xls, .doc)", _EXPORT),
    (rb"%PDF-", "a PDF file", _EXPORT),
)
"""The first bytes of files that are not text, what they are, and what to do."""


class Source:
    """An open input, decompressed and converted to UTF-8, with its position.

    encoding: of the text, unless a byte order mark names another one.
    """

    def __init__(self, raw: Input, name: str, size: int | None, *, encoding: str = UTF_8) -> None:
        self.name = name
        self.size = size
        """The size of the file; None for a pipe."""
        self.encoding = encoding
        self.form = ""
        """The format in words; set when the first row has been read."""
        self.remarks: dict[str, tuple[int, int]] = {}
        """Remarks about rows for users: the number of such rows, and the line of the first."""
        self.position = 0
        """The number of bytes read from the file, before decompression."""
        self.raw = raw
        self._is_parquet: bool | None = None
        self._stream: Stream | None = None

    @property
    def read_as(self) -> str:
        """The format in words, with the encoding if it is not UTF-8."""
        return self.form if self.encoding == UTF_8 else f"{self.form}, in {self.encoding}"

    @property
    def is_parquet(self) -> bool:
        """Whether it is a Parquet file; that is read from its end, so a pipe is none. Raises
        `BadInput`."""
        if self._is_parquet is None:
            self._is_parquet = False
            if self.size is not None and self._stream is None:
                with readable(1):
                    self._is_parquet = bool(re.match(_PARQUET, self.raw.read(5) or b""))
                    self.raw.seek(0)
        return self._is_parquet

    @property
    def stream(self) -> Stream:
        """The text as UTF-8, without a byte order mark. Raises `BadInput`."""
        if self._stream is None:
            with readable(1):
                self._stream = self._opened()
        return self._stream

    @property
    def head(self) -> bytes:
        """The next bytes of the text, which stay unread. Raises `BadInput`."""
        with readable(1):
            return self.stream.peek(HEAD_BYTES)

    def with_line_ends(self) -> Stream:
        """The text; line ends of old Macs (CR) are replaced."""
        if b"\n" in self.head or b"\r" not in self.head[:-1]:
            return self.stream
        return changed(self.stream, lambda chunk: chunk.replace(b"\r", b"\n"))

    def remark(self, what: list[str], line: int) -> None:
        """Count these remarks for this line, and empty the list."""
        for remark in what:
            count, first = self.remarks.get(remark, (0, line))
            self.remarks[remark] = (count + 1, first)
        what.clear()

    def _count(self, chunk: bytes) -> bytes:
        self.position += len(chunk)
        return chunk

    def _opened(self) -> Stream:
        stream: Stream = changed(self.raw, self._count)
        if stream.peek(2)[:2] == _GZIP:
            stream = gzip.GzipFile(fileobj=stream)
        head = stream.peek(512)
        for pattern, what, remedy in _NO_TEXT:
            if re.match(pattern, head, re.DOTALL):
                raise BadInput(f"is {what}; {remedy}")
        mark, marked = next((m for m in _MARKS if head.startswith(m[0])), (b"", None))
        stream.read(len(mark))
        unmarked = (name for pattern, name in _UNMARKED if pattern.match(head))
        self.encoding = marked or next(unmarked, self.encoding)
        return stream if self.encoding == UTF_8 else recoded(stream, self.encoding)


Stream = io.BufferedReader | gzip.GzipFile
Input = Stream | BinaryIO | io.RawIOBase


@contextmanager
def readable(line: int) -> Iterator[None]:
    """Turn errors while reading into `BadInput` for this line."""
    try:
        yield
    except (EOFError, zlib.error, gzip.BadGzipFile) as error:
        raise BadInput(f"the gzip data is damaged or cut: {error}", line) from error
    except OSError as error:
        raise BadInput(f"cannot be read: {error.strerror}", line) from error
    except UnicodeDecodeError as error:
        raise BadInput(f"is not {error.encoding.upper()}: {error.reason}", line) from error


def changed(stream: Input, change: Callable[[bytes], bytes]) -> io.BufferedReader:
    """A stream whose chunks are converted by `change`; the last chunk is empty."""
    return io.BufferedReader(_Changed(stream, change), HEAD_BYTES)


class _Changed(io.RawIOBase):
    def __init__(self, stream: Input, change: Callable[[bytes], bytes]) -> None:
        super().__init__()
        # `read1`, where there is one, returns what a pipe has now and does not wait for more.
        self._read = getattr(stream, "read1", stream.read)
        self._change = change
        self._waiting = b""
        self._ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._waiting and not self._ended:
            chunk = self._read(len(buffer))
            self._ended = not chunk
            self._waiting = self._change(chunk)
        chunk = self._waiting[: len(buffer)]
        self._waiting = self._waiting[len(buffer) :]
        buffer[: len(chunk)] = chunk
        return len(chunk)


def recoded(stream: Stream, encoding: str) -> io.BufferedReader:
    """Convert to UTF-8. The text before an invalid byte is returned before the error is raised."""
    decoder = codecs.getincrementaldecoder(encoding)()
    failures: list[UnicodeDecodeError] = []

    def recode(chunk: bytes) -> bytes:
        if not failures:
            try:
                return decoder.decode(chunk, final=not chunk).encode()
            except UnicodeDecodeError as error:
                _, content, start, end, reason = error.args
                failures.append(UnicodeDecodeError(encoding, content, start, end, reason))
                good: bytes = content[:start].decode(encoding, "ignore").encode()
                if good:
                    return good
        raise failures[0]

    return changed(stream, recode)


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
