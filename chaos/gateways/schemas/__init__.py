"""Writers of schemas, at the registries of all nodes."""
