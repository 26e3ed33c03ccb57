"""Compares connectors and the readers of feeds with the definitions that earlier starts stored.

- `selections`: the stored form of a `CDCConfig`, and how two of them differ.
- `decision`: decides which tables an edited connector reads again. `connector` carries that out.
- `erasure`: removes the history that has newly hidden values.
- `groups`: the definitions of readers that keep their positions in a consumer group, which are
  `subscriptions` and `publishers`.

The definitions are messages in the feed's control topic. That of a mirror is the list of names
under which its target stores offsets (`mirror.plan`).
"""
