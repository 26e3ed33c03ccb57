"""A node takes itself for lossy only if replies from most others are delayed repeatedly."""

from aegis_cluster.broker.network.packet_loss import AGAIN_MS, LOSSY_MS, PacketLoss

PEERS = (2, 3)


def after(*replies, usual_ms=1):
    """replies: each with its node, and the times of the request and of the reply."""
    loss = PacketLoss(0)
    for node, asked_ms, now_ms in [*((node, 0, usual_ms) for node in PEERS), *replies]:
        loss.note(node, asked_ms, now_ms, PEERS)
    return loss


def delayed(nodes, *times_ms, by_ms=200):
    return [(node, at_ms, at_ms + by_ms) for at_ms in times_ms for node in nodes]


def test_two_delays_from_most_nodes_show_loss_for_a_while():
    loss = after(*delayed(PEERS, 1_000, 2_000))
    assert loss.is_lossy(2_200 + LOSSY_MS - 1)
    assert not loss.is_lossy(2_200 + LOSSY_MS)


def test_delays_from_one_node_are_its_own_fault():
    loss = after(*delayed([2], 1_000, 2_000, 3_000))
    assert loss.is_suspected(3_200)
    assert not loss.is_lossy(3_200)


def test_one_pause_is_no_loss_however_many_replies_it_holds_up():
    replies = [(node, at_ms, 3_000) for at_ms in (1_000, 1_250, 1_500) for node in PEERS]
    assert not after(*replies).is_lossy(3_000)


def test_delays_that_are_far_apart_are_no_loss():
    late_ms = 1_200 + AGAIN_MS
    assert not after(*delayed(PEERS, 1_000, late_ms)).is_lossy(late_ms + 200)


def test_a_long_way_is_no_loss():
    loss = after(*delayed(PEERS, 1_000, 2_000, by_ms=320), usual_ms=300)
    assert not loss.is_suspected(2_320)
