"""A `Value` can take the place of a named tuple."""

from aegis_cluster.client.publish.outcome import BatchLocation


def test_values_are_ordered_unpacked_and_indexed_by_their_fields():
    early, late = BatchLocation(0, 5, 9, 100), BatchLocation(0, 14, 1, 100)
    assert sorted([late, early]) == [early, late]
    assert BatchLocation(*early) == early
    assert (late[1], late[:2]) == (14, (0, 14))
