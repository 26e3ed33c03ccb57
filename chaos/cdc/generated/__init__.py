"""Generates schemas, settings, DDL and transactions from a seed, and compares feed and tables.

A run sends statements to a real server while a connector captures it, is killed, and stays away.
Several times in a run, the feed is applied in order and must equal the tables as a plain SELECT
reads them. The connector may stop instead, but only if the run has given it a cause.

`statements` chooses the moves of a run, and `mysql`, `postgres` and `sqlite` have the moves and the
SELECT of each database. `capture` runs and kills the connector, `trial` plays one run, and
`comparison` names the keys that differ.

The rule it protects: what the feed should have is never asked of the code that is judged.
"""
