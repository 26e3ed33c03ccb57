"""Grants: what an administrator has asked for, such as a preset, and the ACLs that follow from it.

Each of them allows one `Permission`,
an operation on a resource. Grants may share ACLs. So the cluster records the presets, and the
single ACLs that overlap with one. The rule it protects: removing a preset leaves the ACLs that
another grant needs.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from aegis_cluster.ids import CDC_TOPIC_PREFIX
from aegis_cluster.limits import GRANT_BYTES_MAX
from aegis_cluster.security.acl import sets
from aegis_cluster.security.acl.model import (
    ANY,
    Effect,
    Kind,
    Operation,
    Permission,
    Rule,
    name_and_pattern,
    principal_of,
    user_of,
)

_SUBJECT_ENDING: Final = re.compile(r"-(key|value)$")
_SIGNS: Final = {
    (Operation.WRITE, Kind.SUBJECT): "producer",
    (Operation.READ, Kind.TOPIC): "consumer",
}
"""The permissions that indicate a producer or consumer preset."""


class Grant(NamedTuple):
    """One preset or ACL of a user, in the options of `aegis acl add`.

    option: a key of `sets.PRESETS`, or an `Effect`.
    value: that of this option, such as an application or an operation.
    resources: the further options with their values, sorted.
    """

    user: str
    option: str
    value: str = ""
    resources: tuple[tuple[str, str], ...] = ()
    host: str = ANY

    @classmethod
    def of(cls, rule: Rule) -> Grant:
        """Return the grant of just this ACL."""
        user = user_of(rule.principal) or ""
        resource = (str(rule.kind), rule.written_name)
        return cls(user, str(rule.effect), str(rule.operation), (resource,), rule.host)

    @property
    def is_preset(self) -> bool:
        return self.option not in (Effect.ALLOW, Effect.DENY)

    @property
    def can_be_recorded(self) -> bool:
        try:
            return len(repr(self).encode()) <= GRANT_BYTES_MAX and bool(self.rules())
        except ValueError:
            return False

    def rules(self) -> list[Rule]:
        if not self.is_preset:
            needs = [
                Permission(Operation(self.value), Kind(kind), name) for kind, name in self.resources
            ]
        elif preset := sets.PRESETS.get(self.option):
            named = [self.value] if preset.metavar else []
            needs = preset.needs(*named, *map(self.names, preset.resources))
        else:  # a later release has recorded it
            needs = []
        return list(map(self._rule, needs))

    def former_rules(self) -> list[Rule]:
        """Return the further ACLs that this preset has in release 0.3."""
        wide = Permission(Operation.WRITE, Kind.TRANSACTIONAL_ID, f"{self.value}-{ANY}")
        return [self._rule(wide)] if self.option == "processor" else []

    def _rule(self, need: Permission) -> Rule:
        effect = Effect.DENY if self.option == Effect.DENY else Effect.ALLOW
        what = need.operation, need.kind, *name_and_pattern(need.name)
        return Rule(principal_of(self.user), effect, *what, self.host)

    def names(self, option: str) -> list[str]:
        return [name for each, name in self.resources if each == option]

    def __str__(self) -> str:
        options = [(self.option, self.value), *self.resources]
        words = []
        for option, value in options + [("host", self.host)] * (self.host != ANY):
            words += [flag_of(option), value] if value and option != "cluster" else [f"--{option}"]
        return shlex.join(words)

    def command(self, verb: str = "add") -> str:
        return f"aegis acl {verb} --user {shlex.quote(self.user)} {self}"


def flag_of(option: str) -> str:
    return f"--{option}".replace("_", "-")


def by_rule(grants: Iterable[Grant]) -> dict[Rule, Grant]:
    """Return the ACLs of some grants in order, each with a grant that needs it."""
    return {rule: grant for grant in grants for rule in grant.rules()}


def in_force(recorded: Iterable[Grant], rules: Collection[Rule]) -> set[Grant]:
    """Return the grants of which an ACL is left. Kafka's tools remove ACLs, but no records."""
    return {grant for grant in recorded if any(rule in rules for rule in grant.rules())}


def to_record(
    added: Collection[Grant], recorded: Collection[Grant], rules: Collection[Rule]
) -> set[Grant]:
    """Return the grants to record with these.

    recorded, rules: the user's, before the change.
    """
    needed = by_rule(recorded)
    new = {grant for grant in added if grant.is_preset or needed.keys() & grant.rules()}
    recognized = _recognized({*rules} - needed.keys(), ())
    for wanted in (grant.rules() for grant in added if grant.is_preset):
        # A preset whose ACLs all exist is being repeated. Otherwise they are another grant's.
        if any(rule not in rules and not _is_recent(rule) for rule in wanted):
            shared = [rule for rule in wanted if rule in rules and rule not in needed]
            new.update(recognized.get(rule) or Grant.of(rule) for rule in shared)
    # A preset with too many resources for one record gets one for each.
    long = {grant for grant in new if not grant.can_be_recorded}
    return new - long | {part for grant in long for part in _parts(grant)}


def _is_recent(rule: Rule) -> bool:
    """Whether a preset of release 0.3 may lack this ACL."""
    reads_control_topic = rule.operation is Operation.READ and rule.name.startswith(
        CDC_TOPIC_PREFIX
    )
    return reads_control_topic or rule.kind is Kind.TRANSACTIONAL_ID


def _parts(grant: Grant) -> list[Grant]:
    topics = [each for each in grant.resources if each[0] == "topic"]
    others = [each for each in grant.resources if each[0] != "topic"]
    return [grant._replace(resources=tuple(sorted([each, *topics]))) for each in others]


class Removal(NamedTuple):
    """The removal of a preset.

    gone: the ACLs to remove.
    needed: those of the other grants.
    left: the grants to record.
    """

    gone: list[Rule]
    needed: dict[Rule, Grant]
    left: set[Grant]


def removal(
    asked: Collection[Grant], recorded: Collection[Grant], rules: Collection[Rule]
) -> Removal:
    """Plan to remove some grants of a user. An ACL that is named singly goes in any case."""
    left = {*recorded} - {*asked}
    for grant in asked:
        if grant not in recorded:
            left = {rest for other in left if (rest := _without(other, grant))}
    named = by_rule(asked) | {rule: grant for grant in asked for rule in grant.former_rules()}
    needed = _recognized({*rules} - by_rule(recorded).keys(), named)
    needed |= {rule: grant for grant in left for rule in grant.former_rules()}
    needed |= by_rule(sorted(left))
    gone = [r for r, grant in named.items() if r in rules and not (grant.is_preset and r in needed)]
    return Removal(gone, needed, left)


def _without(grant: Grant, removed: Grant) -> Grant | None:
    """Return what is left of a preset that is removed with more or with fewer resources."""
    has = {*grant.resources}
    named = {*removed.resources}
    if grant._replace(resources=removed.resources) != removed or (has - named and named - has):
        return grant
    shortened = {option for option, _ in has - named} & {option for option, _ in named}
    rest = (each for each in grant.resources if each not in named or each[0] not in shortened)
    return grant._replace(resources=tuple(rest)) if shortened else None


def _recognized(rules: set[Rule], leaving: Iterable[Rule]) -> dict[Rule, Grant]:
    """Find whole producer and consumer presets among ACLs without a record, as release 0.3 has left
    them.

    leaving: these ACLs are no sign of a preset.
    """
    found = set()
    for sign in rules.difference(leaving):
        if job := _SIGNS.get((sign.operation, sign.kind)):
            topic = sign.written_name
            topic = _SUBJECT_ENDING.sub("", topic) if sign.kind is Kind.SUBJECT else topic
            found.add(Grant.of(sign)._replace(option=job, value="", resources=(("topic", topic),)))
    return by_rule(sorted(grant for grant in found if rules.issuperset(grant.rules())))
