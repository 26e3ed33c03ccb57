"""Mistakes in a recovery, each with the case that shows it and words of the problem."""

from __future__ import annotations

from aegis_cluster.broker.recovery import takeovers
from aegis_cluster.broker.recovery.hanging import HangingTransactions
from aegis_cluster.cli.recover.steps import RecoveryRun
from aegis_cluster.cluster import recovery
from aegis_cluster.raft.replica import Replica
from aegis_cluster.testing.simulator.scheduler import START_MS
from aegis_cluster.wire.messages.recovery import RecoverLogs
from chaos.recovery.run import Case

CALM = Case(3, 2, 3, fate="stay", kills=False)
KILLED = Case(3, 2, 3, lag_s=0, fate="stay")
ONE_PARTITION = Case(5, 2, 3, lag_s=1.5, kills=False)


def a_restarted_node_takes_recoveries_for_done(monkeypatch):
    init, is_due = takeovers.Takeovers.__init__, takeovers.Takeovers._is_due

    def starting(self, env, *others):
        init(self, env, *others)
        self.started_ms = env.now_ms

    def wrong(self, partition, decided):
        decided_ms = decided.data_loss_ms - START_MS
        return decided_ms > self.started_ms and is_due(self, partition, decided)

    monkeypatch.setattr(takeovers.Takeovers, "__init__", starting)
    monkeypatch.setattr(takeovers.Takeovers, "_is_due", wrong)


def the_command_decides_in_two_steps(monkeypatch):
    decide = RecoveryRun._decide

    async def wrong(self, plan, request, deadline):
        if request.start is not None:
            await decide(self, plan, RecoverLogs([], request.start), deadline)
        await decide(self, plan, RecoverLogs(request.choices), deadline)

    monkeypatch.setattr(RecoveryRun, "_decide", wrong)


def ids_do_not_leap(monkeypatch):
    new_start = recovery.new_start

    def wrong(old, *arguments, **options):
        table = new_start(old, *arguments, **options)
        table.next_log_id = old.next_log_id
        return table

    monkeypatch.setattr(recovery, "new_start", wrong)


def offsets_are_given_again(monkeypatch):
    monkeypatch.setattr(takeovers, "RECOVERY_SKIP_MAX", 0)


def a_replica_that_returns_trusts_its_commits(monkeypatch):
    on_append = Replica._on_append_request

    def trusting(self, sender, request):
        is_older = request.prev_index < self.commit_index
        on_append(self, sender, request)
        if is_older and not self.damaged:
            self._acknowledge(sender, self.commit_index)

    monkeypatch.setattr(Replica, "_contradiction", lambda *_: None)
    monkeypatch.setattr(Replica, "_on_append_request", trusting)


def nobody_ends_hanging_transactions(monkeypatch):
    monkeypatch.setattr(HangingTransactions, "find_hanging", lambda _: None)


MISTAKES = [
    (a_restarted_node_takes_recoveries_for_done, KILLED, "has not gone on by itself"),
    (the_command_decides_in_two_steps, KILLED, "has not gone on by itself"),
    (ids_do_not_leap, CALM, "given twice"),
    (offsets_are_given_again, CALM, "Offset"),
    (a_replica_that_returns_trusts_its_commits, ONE_PARTITION, "beyond the log"),
    (nobody_ends_hanging_transactions, CALM._replace(lag_s=0), "not read as a whole"),
]
