"""Tiered topics under faults, and mistakes that their checker must find."""

import pytest

from aegis_cluster.broker.tiering import cleanup, writer
from aegis_cluster.testing.report import Verdict
from chaos import tiering
from tests.planted import find, shared

pytestmark = [pytest.mark.usefixtures("quiet"), pytest.mark.timeout(600)]

run = shared(tiering.run_seed)


@pytest.mark.simulation
@pytest.mark.parametrize("seed", [1, 2, 4, 7])
def test_each_acknowledged_record_is_read_and_no_object_is_leaked(seed):
    report = run(seed)
    assert report.verdict is Verdict.OK, report.problems
    assert report.counts["objects"] > 10


def uploads_are_not_read_back(patch):
    patch.setattr(writer, "write_verified", lambda name, data, archive: archive.write(name, data))


def objects_lack_their_aborted_transactions(patch):
    patch.setattr(writer, "aborted_between", lambda *_: [])


def objects_in_pages_count_as_unlisted(patch):
    patch.setattr(cleanup, "_with_contents", lambda objects, _: objects)


def objects_of_earlier_leaders_stay(patch):
    def own_only(names, history):
        return [name for name in names if cleanup.author_of(name).term == history.term], []

    patch.setattr(cleanup, "split_by_history", own_only)


def folders_of_deleted_topics_stay(patch):
    patch.setattr(cleanup, "delete_folders", lambda *_: None)


@pytest.mark.mistakes
@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (uploads_are_not_read_back, "is cut off"),
        (objects_lack_their_aborted_transactions, "the aborted record"),
        (objects_in_pages_count_as_unlisted, "the listed object"),
        (objects_of_earlier_leaders_stay, "are leaked"),
        (folders_of_deleted_topics_stay, "are leaked"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_a_planted_mistake_is_found(mistake, words):
    find(mistake, lambda seed: any(words in problem for problem in run(seed).problems))
