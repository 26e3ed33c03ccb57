"""How nodes with empty disks become a cluster; see docs/internals/design/cluster.md."""
