"""Settings are read from files, the environment and arguments, and errors name the setting."""

from __future__ import annotations

from pathlib import Path

import pytest

from aegis_cluster import config, limits
from aegis_cluster.config import NodeAddress, load_streaming_config
from aegis_cluster.errors import ConfigError
from aegis_cluster.node_config import NodeConfig, load_node_config

AEGIS_TOML = """
[streaming]
max_message_size = "1MB"
default_retention = "7d"

[streaming.consumer]
max_poll_records = 500
session_timeout = "30s"

[streaming.cdc]
enabled = true
buffer_size = 10000
"""

NODE_TOML = """
[node]
name = "node-1"
host = "127.0.0.1"
base_port = 7100
data = "../data/node-1"
shards = 1
peers = ["127.0.0.1:7100", "127.0.0.1:7200", "127.0.0.1:7300"]
durability = "fsync"        # or "memory"
insecure = false            # true: bind beyond loopback without keys
"""

TLS = '[node.tls]\ncertificate = "c.pem"\nkey = "k.pem"\n'
KEYS = '[node.security]\nkey = "n.key"\npeers = "p"\nclients = "c"\n'


class TestStreaming:
    def write(self, tmp_path: Path, content: str) -> Path:
        file = tmp_path / "aegis.toml"
        file.write_text(content, encoding="utf-8")
        return file

    def test_defaults_need_no_file(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.chdir(tmp_path)
        settings = load_streaming_config(environ={})
        assert settings == config.StreamingConfig()
        assert settings.consumer.max_poll_records == 500

    def test_a_credential_in_the_environment_replaces_the_key_of_the_file(self, tmp_path):
        file = self.write(tmp_path, '[streaming.security]\nkey = "admin.key"\nservers = "peers"\n')
        given = load_streaming_config(file, environ={"AEGIS_CREDENTIAL": "c"}).security
        assert (given.key, given.servers, given.credential) == (None, None, "c")
        given = load_streaming_config(file, environ={"AEGIS_SECRET": "s"}).security
        assert given.key == tmp_path / "admin.key"

    def test_the_sample_file_has_the_default_settings(self, tmp_path: Path) -> None:
        file = self.write(tmp_path, AEGIS_TOML)
        assert load_streaming_config(file, environ={}) == config.StreamingConfig()

    def test_a_file_in_the_working_directory_is_found(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        self.write(tmp_path, '[streaming]\ndefault_retention = "unlimited"\n')
        monkeypatch.chdir(tmp_path)
        assert load_streaming_config(environ={}).default_retention_ms is None

    def test_arguments_override_the_environment_which_overrides_the_file(
        self, tmp_path: Path
    ) -> None:
        file = self.write(tmp_path, "[streaming.consumer]\nmax_poll_records = 1\n")
        environ = {
            "AEGIS_STREAMING__CONSUMER__MAX_POLL_RECORDS": "2",
            "AEGIS_STREAMING__MAX_MESSAGE_SIZE": "2MB",
            "AEGIS_BOOTSTRAP": "tcp://127.0.0.1:7101",
        }
        of_environment = load_streaming_config(file, environ=environ)
        assert of_environment.consumer.max_poll_records == 2
        assert of_environment.max_message_bytes == 2 * limits.MIB
        arguments: dict[str, object] = {
            "streaming.consumer.max_poll_records": 3,
            "streaming.max_message_size": None,
        }
        of_arguments = load_streaming_config(file, environ=environ, arguments=arguments)
        assert of_arguments.consumer.max_poll_records == 3
        assert of_arguments.max_message_bytes == 2 * limits.MIB

    @pytest.mark.parametrize(
        ("content", "says"),
        [
            ("[streaming]\nmax_message_siez = 1\n", "did you mean `streaming.max_message_size`"),
            ('[streaming]\nmax_message_size = "1XB"\n', '`streaming.max_message_size` is "1XB"'),
            ('[streaming]\nmax_message_size = "1TB"\n', "from 1 to 8388608 bytes"),
            ("[streaming.kafka]\ncreate_topics = 1\n", "is 1; allowed: true or false"),
            ('[streaming.kafka]\ncreate_topics = "yes"\n', 'is "yes"; allowed: true or false'),
            ("[streaming.consumer]\nmax_poll_records = true\n", "is true; allowed: a whole number"),
            ("[streaming.consumer]\nmax_poll_records = 0\n", "from 1 to 100000"),
            ("[streaming.consumer]\nsession_timeout = 30000\n", 'a duration such as "5ms"'),
            ("[streaming]\nconsumer = 5\n", "`streaming.consumer` = 5 is not a setting"),
            ("[streaming]\ndefault_retention = 'x'\n", 'or "unlimited"'),
            ("[streaming]\ndefault_retention = '1M'\n", '"1M" may be minutes or months'),
            ("[streaming.security]\nkey = '~nobody-here/a.key'\n", "allowed: a path"),
            ('[streaming.producer]\nacks = "all"\n', 'allowed: "quorum" or "leader" or "none"'),
            ("[stream]\nx = 1\n", "`stream.x` = 1 is not a setting"),
            ("streaming = [\n", "is not a TOML file"),
            (f"streaming = {'[' * 5_000}\n", "is not a TOML file"),
            ('[streaming.security]\nkey = "a\\u0000b"\n', "allowed: a path"),
        ],
    )
    def test_an_invalid_setting_is_named_with_its_file(
        self, tmp_path: Path, content: str, says: str
    ) -> None:
        file = self.write(tmp_path, content)
        with pytest.raises(ConfigError) as caught:
            load_streaming_config(file, environ={})
        assert says in str(caught.value)
        assert str(file) in str(caught.value)

    @pytest.mark.parametrize(
        ("name", "value", "says"),
        [
            ("AEGIS_STREAMING__CONSUMER__MAX_POLL", "1", "is not a setting"),
            ("AEGIS_STREAMING__CONSUMER__MAX_POLL_RECORDS", "many", 'is "many"'),
            ("AEGIS_STREAMING__KAFKA__CREATE_TOPICS", "maybe", "true or false"),
        ],
    )
    def test_an_invalid_environment_variable_is_named(
        self, name: str, value: str, says: str
    ) -> None:
        with pytest.raises(ConfigError) as caught:
            load_streaming_config(environ={name: value})
        assert says in str(caught.value)
        assert f"environment: `{name}`" in str(caught.value)

    def test_a_byte_order_mark_in_a_settings_file_is_ignored(self, tmp_path: Path) -> None:
        file = self.write(tmp_path, "\ufeff" + AEGIS_TOML)
        assert load_streaming_config(file, environ={}) == config.StreamingConfig()

    def test_a_tilde_in_a_path_means_the_home_directory(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        monkeypatch.chdir(tmp_path)
        self.write(tmp_path, '[streaming.security]\nkey = "~/a.key"\nservers = "./~/servers"\n')
        security = load_streaming_config(environ={}).security
        assert security.key == tmp_path / "home" / "a.key"
        assert security.servers == tmp_path / "~/servers"  # a folder that is named `~`
        environ = {"AEGIS_STREAMING__SECURITY__KEY": "~/b.key"}
        found = load_streaming_config(environ=environ).security.key
        assert found == tmp_path / "home" / "b.key"

    def test_a_missing_settings_file_is_an_error_if_it_was_named(self, tmp_path: Path) -> None:
        with pytest.raises(ConfigError, match="cannot be read: No such file"):
            load_streaming_config(tmp_path / "none.toml", environ={})


class TestNode:
    def write(self, tmp_path: Path, content: str = NODE_TOML) -> Path:
        file = tmp_path / "nodes" / "node-1.toml"
        file.parent.mkdir(exist_ok=True)
        file.write_text(content, encoding="utf-8")
        return file

    def test_the_sample_node_file_is_read(self, tmp_path: Path) -> None:
        node = load_node_config(self.write(tmp_path))
        assert node.name == "node-1"
        assert node.address == NodeAddress("127.0.0.1", 7100)
        assert node.node_id == 1
        assert node.endpoint == "tcp://127.0.0.1:7101"
        assert node.data == tmp_path / "data" / "node-1"
        assert node.shards == 1
        assert node.durability == "fsync"
        assert node.insecure is False
        assert [str(peer) for peer in node.peers] == [
            "127.0.0.1:7100",
            "127.0.0.1:7200",
            "127.0.0.1:7300",
        ]

    def test_a_byte_order_mark_in_a_settings_file_is_ignored(self, tmp_path: Path) -> None:
        assert load_node_config(self.write(tmp_path, "\ufeff" + NODE_TOML)).name == "node-1"

    def test_node_data_may_be_in_the_home_directory(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("HOME", str(tmp_path / "home"))
        file = self.write(tmp_path, NODE_TOML.replace("../data/node-1", "~/data/node-1"))
        assert load_node_config(file).data == tmp_path / "home" / "data" / "node-1"
        began = file.parent / "~" / "data" / "node-1"
        began.mkdir(parents=True)
        assert load_node_config(file).data == began, "an existing folder named `~` is still used"

    def test_the_node_id_is_the_position_in_the_list_of_peers(self, tmp_path: Path) -> None:
        content = NODE_TOML.replace("base_port = 7100", "base_port = 7300")
        assert load_node_config(self.write(tmp_path, content)).node_id == 3

    @pytest.mark.parametrize(
        ("old", "new", "says"),
        [
            ('"node-1"', '"node 1"', '`node.name` is "node 1"'),
            ("base_port = 7100", "base_port = 80", "a whole number from 1024 to 65535"),
            ("base_port = 7100", 'base_port = "7100"', '`node.base_port` is "7100"'),
            ("base_port = 7100", "base_port = 7150", "own address in it, 127.0.0.1:7150"),
            ('host = "127.0.0.1"', 'host = "127.0.0.256"', '`node.host` is "127.0.0.256"'),
            ('host = "127.0.0.1"', 'host = "a b"', "`node.host`"),
            ('host = "127.0.0.1"', 'bind = "node-1"', '`node.bind` is "node-1"'),
            ('host = "127.0.0.1"', 'bind = "10.0.0.1"', "this node has no keys"),
            ('host = "127.0.0.1"', 'bind = "::"', "this node has no keys"),
            ('"127.0.0.1:7200"', '"10.0.0.1:7200"', '`node.peers` is "10.0.0.1:7200"; allowed'),
            ('"127.0.0.1:7200"', '"::1:7200"', "`node.peers`"),
            ("insecure = false", '[node.security]\nkey = "k"', "`node.security.peers`, `node.sec"),
            ("insecure = false", '[node.security]\nkeys = "k"', "mean `node.security.key`?"),
            ("insecure = false", "[node.security]\nkey = 1", "`node.security.key` is 1; allowed"),
            ('"127.0.0.1:7200"', '"127.0.0.1"', "`node.peers`"),
            ('"127.0.0.1:7200"', '"127.0.0.1:7100"', "once each"),
            ('"127.0.0.1:7200"', '"127.0.0.1:7101"', "at least 4 away from 127.0.0.1:7101"),
            ("shards = 1", "shards = 11", "at least 104 away from 127.0.0.1:7200"),
            ("shards = 1", "shards = 0", "`node.shards` is 0"),
            ('"fsync" ', '"maybe" ', 'allowed: "fsync" or "memory"'),
            ("insecure = false", "insecure = 0", "`node.insecure` is 0; allowed: true or false"),
            ("shards = 1", "shard = 1", "did you mean `node.shards`?"),
            ('"../data/node-1"', '""', '`node.data` is ""'),
        ],
    )
    def test_an_invalid_setting_is_named_with_its_file(
        self, tmp_path: Path, old: str, new: str, says: str
    ) -> None:
        assert old in NODE_TOML
        file = self.write(tmp_path, NODE_TOML.replace(old, new))
        with pytest.raises(ConfigError) as caught:
            load_node_config(file)
        assert says in str(caught.value)
        assert str(file) in str(caught.value)

    @pytest.mark.parametrize("host", ["10.0.0.1", "0.0.0.0", "example.org", "fe80::1", "::"])
    def test_a_node_listens_beyond_this_machine_only_with_keys_or_if_insecure_is_set(
        self, tmp_path: Path, host: str
    ) -> None:
        shown = f"[{host}]" if ":" in host else host
        content = NODE_TOML.replace('host = "127.0.0.1"', f'host = "{host}"')
        content = content.replace('"127.0.0.1:7100"', f'"{shown}:7100"')
        with pytest.raises(ConfigError) as caught:
            load_node_config(self.write(tmp_path, content))
        assert f'`node.host` is "{host}"; allowed: an address in 127.0.0.0/8' in str(caught.value)
        assert "`insecure = true`" in str(caught.value)
        allowed = content.replace("insecure = false", "insecure = true")
        node = load_node_config(self.write(tmp_path, allowed))
        assert node.endpoint == f"tcp://{shown}:7101"
        secure = content + '[node.security]\nkey = "k/n.key"\npeers = "../p"\nclients = "/c"\n'
        node = load_node_config(self.write(tmp_path, secure))
        assert node.has_keys
        assert node.security.key == tmp_path / "nodes" / "k" / "n.key"
        assert node.security.peers == tmp_path / "p"
        assert node.security.clients == Path("/c")

    @pytest.mark.parametrize("host", ["127.9.8.7", "::1", "localhost"])
    def test_a_node_that_listens_only_on_this_machine_needs_no_keys(
        self, tmp_path: Path, host: str
    ) -> None:
        shown = f"[{host}]" if ":" in host else host
        content = NODE_TOML.replace('host = "127.0.0.1"', f'host = "{host}"')
        content = content.replace('"127.0.0.1:7100"', f'"{shown}:7100"')
        assert not load_node_config(self.write(tmp_path, content)).has_keys

    def test_the_ports_of_all_shards_must_be_valid(self, tmp_path: Path) -> None:
        content = NODE_TOML.replace("7100", "65530").replace("shards = 1", "shards = 2")
        with pytest.raises(ConfigError, match="2 shards take 14 ports"):
            load_node_config(self.write(tmp_path, content))


class TestGateways:
    """`kafka` and `http` of a node, which clients of other protocols use."""

    def read(self, tmp_path: Path, lines: str, also: str = "") -> NodeConfig:
        file = tmp_path / "node-1.toml"
        file.write_text(f"{NODE_TOML.replace('insecure = false', '')}{lines}\n{also}")
        return load_node_config(file)

    @pytest.mark.parametrize(
        ("lines", "reached_at"),
        [
            ("", "None"),
            ('kafka_advertised = "10.0.0.5:19092"', "None"),
            ('kafka = "127.0.0.1:9092"', "127.0.0.1:9092"),
            ('kafka = "localhost:9092"', "127.0.0.1:9092"),
            ('kafka = "[::1]:9092"', "[::1]:9092"),
            ('kafka = "0.0.0.0:9092"\ninsecure = true', "127.0.0.1:9092"),
            ('kafka = "127.0.0.1:9092"\nkafka_advertised = "me:19092"', "me:19092"),
        ],
    )
    def test_clients_of_kafka_hear_an_address_that_leads_to_the_node(
        self, tmp_path: Path, lines: str, reached_at: str
    ) -> None:
        assert str(self.read(tmp_path, lines).kafka_reached_at) == reached_at

    @pytest.mark.parametrize(
        ("lines", "also", "says"),
        [
            ('kafka = "9092"', "", '`node.kafka` is "9092"; allowed: "host:port"'),
            ("kafka = 9092", "", "`node.kafka` is 9092"),
            ('kafka = "127.0.0.1:0"', "", '`node.kafka` is "127.0.0.1:0"'),
            ('kafka_advertised = "0.0.0.0:9092"', "", "`node.kafka_advertised`"),
            ('kafka = "0.0.0.0:9092"', "", "let clients authenticate over TLS"),
            ('kafka = "0.0.0.0:9092"\nkafka_users = true', "", "let clients authenticate over TLS"),
            ('kafka = "10.0.0.5:9092"', TLS, "let clients authenticate over TLS"),
            ('http = "10.0.0.5:8081"\nkafka_users = true', TLS, "say `insecure = true`"),
            ("", '[node.tls]\nkey = "k.pem"', "a certificate and its key together"),
            ('kafka = "127.0.0.1:9092"', KEYS, "`node.security.gateway` is missing"),
        ],
    )
    def test_an_invalid_gateway_is_refused(
        self, tmp_path: Path, lines: str, also: str, says: str
    ) -> None:
        with pytest.raises(ConfigError) as caught:
            self.read(tmp_path, lines, also)
        assert says in str(caught.value)

    def test_other_machines_may_use_kafka_over_tls_with_a_login(self, tmp_path: Path) -> None:
        node = self.read(tmp_path, 'kafka = "10.0.0.5:9092"\nkafka_users = true', TLS)
        assert node.tls.certificate == tmp_path / "c.pem"
        assert node.kafka_reached_at == config.HostPort("10.0.0.5", 9092)

    def test_a_node_with_keys_names_those_of_its_gateways(self, tmp_path: Path) -> None:
        node = self.read(tmp_path, 'http = "127.0.0.1:8081"', f'{KEYS}gateway = "g.key"\n')
        assert node.security.gateway == tmp_path / "g.key"


def test_ports_are_counted_from_the_base() -> None:
    assert config.control_endpoint("127.0.0.1", 7200) == "tcp://127.0.0.1:7201"
    assert config.data_endpoint("127.0.0.1", 7200, 1) == "tcp://127.0.0.1:7212"
    assert config.peers_endpoint("127.0.0.1", 7200, 2) == "tcp://127.0.0.1:7223"
