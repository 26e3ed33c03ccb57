"""Three real nodes with keys, and MinIO behind nginx, which answers in its place for a while."""

import asyncio
import shutil
import socket
import subprocess
from contextlib import contextmanager, suppress
from functools import partial

import pytest

from aegis_cluster.node.local_cluster.free_ports import free_base_port
from chaos.servers.minio_server import BUCKET, MinioServer, environment_for
from tests import cluster_directory
from tests.broker.tiering.test_real_nodes import TOPIC, Shop, read_natively
from tests.cluster_directory import Directory
from tests.needs import MINIO, NGINX, needs
from tests.ports import free_ports
from tests.waiting import WAIT_MAX_S, wait_until

pytestmark = [
    needs("release", "MinIO and nginx", lambda: MINIO.exists() and NGINX),
    pytest.mark.timeout(1_800),
]

BACKUPS = f"s3://{BUCKET}/backups"
CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
error_log nginx.log;
events {}
http {
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    client_max_body_size 0;
    default_type text/html;
    server {
        listen 127.0.0.1:%(port)d;
        location / {
            if (-f %(folder)s/no-route) { return 404; }
            if (-f %(folder)s/bad-gateway) { return 502; }
            if (-f %(folder)s/maintenance) {
                add_header ETag '"page"';
                return 200 "<html>Back soon</html>";
            }
            proxy_set_header Host $http_host;
            proxy_pass http://127.0.0.1:%(store)d;
        }
    }
}
"""
OUTAGES = ("no-route", "maintenance", "bad-gateway")


def listens(port):
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@pytest.fixture
def outage(tmp_path, monkeypatch):
    """Returns a block in which the proxy does not reach the store."""

    @contextmanager
    def block(kind):
        (tmp_path / kind).touch()
        try:
            yield
        finally:
            (tmp_path / kind).unlink()

    port, store = free_ports(2)
    (tmp_path / "nginx.conf").write_text(
        CONFIG % {"port": port, "store": store, "folder": tmp_path}
    )
    kept = {k: v for k, v in cluster_directory.ENVIRONMENT.items() if "AWS_" not in k}
    direct = {name: text for name, text in kept.items() if not name.upper().endswith("_PROXY")}
    monkeypatch.setattr(cluster_directory, "ENVIRONMENT", direct | environment_for(port))
    command = [NGINX, "-p", tmp_path, "-c", "nginx.conf", "-e", "nginx.log"]
    with MinioServer(tmp_path / "store", store), subprocess.Popen(command) as proxy:
        try:
            wait_until(lambda: listens(port), "nginx listens")
            yield block
        finally:
            proxy.kill()


@pytest.fixture
def shop(outage, tmp_path, monkeypatch):
    directory = Directory(tmp_path / "shop", free_base_port())
    monkeypatch.chdir(directory.path)  # for the keys
    options = ("--base-port", str(directory.base_port), "--remote-storage", f"s3://{BUCKET}/shop")
    try:
        directory.run("cluster", "up", "--secure", *options)
        yield Shop(directory)
    finally:
        directory.run("cluster", "down")


def said_by(shop, *words):
    """Return the output of a command that may fail."""
    with shop.directory.start(*words, stdin=subprocess.DEVNULL) as process:
        return b"".join(process.communicate(timeout=WAIT_MAX_S)).decode()


def wait_until_remote(shop):
    wait_until(lambda: shop.partition()["local_start"] == shop.count, "all is only remote")


def test_no_outage_costs_a_record_and_a_recovery_takes_the_history_back(shop, outage):
    run = shop.directory.run
    run("topic", "create", TOPIC, "--replication-factor", "1", "--local-retention", "1s")
    run("topic", "create", "local")
    shop.write(2)
    wait_until_remote(shop)

    async def read_through(engine, kind):
        with outage(kind):
            await asyncio.to_thread(shop.write, 1)
            await engine.publish("local", kind)
            assert kind in [message.payload for message in await engine.history("local", 10)]
            reading = asyncio.ensure_future(read_natively(engine, shop.count))
            await asyncio.to_thread(wait_until, is_reported, "the status names the outage")
            assert (await asyncio.to_thread(shop.partition))["local_start"] < shop.count
        await reading

    def is_reported():
        return "cannot upload records" in said_by(shop, "cluster", "status")

    for kind in OUTAGES:
        shop.run(partial(read_through, kind=kind))
        wait_until_remote(shop)
        wait_until(lambda: not is_reported(), "the outage is over")

    name = shop.partition()["leader"]
    run("cluster", "kill", name)
    shutil.rmtree(next(node for node in shop.directory.nodes() if node.name == name).config.data)
    said_by(shop, "cluster", "up", "--timeout", "10s")
    recover = ("partition", "recover", TOPIC, "--yes")
    for kind in OUTAGES:
        with outage(kind):
            wait_until(lambda: "waits for remote storage" in said_by(shop, *recover), "it refuses")
    assert f"Records from offset {shop.count} on were not uploaded" in run(*recover)
    shop.run(lambda engine: read_natively(engine, shop.count))


def test_commands_for_backups_wait_for_the_store(shop, outage):
    run = shop.directory.run
    run("topic", "create", TOPIC)
    for _ in range(2):
        shop.write(1)
        run("backup", "create", BACKUPS)
    commands = [("verify", BACKUPS), ("prune", BACKUPS, "--keep", "1", "--dry-run")]
    for kind in OUTAGES:
        with outage(kind):
            waiting = [shop.directory.start("backup", *words) for words in commands]
            first_lines = [command.stderr.readline() for command in waiting]
        verified, pruned = (each.communicate(timeout=WAIT_MAX_S)[0].decode() for each in waiting)
        assert all(b"Retrying" in line for line in first_lines)
        assert verified.count("is whole") == 2
        assert "keep: 2\nremove: 1" in pruned
