"""Rare values of MySQL's log are read as a query returns them, or refused."""

from __future__ import annotations

import json
import struct

import pytest

from aegis_cluster.cdc.mysql.json_documents import changed, document
from aegis_cluster.cdc.mysql.texts import LENIENT_UTF8, UNICODE
from aegis_cluster.cdc.mysql.values import BinlogType, reader
from aegis_cluster.errors import SourceError

REPLACE, INSERT, REMOVE = range(3)


def after(what, path):
    step = bytes([what, len(path)]) + path.encode()
    nine = b"" if what == REMOVE else b"\x03\x05" + struct.pack("<h", 9)
    return json.loads(changed('{"a": [1, 2, 3], "b c": {"d": 4}}', step + nine))


@pytest.mark.parametrize(
    ("what", "path", "key", "value"),
    [
        (REPLACE, "$.a[last]", "a", [1, 2, 9]),
        (REPLACE, "$ .a[ last - 2 ]", "a", [9, 2, 3]),
        (REMOVE, "$.a[last-1]", "a", [1, 3]),
        (INSERT, "$.a[7]", "a", [1, 2, 3, 9]),
        (INSERT, "$.a[last-7]", "a", [9, 1, 2, 3]),
        (REPLACE, '$."b c".d', "b c", {"d": 9}),
    ],
)
def test_a_partial_update_follows_its_path(what, path, key, value):
    assert after(what, path)[key] == value


@pytest.mark.parametrize(
    "path", ["$.a[*]", "$.a[0 to 1]", "$**.d", "$.*", "$.a[last-3]", "$.a.b", "$[0]", "$.x", ".a"]
)
def test_a_path_that_is_not_understood_is_not_applied(path):
    with pytest.raises(ValueError, match="path"):
        after(REPLACE, path)


def test_long_binary_values_in_documents_have_the_servers_line_breaks():
    assert json.loads(document(b"\x0f\xfc\x3c" + bytes(60))) == f"base64:type252:{'A' * 76}\nAAAA"


def test_sets_are_written_as_the_server_does():
    def both(decode, *members):
        return reader(BinlogType(248, b"\xf8\x01", False, decode, members), "c")(b"\x03", 0)[0]

    assert both(bytes, b"a", b"b") == b"a,b"
    assert both(UNICODE["utf8"], b"", b"a") == "a"
    assert both(UNICODE["utf8"], b"a", b"") == "a,"


def test_surrogates_are_equal_in_the_log_and_in_a_query():
    queried = b"\xed\xa0\xbd\xed\xb8\x80".decode(LENIENT_UTF8)
    assert UNICODE["ucs2"](b"\xd8\x3d\xde\x00") == queried
    assert UNICODE["utf32"](b"\0\0\xd8\x3d\0\0\xde\x00") == queried
    assert UNICODE["utf16"](b"\xd8\x3d\xde\x00") == "\N{GRINNING FACE}"
    assert UNICODE["ascii"](b"a\xe9") == "a?"


def test_an_unknown_type_is_refused_before_any_value_is_read():
    with pytest.raises(SourceError, match=r"shop\.t\.c is of a type \(200\)"):
        reader(BinlogType(200, b""), "shop.t.c")
