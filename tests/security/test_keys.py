"""Key files and lists of keys are written and read back, and secrets are never shown."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from aegis_cluster.config import StreamingConfig, load_streaming_config
from aegis_cluster.errors import ConfigError
from aegis_cluster.security.keys import (
    ClientKeys,
    KeyList,
    KeyPair,
    NodeKeys,
    configured_keys,
    load_client_keys,
    load_pair,
    load_public,
    new_pair,
    replace_pair,
    write_new_pair,
    write_public,
)


def written(directory: Path, name: str) -> KeyPair:
    pair = new_pair(name)
    write_new_pair(pair, directory)
    return pair


def test_a_written_key_pair_is_read_back_and_only_its_owner_can_read_the_secret(
    tmp_path: Path,
) -> None:
    pair = new_pair("node-1")
    secret, public = write_new_pair(pair, tmp_path / "deep" / "keys")
    assert load_pair(secret) == pair
    assert load_public(public) == ("node-1", pair.public)
    assert secret.stat().st_mode & 0o777 == 0o600
    assert pair.secret not in public.read_text()
    assert pair.public_file() == public.read_text()


def test_each_new_key_pair_is_different() -> None:
    assert new_pair("a").secret != new_pair("a").secret


def test_existing_key_files_are_not_overwritten(tmp_path: Path) -> None:
    pair = written(tmp_path, "a")
    (tmp_path / "b.pub").write_text("mine")
    for name in ("a", "b"):
        with pytest.raises(ConfigError, match="exists and is left as it is"):
            write_new_pair(new_pair(name), tmp_path)
    assert load_pair(tmp_path / "a.key") == pair
    assert not (tmp_path / "b.key").exists()


def test_a_full_disk_leaves_no_incomplete_key_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", full)
        with pytest.raises(ConfigError, match="No space left"):
            write_new_pair(new_pair("a"), tmp_path)
    assert load_pair(write_new_pair(new_pair("a"), tmp_path)[0]).name == "a"


@pytest.mark.parametrize("name", ["", "a b", "../a", ".hidden", "a/b", "x" * 64, 'a"b'])
def test_an_invalid_key_name_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="cannot name a key"):
        new_pair(name)


def test_a_secret_key_may_be_open_to_a_group_of_the_process(tmp_path, monkeypatch) -> None:
    pair = written(tmp_path, "a")
    group = (tmp_path / "a.key").stat().st_gid
    monkeypatch.setattr("os.getegid", lambda: group + 1)
    monkeypatch.setattr("os.getgroups", lambda: [group])  # as `fsGroup` adds it
    for mode in (0o440, 0o660):
        (tmp_path / "a.key").chmod(mode)
        assert load_pair(tmp_path / "a.key") == pair
    (tmp_path / "a.key").chmod(0o444)
    with pytest.raises(ConfigError, match="mode 0444"):
        load_pair(tmp_path / "a.key")


def test_a_secret_key_that_others_can_read_is_refused(tmp_path: Path, monkeypatch) -> None:
    pair = written(tmp_path, "a")
    monkeypatch.setattr("os.getegid", lambda: (tmp_path / "a.key").stat().st_gid + 1)
    monkeypatch.setattr("os.getgroups", list)
    for mode in (0o640, 0o604, 0o660):
        (tmp_path / "a.key").chmod(mode)
        with pytest.raises(ConfigError, match=f"mode {mode:04o}.*chmod 600") as caught:
            load_pair(tmp_path / "a.key")
        assert pair.secret not in str(caught.value)
    (tmp_path / "a.key").chmod(0o400)
    assert load_pair(tmp_path / "a.key") == pair


def test_a_byte_order_mark_in_a_key_file_is_ignored(tmp_path: Path) -> None:
    pair = written(tmp_path, "a")
    for name in ("a.key", "a.pub"):
        file = tmp_path / name
        file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes())
    assert load_pair(tmp_path / "a.key") == pair
    assert load_public(tmp_path / "a.pub") == ("a", pair.public)


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("secret = ", "secrets = ", "does not hold just"),
        ('name = "a"', 'name = "a b"', "`name` is not letters"),
        ('name = "a"', "name = 1", "`name` is not letters"),
        ('public = "', 'public = "x', "`public` is not 40 signs of Z85"),
        ('secret = "', 'secret = "~', "`secret` is not 40 signs of Z85"),
        ("# Secret", "Secret", "is not a key file"),
        ("# Secret", "#" * 5_000, "is not a key file"),
    ],
)
def test_an_invalid_key_file_is_reported_without_its_secret(
    tmp_path: Path, old: str, new: str, says: str
) -> None:
    pair = written(tmp_path, "a")
    file = tmp_path / "a.key"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new, 1))
    with pytest.raises(ConfigError) as caught:
        load_pair(file)
    assert says in str(caught.value)
    assert str(file) in str(caught.value)
    error_text = f"{caught.value}{caught.value.details}{caught.value.__cause__}"
    assert pair.secret not in error_text


def test_a_secret_and_a_public_key_that_do_not_match_are_refused(tmp_path: Path) -> None:
    first, other = new_pair("a"), new_pair("a")
    write_new_pair(KeyPair("a", first.public, other.secret), tmp_path)
    with pytest.raises(ConfigError, match="are no pair"):
        load_pair(tmp_path / "a.key")


def test_a_secret_key_in_a_list_of_public_keys_is_reported(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pair = new_pair("a")
    replace_pair(pair, tmp_path / "a.pub")
    assert not KeyList(tmp_path).names
    assert "use the .pub file" in caplog.text
    assert pair.secret not in caplog.text


def test_the_repr_of_keys_shows_no_secret(tmp_path: Path) -> None:
    pair = written(tmp_path, "a")
    keys = load_client_keys(ClientKeys(tmp_path / "a.key", tmp_path))
    assert pair.secret not in f"{pair!r}{pair}{keys!r}{vars(keys)}"


class TestLists:
    def test_a_list_of_keys_follows_its_directory(self, tmp_path: Path) -> None:
        first, second = new_pair("one"), new_pair("two")
        write_public(first, tmp_path / "one.pub")
        (tmp_path / "README").write_text("not a key")
        accepted = KeyList(tmp_path)
        assert dict(accepted.names) == {first.public: "one"}
        assert accepted.read() is None, "nothing has changed"
        write_public(second, tmp_path / "two.pub")
        reading = accepted.read()
        assert reading is not None
        assert not accepted.take(reading), "no key was withdrawn"
        assert set(accepted.names.values()) == {"one", "two"}
        (tmp_path / "one.pub").unlink()
        reading = accepted.read()
        assert reading is not None
        assert accepted.take(reading)
        assert dict(accepted.names) == {second.public: "two"}

    def test_a_key_that_is_replaced_in_its_file_is_used(self, tmp_path: Path) -> None:
        write_public(new_pair("one"), tmp_path / "one.pub")
        accepted = KeyList(tmp_path)
        later = new_pair("one")
        write_public(later, tmp_path / "one.pub")
        accepted.refresh()
        assert dict(accepted.names) == {later.public: "one"}

    def test_an_invalid_file_in_a_list_is_ignored(
        self, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        """A running node and a node that starts must both ignore it."""
        pair = new_pair("one")
        write_public(pair, tmp_path / "one.pub")
        accepted = KeyList(tmp_path)
        (tmp_path / "two.pub").write_text("half a fi")
        accepted.refresh()
        for names in (accepted.names, KeyList(tmp_path).names):
            assert dict(names) == {pair.public: "one"}
        error_text = f"{tmp_path / 'two.pub'} is not a key file. It is ignored."
        assert caplog.messages == [error_text] * 2

    def test_keys_beyond_the_limit_are_ignored(
        self, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("aegis_cluster.security.keys.KEYS_PER_LIST_MAX", 2)
        write_public(new_pair("a"), tmp_path / "a.pub")
        accepted = KeyList(tmp_path)
        for name in "bcd":
            write_public(new_pair(name), tmp_path / f"{name}.pub")
        accepted.refresh()
        for names in (accepted.names, KeyList(tmp_path).names):
            assert sorted(names.values()) == ["a", "b"]
        assert len(caplog.messages) == 2
        assert "has 4 keys, and only 2 can be used" in caplog.text

    def test_a_missing_directory_accepts_no_keys(self, tmp_path: Path) -> None:
        directory = tmp_path / "clients"
        directory.mkdir()
        write_public(new_pair("one"), directory / "one.pub")
        accepted = KeyList(directory)
        (directory / "one.pub").unlink()
        os.rmdir(directory)
        accepted.refresh()
        assert not accepted.names
        assert accepted.read() is None, "a directory that is still missing is not read again"
        directory.mkdir()
        accepted.refresh()
        assert accepted.read() is None, "a directory that is still empty is not read again"

    def test_a_single_file_can_be_a_list_of_keys(self, tmp_path: Path) -> None:
        pair = written(tmp_path, "one")
        assert dict(KeyList(tmp_path / "one.pub").names) == {pair.public: "one"}

    def test_a_list_of_keys_needs_an_existing_path(self, tmp_path: Path) -> None:
        with pytest.raises(ConfigError, match="does not exist"):
            KeyList(tmp_path / "nowhere")


class TestNodeKeys:
    def keys(self, tmp_path: Path) -> tuple[NodeKeys, dict[str, KeyPair]]:
        pairs = {name: new_pair(name) for name in ("own", "peer", "client", "operator")}
        for name in ("peer", "client"):
            (tmp_path / name).mkdir()
            write_public(pairs[name], tmp_path / name / f"{name}.pub")
        keys = NodeKeys(
            pairs["own"],
            peers=KeyList(tmp_path / "peer"),
            clients=KeyList(tmp_path / "client"),
            operator=pairs["operator"].public,
        )
        return keys, pairs

    def test_keys_of_peers_and_of_clients_are_distinguished(self, tmp_path: Path) -> None:
        keys, pairs = self.keys(tmp_path)
        as_peer = {name for name, pair in pairs.items() if keys.peer(pair.public)}
        as_client = {name for name, pair in pairs.items() if keys.client(pair.public)}
        assert as_peer == {"own", "peer"}
        assert as_client == {"client", "operator"}
        assert keys.links.servers == sorted([pairs["own"].public, pairs["peer"].public])

    def test_a_key_in_the_lists_of_peers_and_clients_is_refused(self, tmp_path: Path) -> None:
        keys, pairs = self.keys(tmp_path)
        write_public(pairs["peer"], tmp_path / "client" / "peer.pub")
        with pytest.raises(ConfigError, match="never to both"):
            NodeKeys(
                pairs["own"],
                peers=KeyList(tmp_path / "peer"),
                clients=KeyList(tmp_path / "client"),
            )
        keys.clients.refresh()
        assert keys.client(pairs["peer"].public) is None, (
            "a key that is added to both lists later is refused, too"
        )


class TestClientSettings:
    def test_client_keys_are_found_relative_to_the_settings_file(self, tmp_path: Path) -> None:
        file = tmp_path / "etc" / "aegis.toml"
        file.parent.mkdir()
        file.write_text('[streaming.security]\nkey = "me.key"\nservers = "/nodes"\n')
        config = load_streaming_config(file, environ={})
        assert configured_keys(config) == ClientKeys(tmp_path / "etc" / "me.key", Path("/nodes"))
        assert configured_keys(StreamingConfig()) is None

    def test_client_keys_can_be_set_in_the_environment(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        environ = {
            "AEGIS_STREAMING__SECURITY__KEY": str(tmp_path / "me.key"),
            "AEGIS_STREAMING__SECURITY__SERVERS": str(tmp_path),
            "AEGIS_STREAMING__SECURITY__INSECURE": "true",
        }
        config = load_streaming_config(environ=environ)
        assert configured_keys(config) == ClientKeys(tmp_path / "me.key", tmp_path)
        assert config.security.insecure

    @pytest.mark.parametrize(
        ("content", "says"),
        [
            ('key = "me.key"', "belong together"),
            ('servers = "."', "belong together"),
            ("key = 1", "`streaming.security.key` is 1; allowed: a path"),
            ('keys = "me.key"', "did you mean `streaming.security.key`?"),
        ],
    )
    def test_an_invalid_setting_is_named_with_its_file(
        self, tmp_path: Path, content: str, says: str
    ) -> None:
        file = tmp_path / "aegis.toml"
        file.write_text(f"[streaming.security]\n{content}\n")
        with pytest.raises(ConfigError) as caught:
            load_streaming_config(file, environ={})
        assert says in str(caught.value)

    def test_client_keys_without_the_public_key_of_a_node_are_refused(self, tmp_path: Path) -> None:
        written(tmp_path, "me")
        (tmp_path / "servers").mkdir()
        with pytest.raises(ConfigError, match="no valid public key of a node"):
            load_client_keys(ClientKeys(tmp_path / "me.key", tmp_path / "servers"))
