"""Compares a feed, and its mirrors, with the live tables, while the application goes on writing.

The idea: a table is read between two *checkpoints*, at which the change feed has all that the
database had committed. A row that was read is right if the feed had it at some moment between the
two. So rows in flight are settled by the order of the log, and never by waiting.

- `verification` does the steps, by the options in `config`: a `comparison`, whose `verdicts` make a
  `report`, and perhaps a `repair`.
- `probe` reads the tables, `feed_rows` replays the feed, and `mirror_rows` reads a mirror. Their
  rows meet in a temporary file (`spill`).
- In the connector, `checkpoints` finds these points between its batches, and `resend` sends rows
  again. `requests` carries both to a connector in another process.
- `holds` stops a feed at the commit of a snapshot, for the verification of views.
- `schedule` lets a connector verify its feed regularly.
"""
