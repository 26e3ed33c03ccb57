"""A set of ACLs, and the decision by them. Every listener of the cluster calls `decide`.

The rules it protects are Kafka's: nothing is allowed without a rule, and a rule that denies wins
over all that allow. A decision costs the same however many rules are about other users or names.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from aegis_cluster.basics.topic_roles import role_by_name
from aegis_cluster.security.acl.model import (
    ADMINISTER,
    ANY,
    EVERYBODY,
    Effect,
    Kind,
    Operation,
    Pattern,
    Permission,
    plain_host,
    principal_of,
    user_of,
)

if TYPE_CHECKING:
    from aegis_cluster.security.acl.model import Caller, Rule

IMPLIED_BY: Final = {
    Operation.DESCRIBE: (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER),
    Operation.DESCRIBE_CONFIGS: (Operation.ALTER_CONFIGS,),
}
"""A rule that allows one of these allows the key, too. Rules that deny imply nothing."""


class AclDecision(NamedTuple):
    """An ACL decision.

    rule: the one that decides; None: no rule allows it, or the caller is trusted.
    """

    is_allowed: bool
    rule: Rule | None = None


class _Named:
    """The rules of one principal for one kind, by their names."""

    def __init__(self) -> None:
        self.rules: dict[tuple[Pattern, str], dict[Rule, str]] = {}
        """The rules, each with the plain spelling of its host."""
        self.lengths: Counter[int] = Counter()
        """The lengths of the prefixes."""


class RuleSet:
    """Rules, with an index by principal, kind and name."""

    def __init__(self, rules: Iterable[Rule] = ()) -> None:
        self._all: dict[Rule, None] = {}
        self._index: dict[tuple[str, Kind], _Named] = {}
        self._hosts: Counter[str] = Counter()
        self.change(rules, ())

    def __len__(self) -> int:
        return len(self._all)

    def __iter__(self) -> Iterator[Rule]:
        return iter(self._all)

    def __contains__(self, rule: Rule) -> bool:
        return rule in self._all

    def change(self, added: Iterable[Rule], removed: Iterable[Rule]) -> None:
        """Remove some rules, then add others. Those that are as wanted already are passed over."""
        for rule in removed:
            if rule in self._all:
                self._remove(rule)
        for rule in added:
            if rule not in self._all:
                self._add(rule)

    def _add(self, rule: Rule) -> None:
        self._all[rule] = None
        named = self._index.get((rule.principal, rule.kind))
        if named is None:
            named = self._index[rule.principal, rule.kind] = _Named()
        host = ANY if rule.host == ANY else plain_host(rule.host)
        named.rules.setdefault((rule.pattern, rule.name), {})[rule] = host
        self._hosts[host] += 1
        if rule.pattern is Pattern.PREFIXED:
            named.lengths[len(rule.name)] += 1

    def _remove(self, rule: Rule) -> None:
        del self._all[rule]
        named = self._index[rule.principal, rule.kind]
        key = (rule.pattern, rule.name)
        host = named.rules[key].pop(rule)
        self._hosts[host] -= 1
        if not self._hosts[host]:
            del self._hosts[host]
        if rule.pattern is Pattern.PREFIXED:
            named.lengths -= Counter([len(rule.name)])
        if not named.rules[key]:
            del named.rules[key]
        if not named.rules:
            del self._index[rule.principal, rule.kind]

    def names_host(self, host: str) -> bool:
        """Whether a rule is for this host alone. All other hosts get the same decisions."""
        return host in self._hosts

    def allows_something(self, user: str) -> bool:
        """Whether a rule that names this user allows anything."""
        return any(
            rule.effect is Effect.ALLOW
            for kind in Kind
            if (named := self._index.get((principal_of(user), kind))) is not None
            for rules in named.rules.values()
            for rule in rules
        )

    def users(self, kind: Kind) -> set[str]:
        """Return the users that rules of this kind name, and "*" for rules about all."""
        named = (user_of(principal) for principal, of_kind in self._index if of_kind is kind)
        return set(filter(None, named))

    def hosts_allowed(self, user: str, kind: Kind) -> set[str]:
        """Return the single hosts from which rules allow the user something of this kind."""
        return {
            host
            for principal in (principal_of(user), EVERYBODY)
            if (named := self._index.get((principal, kind))) is not None
            for rules in named.rules.values()
            for rule, host in rules.items()
            if host != ANY and rule.effect is Effect.ALLOW
        }

    def about(self, caller: Caller, kind: Kind, name: str | None) -> Iterator[Rule]:
        """Yield the caller's rules that cover a resource; None: any resource of the kind."""
        for principal in (principal_of(caller.user), EVERYBODY):
            named = self._index.get((principal, kind))
            if named is None:
                continue
            keys: Iterable[tuple[Pattern, str]] = named.rules
            if name is not None:
                keys = [(Pattern.PREFIXED, name[:n]) for n in named.lengths if n <= len(name)]
                keys += [(Pattern.LITERAL, name), (Pattern.LITERAL, ANY)]
            for key in keys:
                for rule, host in named.rules.get(key, {}).items():
                    if host in (ANY, caller.host):
                        yield rule


def decide(rules: RuleSet, caller: Caller, need: Permission) -> AclDecision:
    """Whether the rules let the caller do this. If several would decide alike, the least is named,
    so that the answer does not depend on the order in which they were added."""
    if caller.is_trusted:
        return AclDecision(True)
    exact = (need.operation, Operation.ALL)
    enough = exact + IMPLIED_BY.get(need.operation, ())
    denying = []
    allowing = []
    for rule in rules.about(caller, need.kind, need.name):
        if rule.effect is Effect.DENY and rule.operation in exact:
            denying.append(rule)
        elif rule.effect is Effect.ALLOW and rule.operation in enough:
            allowing.append(rule)
    if denying:
        return AclDecision(False, min(denying))
    if need.kind is Kind.TOPIC and role_by_name(need.name).needs_exact_acl:
        allowing = [r for r in allowing if r.pattern is Pattern.LITERAL and r.name == need.name]
        if not allowing:
            return decide(rules, caller, ADMINISTER)
    return AclDecision(bool(allowing), min(allowing, default=None))


def decide_for_any(rules: RuleSet, caller: Caller, operation: Operation, kind: Kind) -> AclDecision:
    """Whether the caller may do this to at least one resource of a kind, which need not exist."""
    if caller.is_trusted:
        return AclDecision(True)
    for rule in rules.about(caller, kind, None):
        if rule.effect is Effect.ALLOW and rule.operation in (operation, Operation.ALL):
            # No rule has a name with this ending, so only a prefix can deny all that it stands for.
            is_exact = rule.pattern is Pattern.LITERAL and rule.name != ANY
            start = rule.name if rule.pattern is Pattern.PREFIXED else ""
            name = rule.name if is_exact else f"{start}\ud800"
            decision = decide(rules, caller, Permission(operation, kind, name))
            if decision.is_allowed:
                return decision
    return AclDecision(False)
