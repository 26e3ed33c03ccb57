"""Reads all that the gateways of a simulated cluster show of its topics."""

import asyncio
from contextlib import closing, suppress

from aegis_cluster.testing.simulator.gateways import HTTP_PORT, KAFKA_PORT
from aegis_cluster.wire.batch import decode_batch
from chaos.kafka.wire import framed, response_in
from tests.kafka.requests import fetch, fetched

FETCH_VERSION = 11
QUIET_S = 0.5
"""A stream of messages has no end. In simulated time, a pause shows that it has caught up."""
PAGES = ("consumers", "feeds", "views", "topics")


async def shown_by_gateways(engine, hosts, topics):
    """Return the name and the content of each answer."""
    paths = [f"/ui/api/{page}" for page in PAGES]
    for topic in topics:
        paths += [
            f"/topics/{topic}/messages?from=earliest&bytes=text",
            f"/ui/api/topics/{topic}/search?limit=1000",
            f"/ui/api/topics/{topic}/keys?limit=1000",
        ]
    answers = await asyncio.gather(*(_get(hosts[0], path) for path in paths))
    shown = [(f"HTTP's {path}", answer) for path, answer in zip(paths, answers, strict=True)]
    for host in hosts:
        reader, writer = await asyncio.open_connection(host, KAFKA_PORT)
        with closing(writer):
            for topic in topics:
                for number, at in (await engine.offsets(topic)).items():
                    for start in {0, at.log_start}:
                        records = await _fetch_all(reader, writer, topic, number, start)
                        shown.append((f"Kafka's {topic}", records))
    return shown


async def _get(host, path):
    reader, writer = await asyncio.open_connection(host, HTTP_PORT)
    with closing(writer):
        writer.write(f"GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
        answer = await reader.readline()
        with suppress(TimeoutError):
            while chunk := await asyncio.wait_for(reader.read(1 << 20), QUIET_S):
                answer += chunk
    return answer


async def _fetch_all(reader, writer, topic, partition, offset):
    content = b""
    while True:
        request = fetch(topic, offset, first=partition, max_wait_ms=0)
        writer.write(framed(request, FETCH_VERSION))
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        (data,) = fetched(response_in(response, request, FETCH_VERSION))
        if data.error_code or not (batches := bytes(data.records or b"")):
            return content
        while batches:
            size = 12 + int.from_bytes(batches[8:12])
            batch, batches = batches[:size], batches[size:]
            content += b"".join((it.key or b"") + (it.value or b"") for it in decode_batch(batch))
            offset = int.from_bytes(batch[:8]) + int.from_bytes(batch[23:27]) + 1
