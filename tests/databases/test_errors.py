"""The words for a database's errors."""

from __future__ import annotations

import pytest

from aegis_cluster.databases.errors import lacks_schema


@pytest.mark.parametrize(
    ("path", "words"),
    [("reports", "no schema reports;"), ("", "empty search_path"), ('""', "empty search_path")],
)
def test_a_search_path_without_a_schema_is_explained(path, words):
    assert words in lacks_schema(path)
