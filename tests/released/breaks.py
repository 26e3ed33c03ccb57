"""Where today's program differs on purpose from the manual of the previous release.

Each entry is the beginning of a finding of `test_public` or `test_defaults`, and has its upgrade
step in the changelog.
"""

BREAKS = (
    # Older releases
    "aegis subscription",
    "subscription ",
    "cluster recover --dry-run --json.json.finalizes",
    "partition recover pair/0 pair/1 pair/2 --dry-run --json.json.finalizes",
    # Security and operation
    "aegis acl disable",
    "acl disable ",
    "aegis cluster replicate",
    "cluster replicate ",
    "aegis cluster recover --skip-offsets",
    "aegis partition recover --skip-offsets",
)


def unplanned(findings) -> list[str]:
    return [finding for finding in findings if not finding.startswith(BREAKS)]
