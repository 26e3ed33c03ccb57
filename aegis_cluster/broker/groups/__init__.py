"""Consumer groups: the assignment of partitions to members, and the committed offsets.

The state of each group is kept in one partition of the internal topic `__groups`, whose leader is
the group's coordinator. Members send heartbeats and commits, and get their assignments.

- `commands`: the records of the log. `table`: the state that they build up, the same on every
  replica.
- `decisions`: pure functions that decide on heartbeats and changes of topics. The assignment
  comes from `basics.assignor`, and the steps towards it from `basics.handover`.
- `hosted`: pure functions that decide on the groups whose members a gateway coordinates.
- `forgetting`: removes what groups know of deleted topics.
- `reports`, `report_requests`: what consumers of all kinds say about themselves.
- `coordinator`: turns requests and timeouts into commands. `requests`: handles the clients'
  requests.

The coordinator must never let two members hold one partition at the same time, accept a commit from
a process that no longer holds the partition, or let a late request move a committed offset back.
"""
