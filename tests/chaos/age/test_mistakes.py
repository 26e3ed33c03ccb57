"""Each checker of old age finds the mistakes that are planted for it."""

from __future__ import annotations

import re

import pytest

from chaos.age import absences, kafka_users, long_lived, outages, short_lived
from chaos.age.findings import CHECKERS
from chaos.age.plan import Plan
from chaos.age.run import run_seed
from tests.chaos.age import mistakes as planted
from tests.planted import find, shared

pytestmark = [pytest.mark.mistakes, pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run_seed = shared(run_seed)

READER = Plan(nodes=1, residents=(long_lived.Resident,))
TOPICS = Plan(nodes=1, visitors=(short_lived.topic,))

MISTAKES = [
    (
        planted.a_reader_gives_up_after_an_hour,
        Plan(nodes=1, residents=(long_lived.Resident,), outages={5: outages.no_network}),
        "alive: reader has ended, in no_network: Unavailable: No leader for an hour",
    ),
    (
        planted.the_pause_of_a_reader_overflows,
        Plan(residents=(long_lived.Resident,), outages={0: outages.lived_outage}),
        "alive: reader has ended, in lived_outage: .*OverflowError",
    ),
    (
        planted.a_queue_holds_nothing,
        Plan(nodes=1, absences=(absences.Absence,)),
        "vanished: the job that no worker has seen does not come back",
    ),
    (
        planted.a_worker_gives_up_in_an_outage,
        Plan(nodes=1, residents=(long_lived.Worker,), outages={5: outages.no_network}),
        "alive: worker has ended, in no_network",
    ),
    (
        planted.the_queues_of_deleted_topics_stay,
        Plan(nodes=1, visitors=(short_lived.queue_of_a_topic,)),
        "memory: node 1: SubscriptionTable.subscriptions",
    ),
    (
        planted.delays_stand_still_with_their_coordinator,
        Plan(nodes=1, absences=(absences.PutOff,)),
        "vanished: the job that was put off beyond its retention does not come back",
    ),
    (
        planted.making_room_needs_room,
        Plan(residents=(long_lived.Resident,), outages={1: outages.no_free_byte}),
        "alive: node . dies in a loop, in no_free_byte: .*No space left on device",
    ),
    (
        planted.files_are_never_closed_for_others,
        Plan(residents=(long_lived.Resident,), outages={1: outages.few_descriptors}),
        "alive: node . dies in a loop, in few_descriptors: .*Too many open files",
    ),
    (planted.expired_segments_stay_on_the_disk, READER, "disk: node 1: bytes of segments of news"),
    (
        planted.tombstones_never_expire,
        Plan(nodes=1, residents=(long_lived.Table,)),
        "disk: cluster: records of prices",
    ),
    (
        planted.a_compacted_topic_grows_with_every_write,
        Plan(nodes=1, residents=(long_lived.Table,)),
        "disk: node 1: bytes of segments of prices",
    ),
    (planted.the_files_of_deleted_topics_stay, TOPICS, "files: node 1: .*/removed/"),
    (planted.removed_segments_stay_open, READER, "descriptors: node 1: segments of news"),
    (planted.each_reader_leaves_a_connection, TOPICS, "descriptors: host: sockets"),
    (
        planted.transactional_ids_are_never_forgotten,
        Plan(nodes=1, visitors=(short_lived.producer,)),
        "memory: node 1: TransactionTable.transactions",
    ),
    (
        planted.a_group_keeps_what_it_knew_of_deleted_topics,
        Plan(nodes=1, residents=(long_lived.Member,), visitors=(short_lived.topic,)),
        "memory: node 1: StoredGroup.logs",
    ),
    (
        planted.a_producer_keeps_the_lanes_of_deleted_topics,
        TOPICS,
        "memory: host: Accumulator._partitions",
    ),
    (
        planted.a_gateway_keeps_the_leaders_of_deleted_topics,
        Plan(nodes=1, visitors=(kafka_users.kafka_producer,)),
        "memory: gateway: LeaderCache._known",
    ),
    (planted.each_reader_leaves_a_task, TOPICS, "tasks: host: .*look_for_partitions"),
]


@pytest.mark.sampled_mistakes("checker")
@pytest.mark.parametrize(
    ("mistake", "plan", "says", "checker"),
    [(*row, row[2].partition(":")[0]) for row in MISTAKES],
    ids=[row[0].__name__ for row in MISTAKES],
)
def test_a_planted_mistake_is_found(mistake, plan, says, checker):
    def is_found(seed):
        report = run_seed(seed, plan)
        is_named = any(re.match(says, problem) for problem in report.problems)
        return is_named and report.verdict is CHECKERS[checker]

    find(mistake, is_found, seeds=3)


def test_every_checker_has_a_mistake():
    assert {says.partition(":")[0] for _, _, says in MISTAKES} == set(CHECKERS)
