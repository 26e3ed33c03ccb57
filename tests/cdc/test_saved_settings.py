"""Without its database, as in `aegis plan --against`, a connector is judged by its settings."""

import pytest

from aegis_cluster.cdc import CDCConfig
from aegis_cluster.cdc.edits.decision import ConnectorDefinition, Decision, SourceDefinition, decide
from aegis_cluster.cdc.edits.selections import Selection

MASKS = {"mail": "***"}


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ({"masks": MASKS | {"name": "***"}}, False),
        ({"reveal": ["mail"]}, False),
        ({"columns": ["id"]}, False),
        ({"columns": ["id", "mail"]}, True),
        ({}, True),
    ],
)
def test_only_an_edit_that_would_show_a_masked_column_is_refused(settings, is_refused):
    config = CDCConfig(**settings)
    old, new = (
        ConnectorDefinition(SourceDefinition("sqlite"), (("users", Selection.of(each)),))
        for each in (CDCConfig(masks=MASKS), config)
    )
    decision = decide("shop", old, new, {"users": config}, None, Decision("shop"))
    assert ["reveal=['mail']" in text for text in decision.revealing] == [True] * is_refused
