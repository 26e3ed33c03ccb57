"""The table of requests by users, for any protocol.

A protocol lists its requests as `Case`s. For each, `rows` makes the rules of a user with no right,
of one with exactly the needs, and for each need of one with all rights but that.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from aegis_cluster.security.acl.model import Effect, Kind, Operation, Permission, Rule, principal_of
from aegis_cluster.security.acl.rules import IMPLIED_BY

USER = "tested"
OTHER = "another-name"
_KINDS = (Kind.TOPIC, Kind.GROUP, Kind.QUEUE, Kind.TRANSACTIONAL_ID, Kind.SUBJECT, Kind.CLUSTER)


def need(operation, kind, *name):
    return Permission(Operation(operation), Kind(kind), *name)


class Case(NamedTuple):
    """request: whatever the protocol sends. instead: each would do in the place of all needs.
    is_for_users: False if no rule allows it. or_last: would do in the place of the last need."""

    name: str
    request: Any
    needs: tuple[Permission, ...] = ()
    instead: tuple[Permission, ...] = ()
    is_for_users: bool = True
    or_last: Permission | None = None

    def substitutes(self, missing):
        is_last = self.or_last is not None and missing == self.needs[-1]
        return (*self.instead, *[self.or_last] * is_last)


class Row(NamedTuple):
    who: str
    rules: list[Rule]
    is_served: bool


def rows(case):
    """Yield the refused users first, so that they find everything in its place."""
    yield Row("no right", [], case.is_for_users and not case.needs)
    for missing in case.needs:
        yield Row(f"all but {missing}", _all_but(case, missing), False)
        yield Row(f"denied {missing}", _denied(case, missing), False)
    if not case.is_for_users:
        yield Row("all rights", _denied(case, None), False)
    if case.needs:
        yield Row("the exact right", [_rule(wanted) for wanted in case.needs], True)
    if case.or_last is not None:
        yield Row(f"{case.or_last}", [*map(_rule, (*case.needs[:-1], case.or_last))], True)
    for other in case.instead:
        yield Row(f"only {other}", [_rule(other)], True)


def _rule(wanted, effect=Effect.ALLOW):
    return Rule(principal_of(USER), effect, *wanted)


def _all_but(case, missing):
    names = {OTHER, *(wanted.name for wanted in case.needs if wanted.kind is not Kind.CLUSTER)}
    resources = [(kind, name) for kind in _KINDS[:-1] for name in sorted(names)]
    enough = {
        Permission(operation, *wanted[1:])
        for wanted in (missing, *case.substitutes(missing))
        for operation in (wanted.operation, *IMPLIED_BY.get(wanted.operation, ()))
    }
    return [
        _rule(Permission(operation, *resource))
        for resource in (*resources, (Kind.CLUSTER,))
        for operation in Operation
        if operation is not Operation.ALL and Permission(operation, *resource) not in enough
    ]


def _denied(case, missing):
    rules = [_rule(Permission(Operation.ALL, kind, "*")) for kind in _KINDS[:-1]]
    rules.append(_rule(Permission(Operation.ALL, Kind.CLUSTER)))
    denied = () if missing is None else (missing, *case.substitutes(missing))
    return rules + [_rule(wanted, Effect.DENY) for wanted in denied]


def wrong_rows(cases, set_rules, is_served):
    """Return a line for each row that is not as its case says.

    set_rules(added, removed) changes the rules. is_served(request) sends it as `USER`.
    """
    wrong, present = [], []
    for case in cases:
        for row in rows(case):
            if row.rules != present:
                set_rules([r for r in row.rules if r not in present], set(present) - set(row.rules))
                present = row.rules
            if is_served(case.request) != row.is_served:
                wrong.append(
                    f"{case.name} is {'refused' if row.is_served else 'served'}: {row.who}"
                )
    return wrong
