"""Formats and messages as bytes, with their versions. This package opens no file and no socket.

The rule it protects: every input is untrusted, and decoding it returns a value or raises one typed
error: CorruptRecord for stored data, InvalidBatch or MessageTooLarge for a client's batch,
PeerViolation for a message from a peer or client. Memory is bounded on any input, and golden files
prove that old bytes still read.

Storage and the data path need only frames and headers (`frame`, `layout`, `crc`). Clients also use
records, compression and payloads (`batch`, `records`, `compression`, `payload`).
"""
