"""The rules that all parts with stored definitions share."""

from aegis_cluster.client.plans import REPLACED_KEPT, with_replaced


def test_a_version_that_runs_again_no_longer_counts_as_replaced():
    assert with_replaced(with_replaced((), "a", "b"), "b", "a") == ("b",)


def test_only_the_last_replaced_versions_are_kept():
    replaced = ()
    for version in range(REPLACED_KEPT + 1):
        replaced = with_replaced(replaced, str(version), str(version + 1))
    assert replaced == tuple(map(str, range(1, REPLACED_KEPT + 1)))
