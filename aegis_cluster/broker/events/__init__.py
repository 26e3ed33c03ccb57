"""The event store's part of a shard: conditional appends to streams, and reads of streams.

An append names its streams, the version expected of each, and one batch. Each stored frame has an
annotation with the streams and versions that it holds. `table` decides on appends, `committed`
keeps the versions of streams on disk, `sequencer` orders appends, `stream_index` finds the frames
of a stream, and `requests` handles the clients' requests.

This code never decodes a batch. It never trusts the index either, but compares what it reads with
the frames.
"""
