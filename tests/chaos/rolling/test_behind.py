"""A run ends only once each of its readers has reached the end of every partition."""

from __future__ import annotations

from aegis_cluster import TopicPartition
from chaos.rolling.client_load import is_any_behind


def test_a_run_is_behind_while_any_reader_is_behind() -> None:
    place = TopicPartition("chaos", 0)
    assert is_any_behind({place: 1}, {place: 0})
    assert is_any_behind({place: 0}, {place: 1})
    assert not is_any_behind({place: 0}, {place: 0})
