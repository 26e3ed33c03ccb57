"""The files of a shard: segments, journal, checkpoints and recovery; Raft is not known here.

Callers store frames, truncations and hard states of many logs. They get durable indexes and reads,
and after a restart everything that was durable.

The rules it protects: nothing counts as durable before its fdatasync has returned. Nothing at or
below the durable watermark is cut or deleted. After the disk has refused a write or a sync, the
files are not used again until the next start.
"""
