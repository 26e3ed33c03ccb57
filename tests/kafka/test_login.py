"""Real clients log in at real nodes."""

from __future__ import annotations

import asyncio
import ssl
import struct
import subprocess
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import KafkaConnectionError
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

from aegis_cluster.kafka.errors import ErrorCode
from aegis_cluster.kafka.messages.cluster import MetadataRequest
from aegis_cluster.kafka.messages.security import SaslAuthenticateRequest, SaslHandshakeRequest
from aegis_cluster.kafka.security.sasl import MECHANISMS
from tests.gateway_nodes import TLS, certify, gateway_nodes
from tests.kafka.clients.programs import Java, Kcat
from tests.kafka.wire import Wire
from tests.waiting import wait_until

pytestmark = pytest.mark.processes

USERS = 'kafka = "{address}"\nkafka_users = true\n'
PASSWORD = "sésame, ouvre=toi"
NO_TOPICS = MetadataRequest(topics=[])


def add_user(nodes, name, password=PASSWORD, *more):
    with nodes.start("user", "add", name, *more, stdin=subprocess.PIPE) as process:
        _, error = process.communicate(f"{password}\n".encode(), timeout=100)
    assert process.returncode == 0, error


@pytest.fixture(scope="module")
def plain(module_path):
    """A node without TLS."""
    with gateway_nodes(module_path / "plain", USERS) as node:
        add_user(node, "ann")
        yield node


@pytest.fixture(scope="module")
def encrypted(module_path):
    """Three nodes with TLS."""
    certify(module_path)
    with gateway_nodes(module_path, USERS + TLS, nodes=3) as nodes:
        add_user(nodes, "ann")
        yield nodes


def settings(nodes, mechanism, name="ann", password=PASSWORD):
    """Return the settings of librdkafka."""
    return {
        "bootstrap.servers": ",".join(nodes.addresses),
        "security.protocol": "SASL_SSL",
        "ssl.ca.location": str(nodes.path / "node.pem"),
        "sasl.mechanism": mechanism,
        "sasl.username": name,
        "sasl.password": password,
    }


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_confluent_kafka_writes_to_all_nodes(encrypted, mechanism):
    producer, errors = Producer(settings(encrypted, mechanism)), []
    admin = AdminClient(settings(encrypted, mechanism))
    admin.create_topics([NewTopic(mechanism, 4)])[mechanism].result()
    for partition in range(4):
        producer.produce(
            mechanism, b"x", partition=partition, on_delivery=lambda e, _: errors.append(e)
        )
    assert producer.flush(100) == 0
    assert errors == [None] * 4


@pytest.mark.parametrize("mechanism", MECHANISMS)
@pytest.mark.parametrize(("name", "password"), [("ann", "barley"), ("bob", PASSWORD)])
def test_a_wrong_password_and_an_unknown_user_get_one_answer(encrypted, mechanism, name, password):
    errors = []
    producer = Producer(settings(encrypted, mechanism, name, password), error_cb=errors.append)
    producer.produce("t", b"x")

    def refusals():
        producer.poll(0.05)
        return [error.str() for error in errors if error.name() == "_AUTHENTICATION"]

    wait_until(refusals, "the login is refused")
    assert "the user's name or the password is wrong" in refusals()[0]
    producer.purge()
    producer.flush(0)


def write_with_aiokafka(addresses, certificate, mechanism, password):
    async def write():
        producer = AIOKafkaProducer(
            bootstrap_servers=addresses,
            security_protocol="SASL_SSL",
            ssl_context=ssl.create_default_context(cafile=certificate),
            sasl_mechanism=mechanism,
            sasl_plain_username="ann",
            sasl_plain_password=password,
        )
        try:
            await producer.start()
            return (await producer.send_and_wait(f"aiokafka-{mechanism}", b"x")).offset
        finally:
            await producer.stop()

    return asyncio.run(write())


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_aiokafka(encrypted, mechanism):
    """In a process of its own, because after a refusal aiokafka does not wait for the end of its
    TLS connection, which may then outlive the event loop."""
    at = encrypted.addresses, encrypted.path / "node.pem"
    with ProcessPoolExecutor(1, get_context("spawn")) as client:
        with pytest.raises(KafkaConnectionError):
            client.submit(write_with_aiokafka, *at, mechanism, "barley").result()
        assert client.submit(write_with_aiokafka, *at, mechanism, PASSWORD).result() == 0


@Kcat.needs
def test_kcat_logs_in_although_an_old_librdkafka_repeats_its_nonce(encrypted):
    options = [f"-X{key}={value}" for key, value in settings(encrypted, "SCRAM-SHA-512").items()]
    kcat = Kcat(encrypted.addresses[0])
    # With logins, `up` cannot ask whether the gateways know each other.
    wait_until(lambda: "3 brokers" in kcat.run("-L", *options), "kcat is told of all brokers")


@Java.needs
def test_java_logs_in(encrypted, tmp_path):
    module = "org.apache.kafka.common.security.scram.ScramLoginModule"
    (tmp_path / "settings").write_text(
        "security.protocol=SASL_SSL\nsasl.mechanism=SCRAM-SHA-256\n"
        f'sasl.jaas.config={module} required username="ann" password="{PASSWORD}";\n'
        f"ssl.truststore.type=PEM\nssl.truststore.location={encrypted.path / 'node.pem'}\n",
        encoding="latin-1",
    )
    options = ("--command-config", tmp_path / "settings", "--create", "--topic", "java")
    assert "Created topic java" in Java(encrypted.addresses[0]).run("TopicCommand", *options)


def test_tools_see_the_users(encrypted):
    admin = AdminClient(settings(encrypted, "PLAIN"))
    (ann,) = admin.describe_user_scram_credentials().result(100).values()
    mechanisms = [credential.mechanism.name for credential in ann.scram_credential_infos]
    assert (ann.user, mechanisms) == ("ann", ["SCRAM_SHA_256", "SCRAM_SHA_512"])
    error = admin.describe_user_scram_credentials(["bob"])["bob"].exception(100)
    assert error.args[0].name() == "RESOURCE_NOT_FOUND"


def log_in(wire, name, password=PASSWORD):
    assert wire.ask(SaslHandshakeRequest("PLAIN")).error_code == ErrorCode.NONE
    return wire.ask(SaslAuthenticateRequest(f"\0{name}\0{password}".encode())).error_code


def is_closed(wire):
    try:
        wire.ask(NO_TOPICS)
    except ConnectionError:
        return True
    return False


def test_nothing_is_answered_without_a_login(plain):
    with Wire(plain.addresses[0]) as wire:
        assert is_closed(wire)
    with Wire(plain.addresses[0]) as wire:
        wire.ask(SaslHandshakeRequest("SCRAM-SHA-256"))
        assert wire.ask(SaslAuthenticateRequest(b"n,,n=ann,r=x")).auth_bytes.startswith(b"r=x")
        assert is_closed(wire)


@pytest.mark.parametrize("name", ["bob", "", "a" * 5_000], ids=range(3))
def test_a_connection_has_one_attempt(plain, name):
    with Wire(plain.addresses[0]) as wire:
        assert log_in(wire, name) == ErrorCode.SASL_AUTHENTICATION_FAILED
        assert wire.socket.recv(1) == b""


def test_requests_out_of_their_order_are_refused(plain):
    with Wire(plain.addresses[0]) as wire:
        answer = wire.ask(SaslHandshakeRequest("GSSAPI"))
        assert answer.error_code == ErrorCode.UNSUPPORTED_SASL_MECHANISM
        assert tuple(answer.mechanisms) == MECHANISMS
    with Wire(plain.addresses[0]) as wire:
        assert wire.ask(SaslAuthenticateRequest()).error_code == ErrorCode.ILLEGAL_SASL_STATE
    with Wire(plain.addresses[0]) as wire:
        assert log_in(wire, "ann") == ErrorCode.NONE
        assert wire.ask(SaslHandshakeRequest("PLAIN")).error_code == ErrorCode.ILLEGAL_SASL_STATE
        assert not is_closed(wire)


@pytest.mark.parametrize(("password", "answer"), [(PASSWORD, bytes(4)), ("barley", b"")])
def test_tokens_are_bare_after_the_first_version_of_the_handshake(plain, password, answer):
    token = f"\0ann\0{password}".encode()
    with Wire(plain.addresses[0]) as wire:
        wire.ask(SaslHandshakeRequest("PLAIN"), 0)
        wire.socket.sendall(struct.pack(">i", len(token)) + token)
        assert wire.socket.recv(4) == answer
        assert is_closed(wire) == (password != PASSWORD)


def test_a_new_password_counts_at_once_and_a_removed_user_loses_its_connections(plain):
    add_user(plain, "eve")
    address = plain.addresses[0]
    with Wire(address) as old, Wire(address) as new, Wire(address) as other:
        add_user(plain, "eve", "barley", "--replace")
        assert log_in(old, "eve") == ErrorCode.SASL_AUTHENTICATION_FAILED
        assert log_in(new, "eve", "barley") == log_in(other, "ann") == ErrorCode.NONE
        assert not is_closed(new)
        plain.run("user", "remove", "eve")
        wait_until(lambda: is_closed(new), "the connection is closed")
        assert not is_closed(other)


def test_a_login_ends_with_its_password_also_if_the_name_stays(plain):
    add_user(plain, "fay")
    with Wire(plain.addresses[0]) as wire:
        assert log_in(wire, "fay") == ErrorCode.NONE
        add_user(plain, "fay", "barley", "--replace")
        wait_until(lambda: is_closed(wire), "the connection is closed")


@pytest.mark.release
def test_users_outlive_a_restart(plain):
    plain.down()
    plain.up()
    assert "answers" in plain.run("kafka", "status")
    with Wire(plain.addresses[0]) as wire:
        assert log_in(wire, "ann") == ErrorCode.NONE
