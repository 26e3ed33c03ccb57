"""Members of a share group join, acquire records, acknowledge them and leave.

Each broker chooses its assignments and how much one fetch gets. So all members read all partitions,
and a step fetches until it has what it wants, or there is no more.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from aegis_cluster.kafka.messages import groups
from aegis_cluster.kafka.messages import share as wire
from aegis_cluster.kafka.messages import topics as admin
from aegis_cluster.kafka.share import settings
from aegis_cluster.kafka.share.acknowledging import ACCEPT, GAP, REJECT, RELEASE, RENEW
from aegis_cluster.kafka.share.acquiring import RECORD_LIMIT
from chaos.kafka import batches, topics
from chaos.kafka.answers import code_name, plain
from chaos.kafka.sessions import offsets, transactions
from chaos.kafka.share_member import GROUP, ShareMember, acquired_in, configure

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from chaos.kafka.pair import Broker, Pair

STEPS: Final = 40
ALL: Final = 500
_WAIT_MS: Final = 100
_FROM_GROUP: Final = 8
_RENEWAL: Final = {"is_renew_ack": True, "max_records": 0, "max_bytes": 0, "min_bytes": 0}


def _codes(response: Any) -> Any:
    """The codes of a fetch or an acknowledgement that are errors."""
    return {"error_code": code_name(response.error_code)} | {
        f"{row.partition_index}": code_name(code)
        for topic in response.responses
        for row in topic.partitions
        if (code := row.error_code or getattr(row, "acknowledge_error_code", 0))
    }


class Member:
    """One member on both brokers. held: the partitions and offsets of its records."""

    def __init__(self, pair: Pair, name: str) -> None:
        self.name = name
        self.held: set[tuple[int, int]] = set()
        self.at = {
            broker: ShareMember(partial(broker.ask, client=name), pair.name, name)
            for broker in pair.brokers
        }


class Group:
    """A group on both brokers. is_plain: it has one partition and no transactions, so both choose
    the same records for a fetch with a limit."""

    def __init__(self, pair: Pair, partitions: int, *, is_plain: bool) -> None:
        self._pair, self._draw = pair, pair.random
        self._partitions, self._is_plain = partitions, is_plain
        self._members: list[Member] = []
        self._joins = 0
        self._ids: dict[Broker, bytes] = {}

    def _take(self, member: Member, step: str, call: Callable[[ShareMember], Any]) -> Any:
        return self._pair.change(f"{member.name} {step}", lambda broker: call(member.at[broker]))

    # ---- members

    def join(self) -> None:
        pair, self._joins = self._pair, self._joins + 1
        member = Member(pair, f"member-{self._joins}")
        self._take(member, "joins", lambda at: code_name(at.beat([pair.name]).error_code))
        self._members.append(member)

        def assigned(broker: Broker) -> Any:
            codes = {each.at[broker].beat().error_code for each in self._members}
            owned = {key for each in self._members for key in each.at[broker].partitions}
            for topic, _ in owned:
                self._ids[broker] = topic
            return {"codes": codes, "partitions": sorted({number for _, number in owned})}

        everything = list(range(self._partitions))
        pair.read("heartbeats", assigned, lambda answer: answer["partitions"] == everything)
        self.fetch(member)

    def leave(self) -> None:
        if self._members:
            member = self._draw.choice(self._members)
            self._take(member, "closes", lambda at: _codes(at.acknowledge(share_session_epoch=-1)))
            self._take(member, "leaves", lambda at: code_name(at.beat(member_epoch=-1).error_code))
            self._members.remove(member)

    def beat_wrongly(self) -> None:
        wrong: list[dict[str, Any]] = [
            {"member_epoch": -2},
            {"group_id": ""},
            {"member_id": ""},
            {"rack_id": ""},
            {"subscribed_topic_names": None},
            {"subscribed_topic_names": []},
        ]
        wrong += [{"member_id": member.name, "member_epoch": 1_000} for member in self._members]
        wrong += [{"member_epoch": 1}, {"member_epoch": -1}] * bool(self._members)
        changes, names = self._draw.choice(wrong), [self._pair.name]
        self._take(
            Member(self._pair, "stranger"),
            f"beats with {changes}",
            lambda at: code_name(at.beat(names, **changes).error_code),
        )

    def describe(self) -> None:
        def described(broker: Broker) -> Any:
            (group,) = broker.ask(wire.ShareGroupDescribeRequest([self._pair.name])).groups
            answer = plain(group, "group_epoch", "assignment_epoch", "member_epoch", "assignment")
            answer["members"].sort(key=lambda member: member["member_id"])
            return answer

        self._pair.read("describe the share group", described)

    def join_as_consumer(self) -> None:
        name = self._pair.name
        request = groups.ConsumerGroupHeartbeatRequest(name, "c", 0, None, None, 1, [name])
        request.topic_partitions = []
        self._pair.change("a consumer joins", lambda b: code_name(b.ask(request).error_code))

    # ---- records

    def write(self) -> None:
        draw, pair = self._draw, self._pair
        batch = batches.built(batches.drawn(draw, topics.now_ms()), draw.choice(batches.CODECS))
        number = draw.randrange(self._partitions)
        pair.change(f"write to {number}", lambda b: topics.produce(b, pair.name, number, batch, 9))

    def fetch(self, member: Member | None = None) -> None:
        if not self._members:
            return
        member = member or self._draw.choice(self._members)
        count = self._draw.choice((1, 2, 5, ALL)) if self._is_plain else ALL
        mode = RECORD_LIMIT if count < ALL else self._draw.randrange(2)

        def fetched(broker: Broker) -> Any:
            at, topic, records = member.at[broker], self._ids[broker], list[Any]()
            at.partitions = [(topic, number) for number in range(self._partitions)]
            gaps: dict[tuple[bytes, int], dict[int, int]] = {}
            empty = 0
            while len(records) < count and empty < 2:
                most, wait_ms = count - len(records), _WAIT_MS * (1 if at.session_epoch else 10)
                answer = at.fetch(
                    gaps, max_records=most, share_acquire_mode=mode, max_wait_ms=wait_ms
                )
                if _codes(answer) != {"error_code": "NONE"}:
                    return _codes(answer)
                gaps, empty = {}, empty + 1
                for row in (row for each in answer.responses for row in each.partitions):
                    for offset, deliveries, value in acquired_in(row):
                        empty = 0
                        if value is None:
                            gaps.setdefault((topic, row.partition_index), {})[offset] = GAP
                        else:
                            records.append((row.partition_index, offset, deliveries, value))
            return {"records": sorted(records)}

        answer = self._pair.change(f"{member.name} fetches {count} in mode {mode}", fetched)
        member.held |= {record[:2] for record in answer.get("records", ())}

    def acknowledge(self) -> None:
        holders = [member for member in self._members if member.held]
        if not holders:
            return
        draw, member = self._draw, self._draw.choice(holders)
        kinds = draw.choice(([ACCEPT], [RELEASE], [RELEASE], [ACCEPT, RELEASE, REJECT, RENEW]))
        some = draw.sample(sorted(member.held), draw.randint(1, len(member.held)))
        said = {record: draw.choice(kinds) for record in sorted(some)}
        others = sorted(record for each in holders if each is not member for record in each.held)
        if others and draw.random() < 0.2:
            said[draw.choice(others)] = ACCEPT
        codes = self._say(member, said, in_fetch=draw.random() < 0.3)
        member.held -= {key for key in said if said[key] != RENEW and f"{key[0]}" not in codes}

    def _say(self, member: Member, said: Mapping[tuple[int, int], int], *, in_fetch: bool) -> Any:
        renews = RENEW in said.values()

        def send(broker: Broker) -> Any:
            rows: dict[tuple[bytes, int], dict[int, int]] = {}
            for (number, offset), kind in said.items():
                rows.setdefault((self._ids[broker], number), {})[offset] = kind
            if in_fetch:
                return _codes(member.at[broker].fetch(rows, **_RENEWAL | {"is_renew_ack": renews}))
            return _codes(member.at[broker].acknowledge(rows, is_renew_ack=renews))

        return self._pair.change(f"{member.name} says {dict(said)}, in a fetch: {in_fetch}", send)

    def ask_wrongly(self) -> None:
        if not self._members:
            return
        member = self._draw.choice(self._members)
        wrong: list[dict[str, Any]] = [
            {"share_session_epoch": 1_000},
            {"member_id": "stranger"},
            {"member_id": "stranger", "share_session_epoch": -1},
            {"member_id": ""},
        ]
        changes = self._draw.choice(wrong)
        if self._draw.random() < 0.5:
            changes = self._draw.choice((changes, {"is_renew_ack": True}))
            self._take(member, f"fetches with {changes}", lambda at: _codes(at.fetch(**changes)))
        else:
            changes = self._draw.choice((changes, {"share_session_epoch": 0}))
            self._take(member, f"says {changes}", lambda at: _codes(at.acknowledge(**changes)))

    # ---- offsets

    def describe_offsets(self, number: int) -> None:
        """Kafka shows what it has stored last, so this is compared only after a tool's change."""
        name = self._pair.name
        asked = [wire.AskedShareGroup(name, [wire.AskedShareTopic(name, [number])])]
        request = wire.DescribeShareGroupOffsetsRequest(asked)
        self._pair.read(
            f"describe the share offset of {number}",
            lambda broker: plain(broker.ask(request).groups[0], "topic_id", "leader_epoch"),
        )

    def move_offsets(self) -> None:
        name, number = self._pair.name, self._draw.choice((0, 0, self._partitions - 1, 9))
        end = topics.look_up(self._pair, name, number % self._partitions, topics.LATEST)["offset"]
        start = wire.ShareStart(number, self._draw.randint(0, end))
        request = wire.AlterShareGroupOffsetsRequest(name, [wire.ShareStartsOfTopic(name, [start])])
        self._pair.change(f"move {start}", lambda broker: plain(broker.ask(request), "topic_id"))
        if not self._members and number < self._partitions:
            self.describe_offsets(number)

    def delete_offsets(self) -> None:
        name = self._pair.name
        named = [wire.NamedShareTopic(self._draw.choice((name, name, "missing")))]
        request = wire.DeleteShareGroupOffsetsRequest(name, named)
        self._pair.change(f"delete {named}", lambda b: plain(b.ask(request), "topic_id"))
        if not self._members and named[0].topic_name == name:
            self.describe_offsets(0)

    def use_tool(self) -> None:
        delete_group = partial(offsets.delete_group, self._pair)
        self._draw.choice((self.move_offsets, self.delete_offsets, delete_group))()
        self.describe()

    def disturb(self) -> None:
        """Use a tool that the members keep out."""
        if self._members:
            self.use_tool()

    def end(self) -> None:
        """Kafka's partitions may keep their state after a tool's change, so none is read again."""
        while self._members:
            self.leave()
        self.use_tool()


def _configure(pair: Pair, configs: Mapping[str, str | None]) -> None:
    request = configure(pair.name, configs)
    pair.change(f"give the group {configs}", lambda broker: plain(broker.ask(request)))
    asked = admin.DescribeConfigsRequest([admin.DescribeConfigsResource(GROUP, pair.name, None)])

    def described(broker: Broker) -> Any:
        rows = broker.ask(asked).results[0].configs
        return {row.name: row.value for row in rows if row.config_source == _FROM_GROUP}

    pair.read("describe the group's configs", described)


def play(pair: Pair) -> None:
    draw = pair.random
    is_plain = draw.random() < 0.5
    partitions = 1 if is_plain else 2
    topics.create(pair, pair.name, partitions, {})
    offsets.find_coordinator(pair)
    wrong = {settings.START: "none", settings.ISOLATION: "any", settings.LOCK_MS: "1", "other": "1"}
    _configure(pair, dict([draw.choice(list(wrong.items()))]))
    _configure(
        pair,
        {
            settings.START: draw.choice(("earliest", "earliest", "by_duration:PT1H", None)),
            settings.ISOLATION: draw.choice(("read_committed", "read_committed", None)),
            settings.LOCK_MS: "60000",
            settings.DELIVERIES: draw.choice(("2", "3", None)),
        },
    )
    group = Group(pair, partitions, is_plain=is_plain)
    group.write()
    if draw.random() < 0.3:
        group.move_offsets()
    group.join()
    steps: dict[Callable[[], object], float] = {
        group.write: 8,
        group.fetch: 10,
        group.acknowledge: 10,
        group.join: 2,
        group.leave: 1,
        group.beat_wrongly: 1,
        group.ask_wrongly: 2,
        group.describe: 1,
        group.join_as_consumer: 0.5,
        group.disturb: 1,
        partial(offsets.list_group, pair): 0.5,
    }
    for producer in [] if is_plain else transactions.producers_of(pair, 1):
        for number in range(partitions):
            steps[partial(producer.write, number, batches.drawn(draw, topics.now_ms()))] = 2
        steps[producer.end] = 3
    pair.take(STEPS, steps)
    group.end()
