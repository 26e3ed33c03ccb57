"""The supervisor's decisions, without processes: restarts, giving up, and an orderly stop."""

from __future__ import annotations

import pytest

from aegis_cluster import limits
from aegis_cluster.errors import InvariantBroken
from aegis_cluster.ids import ShardId
from aegis_cluster.node.supervision import (
    EXIT_CONFIG,
    EXIT_STORAGE,
    RESTARTS,
    Phase,
    Supervision,
    exit_reason,
)

S0, S1 = ShardId(0), ShardId(1)


class Core(Supervision):
    """Records the actions that the supervisor would have to take."""

    def __init__(self, shards: int) -> None:
        self.asked: list[tuple[str, object]] = []
        super().__init__(shards, self)

    def __getattr__(self, name: str):
        name = "report" if name == "warn" else name
        if name not in ("start", "step_aside", "terminate", "kill", "report"):
            raise AttributeError(name)
        return lambda what: self.asked.append((name, what))

    def take_actions(self) -> list[tuple[str, object]]:
        taken, self.asked = self.asked, []
        return taken


def started(shards: int = 1) -> Core:
    core = Core(shards)
    core.tick(0)
    assert core.take_actions() == [("start", ShardId(number)) for number in range(shards)]
    return core


def without_reports(core: Core) -> list[tuple[str, object]]:
    return [action for action in core.take_actions() if action[0] != "report"]


def reports(core: Core) -> list[str]:
    return [str(text) for name, text in core.take_actions() if name == "report"]


@pytest.mark.parametrize(
    ("failures", "expected"),
    [(0, 100), (1, 200), (2, 400), (5, 3_200), (6, 5_000), (7, 5_000), (10_000, 5_000)],
)
def test_the_back_off_doubles_up_to_its_limit(failures: int, expected: int) -> None:
    assert round(RESTARTS.pause_s(failures) * 1_000) == expected


def test_every_shard_is_started_once_at_first() -> None:
    core = started(3)
    core.tick(10_000)
    assert core.take_actions() == []
    assert core.due_in_ms(10_000) is None


def test_a_stuck_shard_is_reported_once_and_so_is_the_end_of_that() -> None:
    core = started(2)
    for now_ms, stuck_ms in ((1_000, 0), (3_000, 2_000), (4_000, 3_000), (8_000, 0), (9_000, 0)):
        core.shard_checked(S0, 0, now_ms)
        core.shard_checked(S1, stuck_ms, now_ms)
    stuck, again = reports(core)
    assert stuck.startswith("shard 1 is stuck: its event loop has been blocked for 2 s.")
    assert again == "shard 1 works again after about 7 s"


def test_a_stuck_shard_that_is_killed_is_not_said_to_work_again() -> None:
    core = started(1)
    core.shard_checked(S0, 2_000, 3_000)
    core.exited(S0, -9, 3_500)
    core.shard_checked(S0, 0, 3_500)
    assert "SIGKILL" in reports(core)[-1]


def test_a_crashed_shard_is_restarted_after_the_back_off() -> None:
    core = started(2)
    core.exited(S1, -9, 1_000)
    assert reports(core) == [f"shard 1 {exit_reason(-9)} after 1.0 s; it starts again in 0.1 s"]
    assert core.due_in_ms(1_000) == 100
    core.tick(1_099)
    assert core.take_actions() == []
    core.tick(1_100)
    assert core.take_actions() == [("start", S1)]


def test_the_back_off_grows_with_each_crash_in_a_row() -> None:
    core = started()
    now, waits = 0, []
    for _ in range(8):
        core.exited(S0, 1, now)
        wait = core.due_in_ms(now)
        assert wait is not None
        waits.append(wait)
        now += wait
        core.tick(now)
    assert waits == [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000]


def test_a_long_run_without_a_crash_resets_the_back_off() -> None:
    core = started()
    core.exited(S0, 1, 0)
    core.tick(100)
    core.exited(S0, 1, 100 + limits.RESTART_BACKOFF_RESET_MS)
    assert core.due_in_ms(100 + limits.RESTART_BACKOFF_RESET_MS) == limits.RESTART_BACKOFF_MS_MIN


def test_a_shard_whose_disk_failed_is_restarted() -> None:
    core = started()
    core.exited(S0, EXIT_STORAGE, 5)
    assert "its disk failed" in reports(core)[0]
    assert core.due_in_ms(5) == 100
    assert not core.failed


def test_invalid_settings_at_the_first_start_stop_the_node() -> None:
    core = started(2)
    core.exited(S0, EXIT_CONFIG, 50)
    assert core.failed
    assert without_reports(core) == [("step_aside", S1)]
    core.stepped_aside(S1, 60)
    assert core.take_actions() == [("terminate", S1)]
    core.exited(S1, 0, 70)
    assert core.phase is Phase.ENDED


def test_invalid_settings_of_the_only_shard_end_the_node_at_once() -> None:
    core = started()
    core.exited(S0, EXIT_CONFIG, 50)
    assert core.failed
    assert core.phase is Phase.ENDED
    assert without_reports(core) == []


def test_a_restart_that_finds_its_port_taken_is_tried_a_few_times() -> None:
    core = started()
    core.exited(S0, -11, 0)
    now = tries = 0
    while not core.failed:
        wait = core.due_in_ms(now)
        assert wait is not None
        now += wait
        core.tick(now)
        core.exited(S0, EXIT_CONFIG, now)
        tries += 1
    assert tries == limits.RESTART_CONFIG_TRIES_MAX + 1
    assert core.phase is Phase.ENDED


def test_a_stop_hands_over_leaders_and_then_terminates_all_shards() -> None:
    core = started(2)
    core.stop(1_000)
    assert without_reports(core) == [("step_aside", S0), ("step_aside", S1)]
    core.stepped_aside(S0, 1_100)
    assert core.take_actions() == []
    core.stepped_aside(S1, 1_200)
    assert core.take_actions() == [("terminate", S0), ("terminate", S1)]
    core.exited(S0, 0, 1_300)
    assert core.due_in_ms(1_300) is not None
    core.exited(S1, 0, 1_400)
    assert core.phase is Phase.ENDED
    assert not core.failed
    assert core.due_in_ms(1_400) is None


def test_each_step_of_a_stop_has_a_deadline() -> None:
    core = started(2)
    core.stop(0)
    core.take_actions()
    assert core.due_in_ms(0) == limits.STEP_ASIDE_MS
    now = limits.STEP_ASIDE_MS
    core.tick(now)
    assert core.take_actions() == [("terminate", S0), ("terminate", S1)]
    core.exited(S0, 0, now)
    now += limits.SHARD_STOP_MS
    core.tick(now)
    assert without_reports(core) == [("kill", S1)]
    core.exited(S1, -9, now + 1)
    assert core.phase is Phase.ENDED


def test_a_second_stop_does_not_wait_for_leaders_to_hand_over() -> None:
    core = started()
    core.stop(0)
    core.take_actions()
    core.stop(10)
    assert core.take_actions() == [("terminate", S0)]
    core.stop(20)
    core.stepped_aside(S0, 30)
    assert core.take_actions() == []


def test_a_shard_that_ends_during_a_stop_is_not_restarted() -> None:
    core = started(2)
    core.stop(0)
    core.take_actions()
    core.exited(S0, -9, 10)
    core.tick(500)
    assert core.take_actions() == []
    core.stepped_aside(S1, 600)
    assert core.take_actions() == [("terminate", S1)]


def test_a_stop_cancels_a_pending_restart() -> None:
    core = started()
    core.exited(S0, 1, 0)
    core.take_actions()
    core.stop(10)
    assert core.phase is Phase.ENDED
    core.tick(10_000)
    assert without_reports(core) == []


def test_a_second_exit_of_the_same_process_is_an_error() -> None:
    core = started()
    core.exited(S0, 1, 0)
    with pytest.raises(InvariantBroken):
        core.exited(S0, 1, 1)


@pytest.mark.parametrize(
    ("code", "says"),
    [
        (EXIT_CONFIG, "a port is taken"),
        (EXIT_STORAGE, "its disk failed"),
        (-15, "signal 15"),
        (1, "with code 1"),
    ],
)
def test_each_exit_code_has_its_reason(code: int, says: str) -> None:
    assert says in exit_reason(code)
