"""Packets arrive whole and in order, however the kernel cuts them."""

import random
import socket
from contextlib import suppress

from aegis_cluster.network.packet_channel import PacketChannel


def test_every_packet_that_was_accepted_arrives_whole():
    chance = random.Random(1)
    near, far = socket.socketpair()
    with near, far:
        sender, receiver = PacketChannel(near), PacketChannel(far)
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8_192)
        accepted, arrived, was_cut = [], [], False
        for _ in range(300):
            packet = chance.randbytes(chance.choice([0, 1, 100, 40_000]))
            with suppress(BlockingIOError):
                sender.send(packet)
                accepted.append(packet)
            was_cut |= sender.has_unsent
            if chance.random() < 0.7:
                arrived += receiver.receive()
        while sender.has_unsent:
            arrived += receiver.receive()
            sender.flush()
        sender.close()
        while receiver.is_open:
            arrived += receiver.receive()
    assert was_cut
    assert 30 < len(accepted) < 300
    assert arrived == accepted
