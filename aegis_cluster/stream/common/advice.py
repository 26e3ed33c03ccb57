"""Sentences that several errors of processors end with."""

from typing import Final

RESET_CAVEAT: Final = (
    "State and rows that came from expired records cannot be computed again; with --dry-run, the"
    " reset shows what would be lost."
)
DRAIN_ADVICE: Final = (
    "Run the previous version until it has processed all records, and stop it: `aegis stream run"
    " MODULE:PROCESSOR --until-end` does that, also on a busy topic."
)
