"""`aegis acl`: rules, ready-made sets of them, their mode, and the audit topic."""
