"""Delayed messages; see docs/internals/design/topics.md#delayed-messages.

    client ──▶ a partition of `__later+` ──index──▶ timetable ──due──▶ outbox batch ──▶ the topic

`__later+` is the internal topic that holds them, and a timetable is its SQLite index by due time.
`commands` has what these logs hold, and `clock` the time by which messages wait. Every replica
keeps a `timetable` on disk. The leader's `scheduler` carries out what `planning` decides, and the
leader of the topic's partition takes each outbox batch once (`arrivals`). `requests` connects them.
"""
