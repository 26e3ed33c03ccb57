"""The search for anomalies finds each of them in histories written by hand, and no others."""

from __future__ import annotations

import pytest

from aegis_cluster.testing.verdicts.anomalies import (
    Anomaly,
    Appended,
    ListTransaction,
    Observed,
    Status,
    find_anomalies,
)

OK, ABORTED, UNKNOWN = Status.COMMITTED, Status.ABORTED, Status.UNKNOWN


def tx(name: str, *ops: str, status: Status = OK) -> ListTransaction:
    """`x+1` appends 1 to list x, `x=1,2` reads x as [1, 2], and `x=` reads it as empty."""
    operations: list[Appended | Observed] = []
    for op in ops:
        key, sign, rest = op[0], op[1], op[2:]
        if sign == "+":
            operations.append(Appended(key, rest))
        else:
            operations.append(Observed(key, tuple(rest.split(",")) if rest else ()))
    return ListTransaction(name, status, tuple(operations))


def kinds(*transactions: ListTransaction, ordered: bool = True) -> list[str]:
    return [a.kind for a in find_anomalies(transactions, writers_are_ordered=ordered)]


def test_a_serial_history_has_no_anomaly() -> None:
    found = kinds(
        tx("a", "x+1", "y+1"),
        tx("b", "x=1", "y=1", "x+2"),
        tx("c", "x=1,2", "y=1", "y+2"),
        tx("d", "x=1,2", "y=1,2"),
    )
    assert found == []


def test_a_stale_read_is_allowed_under_read_committed() -> None:
    """A transaction may read an older state under read committed, so write skew is allowed, too."""
    assert kinds(tx("a", "x+1"), tx("b", "x=", "y+1"), tx("c", "y=", "x+2"), tx("d", "x=1,2")) == []


def test_an_empty_history_has_no_anomaly() -> None:
    assert kinds() == []
    assert kinds(tx("a"), tx("b", "x=")) == []


def test_g0_is_found_across_two_lists() -> None:
    history = (tx("a", "x+1", "y+1"), tx("b", "x+2", "y+2"), tx("c", "x=1,2", "y=2,1"))
    assert kinds(*history) == ["G0"]
    (found,) = find_anomalies(history)
    assert found.text.count("ww") == 2
    assert kinds(*history, ordered=False) == []


def test_g0_is_found_within_one_list() -> None:
    assert kinds(tx("a", "x+1", "x+3"), tx("b", "x+2"), tx("c", "x=1,2,3")) == ["G0"]


def test_g0_is_found_from_the_final_order_of_the_lists() -> None:
    history = [tx("a", "x+1", "y+1"), tx("b", "x+2", "y+2")]
    orders = {"x": ["1", "2"], "y": ["2", "1"]}
    assert [a.kind for a in find_anomalies(history, orders)] == ["G0"]
    assert find_anomalies(history, {"x": ["1", "2"], "y": ["1", "2"]}) == []


def test_g0_is_found_between_three_transactions() -> None:
    found = kinds(
        tx("a", "x+1", "z+2"),
        tx("b", "x+2", "y+1"),
        tx("c", "y+2", "z+1"),
        tx("d", "x=1,2", "y=1,2", "z=1,2"),
    )
    assert found == ["G0"]


def test_g1a_is_a_read_of_an_aborted_append() -> None:
    assert kinds(tx("a", "x+1", status=ABORTED), tx("b", "x=1")) == ["G1a"]
    assert kinds(tx("a", "x+1", status=ABORTED), tx("b", "x=")) == []
    assert kinds(tx("a", "x+1", status=ABORTED), tx("b", "x=1", status=ABORTED)) == ["G1a"]


def test_an_aborted_transaction_may_read_its_own_append() -> None:
    assert kinds(tx("a", "x+1", "x=1", status=ABORTED)) == []


def test_g1a_includes_a_read_of_a_value_that_was_never_written() -> None:
    (found,) = find_anomalies([tx("b", "x=7")])
    assert found == Anomaly("G1a", "b has read what nobody wrote: '7' in 'x'")


def test_an_unknown_transaction_counts_as_committed_once_it_was_read() -> None:
    assert kinds(tx("a", "x+1", status=UNKNOWN), tx("b", "x=1")) == []
    assert kinds(tx("a", "x+1", "x+2", status=UNKNOWN), tx("b", "x=1"), tx("c", "x=1,2")) == ["G1b"]


def test_g1b_is_a_read_of_an_intermediate_state() -> None:
    assert kinds(tx("a", "x+1", "x+2"), tx("b", "x=1"), tx("c", "x=1,2")) == ["G1b"]
    assert kinds(tx("a", "x+1", "x+2"), tx("c", "x=1,2")) == []
    assert kinds(tx("a", "x+1", "x=1", "x+2"), tx("c", "x=1,2")) == []


def test_g1b_is_judged_for_each_list_alone() -> None:
    assert kinds(tx("a", "x+1", "y+1"), tx("b", "x=1", "y=")) == []


def test_g1c_is_found_when_two_transactions_read_each_other() -> None:
    history = (tx("a", "x+1", "y=1"), tx("b", "y+1", "x=1"))
    assert kinds(*history) == ["G1c"]
    assert kinds(*history, ordered=False) == ["G1c"]


def test_g1c_is_found_through_a_write_and_a_read() -> None:
    """Transaction a is before b in list x, but has read an append of b."""
    history = (tx("a", "x+1", "y=1"), tx("b", "x+2", "y+1"), tx("c", "x=1,2"))
    assert kinds(*history) == ["G1c"]
    assert kinds(*history, ordered=False) == []


def test_g1c_is_found_through_earlier_values_of_a_list() -> None:
    """Without ordered writers, the search must use every value of a read, not only the last one."""
    history = (tx("a", "x+1", "y=1"), tx("b", "y+1", "x=1,2"), tx("c", "x+2"))
    assert kinds(*history, ordered=False) == ["G1c"]
    assert kinds(*history) == ["G1c"]


def test_reads_by_an_aborted_transaction_form_no_cycle() -> None:
    assert kinds(tx("a", "x+1", "y=1", status=ABORTED), tx("b", "y+1")) == []


def test_reads_in_contradicting_orders_are_found() -> None:
    found = kinds(tx("a", "x+1"), tx("b", "x+2"), tx("c", "x=1,2"), tx("d", "x=2"))
    assert found == ["incompatible-order"]


def test_several_anomalies_are_found_in_one_history() -> None:
    found = kinds(
        tx("a", "x+1", "y+1"),
        tx("b", "x+2", "y+2"),
        tx("r", "x=1,2", "y=2,1"),
        tx("z", "w+1", status=ABORTED),
        tx("s", "w=1"),
    )
    assert sorted(found) == ["G0", "G1a"]


def test_a_history_with_a_value_appended_twice_is_rejected() -> None:
    with pytest.raises(ValueError, match="twice"):
        find_anomalies([tx("a", "x+1"), tx("b", "x+1")])


def test_a_cycle_is_found_in_a_history_of_thousands_of_transactions() -> None:
    history = [tx(f"t{n}", f"x+{n}", f"y+{n}") for n in range(3_000)]
    order = [str(n) for n in range(3_000)]
    assert find_anomalies(history, {"x": order, "y": order}) == []
    assert find_anomalies(history, {"x": order, "y": order[::-1]})[0].kind == "G0"
