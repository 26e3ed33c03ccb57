"""The snapshots that release 0.7 has stored in the clear get encrypted, and leave the disks."""

from contextlib import closing

import pytest

from aegis_cluster.errors import SubjectKeyMissing
from aegis_cluster.event import Event, EventStore, SubjectKeys, aggregate_history
from chaos.application.cluster import Cluster
from tests.cdc.marked_shop import Customer

pytestmark = [pytest.mark.simulation, pytest.mark.usefixtures("quiet")]
STREAMS = {"one": ["ann"], "two": ["bob", "cem"], "erased": ["dan"], "deleted": ["eve"]}


def as_of_0_7(event_type, data, subjects, _keys):
    return Event(event_type, {**data, "subjects": sorted(subjects)})


def before_0_7(event_type, data, *_):
    return Event(event_type, data)


@pytest.mark.parametrize("plain", [as_of_0_7, before_0_7])
def test_old_snapshots_keep_their_state_and_show_it_to_nobody(tmp_path, monkeypatch, plain):
    cluster = Cluster()
    run = cluster.run

    def addresses(stream):
        return run(store.load_aggregate(stream, Customer)).addresses

    def has_plain_text():
        files = cluster.nodes[0].disk.files().items()
        return any(b"Street" in content for path, content in files if str(path).endswith(".log"))

    with cluster.running(0, 1), closing(SubjectKeys(tmp_path / "keys")) as keys:
        store = EventStore(cluster.engine, partitions=2, subject_keys=keys, snapshot_every=1)
        with monkeypatch.context() as patch:
            patch.setattr(aggregate_history, "snapshot_event", plain)
            for stream, subjects in STREAMS.items():
                for subject in subjects:
                    customer = run(store.load_aggregate(stream, Customer))
                    customer.record(
                        Event("Moved", {"address": f"{subject} Street"}, subject=subject)
                    )
                    run(store.save(stream, customer))
        run(store.configure("two", max_count=1))  # only the snapshot has the first address now
        run(store.delete("deleted"))
        keys.destroy("dan")
        assert has_plain_text()

        with closing(SubjectKeys(tmp_path / "others")) as others, pytest.raises(SubjectKeyMissing):
            run(EventStore(cluster.engine, subject_keys=others).plain_snapshots.encrypt())
        assert run(store.plain_snapshots.encrypt()) >= 3  # the deleted one has needed no key
        assert run(store.plain_snapshots.encrypt()) == 0
        run(store.append("later", Event("Opened")))
        for _ in range(3):
            cluster.skip(25 * 3_600)
            cluster.sleep(5)
        assert not has_plain_text()
        assert "Street" not in str(cluster.payloads("events"))
        assert [addresses(stream) for stream in STREAMS] == [
            ["ann Street"], ["bob Street", "cem Street"], [], [],
        ]  # fmt: skip
        assert len(run(store.load("two"))) == 1
