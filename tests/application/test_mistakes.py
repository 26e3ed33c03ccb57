"""The rule can fail: mistakes are planted in results, in errors and in their advice."""

from __future__ import annotations

import pytest

from aegis_cluster.broker.groups.reports import Reports
from aegis_cluster.cdc.targets.rows import RowWriter
from aegis_cluster.errors import ConfigError
from aegis_cluster.event.projections.writer import ProjectionWriter
from aegis_cluster.security.acl import sets
from aegis_cluster.stream.deployments import layout
from aegis_cluster.stream.runtime import active_tasks, exports, state_files
from chaos.application.__main__ import main
from chaos.application.known import known_as
from chaos.application.run import Plan, run
from tests.planted import assert_found

pytestmark = [pytest.mark.mistakes, pytest.mark.usefixtures("quiet"), pytest.mark.timeout(300)]


def state_is_not_restored(patch):
    async def restore(*_):
        pass

    patch.setattr(state_files, "restore", restore)


def new_revision_keeps_the_rows(patch):
    def begin(self, *, force=False):
        with self._target.transaction() as db:
            if self._target.progress(self.projection.name) is None:
                self.projection.create(db)
            self._target.note_progress(self.projection.name, self.projection.revision, "")

    patch.setattr(ProjectionWriter, "begin", begin)


def mirror_deletes_nothing(patch):
    patch.setattr(RowWriter, "delete", lambda *_, **__: None)


def coordinator_keeps_the_first_offsets(patch):
    hear, first = Reports.hear, {}

    def hear_old(self, origin, subject, report, *rest):
        if report and report.offsets:
            report.offsets = first.setdefault(subject, tuple((n, 0) for n, _ in report.offsets))
        hear(self, origin, subject, report, *rest)

    patch.setattr(Reports, "hear", hear_old)


def moved_keys_say(patch, text):
    """Let no state move, as if the topic had grown without a boundary."""
    patch.setattr(layout, "first_count", lambda _, count: count)
    patch.setattr(exports, "KEYED_TAGS", {})
    for module in (layout, active_tasks, state_files):
        patch.setattr(module, "keys_have_moved", lambda *_: ConfigError(text))


def error_has_no_advice(patch):
    moved_keys_say(patch, "Keys have moved.")


def advice_leads_to_a_wrong_result(patch):
    moved_keys_say(patch, "Keys have moved. Give the application another application_id.")


def advice_changes_nothing(patch):
    moved_keys_say(patch, "The group is moved there with `aegis group reset`.")


def consumers_set_lacks_its_group(patch):
    lacking = sets.PRESETS["consumer"]._replace(needs=lambda topics, *_: sets.consumer(topics))
    patch.setitem(sets.PRESETS, "consumer", lacking)


@pytest.mark.parametrize(
    ("mistake", "feature", "events", "symptom"),
    [
        (state_is_not_restored, "totals", "compaction", "lacks old"),
        (new_revision_keeps_the_rows, "projection", "new_version", "repeats old"),
        (mirror_deletes_nothing, "mirror", "", "keeps new"),
        pytest.param(
            coordinator_keeps_the_first_offsets,
            "monitoring",
            "",
            "alters",
            marks=pytest.mark.release,
        ),
        (error_has_no_advice, "totals", "more_partitions", "stops, and it gives no advice"),
        (advice_leads_to_a_wrong_result, "totals", "more_partitions new_machine", "lacks"),
        (
            advice_changes_nothing,
            "totals",
            "more_partitions",
            "stops, and its advice does not help",
        ),
    ],
)
def test_a_planted_mistake_is_found(mistake, feature, events, symptom):
    def findings():
        found = run(Plan(0, tuple(events.split()), (feature,))).findings
        if found:
            (finding,) = found
            assert finding.symptom.startswith(symptom)
            assert known_as(finding) is None
        return found

    assert_found(mistake, findings)


def test_acls_are_enforced_and_the_command_of_a_refusal_is_pasted(monkeypatch):
    consumers_set_lacks_its_group(monkeypatch)
    lines = []
    assert run(Plan(0, ("acls", "new_machine"), ("group",)), lines.append).findings == []
    assert any("group stops with Forbidden" in line for line in lines)


@pytest.mark.release
def test_the_command_shrinks_a_failure(monkeypatch, capsys):
    state_is_not_restored(monkeypatch)
    events = ["acls", "new_machine", "migration"]
    assert main(["--seed", "0", "--events", *events, "--features", "group", "totals"]) == 1
    assert "--seed 0 --events new_machine --features totals\n" in capsys.readouterr().out
