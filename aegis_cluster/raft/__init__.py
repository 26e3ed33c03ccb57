"""Raft consensus as plain objects, without sockets, clocks or files.

The inputs are ticks, messages of other members, proposals and changes of links. The output is
`Effects`: what to write, what to send, and the commit index. This package does no I/O, reads no
clock and never sees the bytes of an entry; its caller, the shell, stores those by (index, term).

How a shell drives a `Replica`
------------------------------
Start. Call `Replica(config, me, term=, vote=, log=RaftLog(...), membership=, membership_entries=,
commit_index=, rng=random.Random(seed), damaged=)` with the state that storage recovered.
`membership` is the one in effect at the start of the log (from the manifest or snapshot),
`membership_entries` are the membership frames found in the log, committed or not. `rng` must differ
between replicas.

Each round (iteration of the shell's loop). Pass the inbox to `receive(sender, message)`, call
`propose`, `read_index` and so on, and call `tick()` if a tick is due (after a stall, pass the inbox
first and then call it *once*; missed ticks are not made up). Then, while `has_effects`, take
`effects = replica.take_effects()` and carry them out from top to bottom:

1. Stage for the disk, in this order: `durable` (term and vote), `install` (replace log and state by
   the received snapshot), `truncate_from` (drop entries from there on), `append`. The shell has the
   bytes of an appended entry under (index, term): it made them at `propose`, or received them with
   an AppendRequest. If it has no bytes for a KIND_NOOP entry, the entry is the replica's own no-op,
   and the shell makes its frame. `append` leaves out entries that were already in the log, and
   never leaves a gap.
2. `send`: pass these messages to the transport now, before any fsync. They need no disk.
3. Sync. Several effects may be in progress, and one sync may cover many.
4. When the disk work of these effects *and of all earlier ones of this replica* is done: call
   `effects_done(effects)` and send `reply`, both in the order of taking. Effects that need no
   disk (`needs_disk` is false) also wait for earlier ones. Call `effects_done` for all effects,
   even with one replica: it counts a leader's own entries and a candidate's own vote, and it can
   make new effects.
5. Apply entries up to `commit_index`, then call `applied(index)`. The index may be higher than what
   is durable *here*, because a majority of others has the entries. For the next start, store
   `replica.commit_hint` and never `commit_index`; `compact(upto)` has the same limit. Serve a read
   of `read_ready` once its index is applied; answer `read_failed` with NotLeader. `snapshots`: send
   a snapshot to that member. When the receiving shell has all of it, it passes `InstallSnapshot` to
   its replica. Call `snapshot_failed(member)` when a transfer fails or is given up; otherwise only
   a lost link starts it again.

An AppendRequest leaves the core as a range, `prev_index + 1 .. last_index`, with `entries=()`. The
sender's shell adds entries and bytes when it sends the request, in the same round. It may shorten
the range to its byte budget but must not skip entries. (For recent entries the core knows the sizes
and keeps to `append_bytes_max`; only members that are far behind get a long range.) If storage no
longer has the range, the shell drops the request, and the core asks again. The receiver's shell
reads the entries from the raw frames, checks them, stores the bytes by (index, term), and passes
the request with its `entries` to `receive`. A request without entries is valid too. One entry may
stand for a run of committed ones whose bytes are gone (`Entry.skipped`), and may then end after the
range; the receiver's shell stores only the part that its log lacks.

Links. Call `link_lost(member)` when the connection to its shard breaks, or that shard is silent for
too long, after passing on the messages that it delivered. Quiet (idle) logs send nothing, so only
this shows that a leader died or is stuck. Call `link_up(member)` when there is a new connection, or
the shard is heard again. Both are hints, as is the argument of `tick`: wrong ones cost time, not
safety.

Leading. Compare `role`, `term` and `leader` before and after a round to see changes; drop state
derived from uncommitted entries when `truncate_from` is set or the role changes. `serving` means
that a leader may answer, because its own no-op is committed and applied. To stop gracefully, call
`transfer_leadership()` and continue until `role` is no longer leader or `transferring` is false.
`propose` raises NotLeader (also while transferring) or Throttled; in both cases nothing was
appended. While `relies_on_few` (entries went only to a bare majority) holds for longer than a
commit should take, call `hurry()` (only with `lazy_entries`; a tick does it too). If `damaged`
becomes true, alert the operator: the replica has lost entries that it had acknowledged. It does not
vote or acknowledge until the shell has restored them from others and opened a new replica.

Recovery. After a majority is lost for good, call `take_over` on the most complete replica, and
`fence` on the others, with a term that is `TERM_LEAP` above theirs.

A `quiet` replica needs no ticks; any other input wakes it. Drive a replica from one loop, and never
from inside one of its own calls.
"""
