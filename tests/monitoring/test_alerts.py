"""The file of alert rules: it has those of the manual, and each fires when it should."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

from tests.needs import PROMTOOL, needs_prometheus

ROOT = Path(__file__).parents[2]
RULES = ROOT / "nodes" / "chart" / "alerts.yml"
METRIC = r"\b(?:aegis|kafka)_\w+"
BLOCKS = dict(re.findall(r"- alert: (\w+)\n(.*?)labels: ", RULES.read_text(), re.DOTALL))

RUNS = {'aegis_consumer_state{state="running"}': "1x60"}
CASES = {
    "AegisUnreachable": {"kafka_brokers": "3x5 stale"},
    "AegisNodeDown": {"kafka_brokers": "2x60", "aegis_nodes": "3x60"},
    "AegisShardStuck": {"aegis_shard_stuck_seconds": "9x60"},
    "AegisProcessKilled": {"aegis_node_recent_deaths": "0x9 1x50"},
    "AegisPartitionsOffline": {"aegis_offline_partitions": "1x60"},
    "AegisUnderReplicated": {"aegis_under_replicated_partitions": "1x60"},
    "AegisFrequentElections": {'aegis_shard_leader_changes_total{reason="silence"}': "0+1x60"},
    "AegisDiskNearlyFull": {
        'aegis_disk_nearly_full{node="2"}': "1x60",
        'kafka_broker_info{id="2"}': "1x60",
    },
    "AegisDiskFull": {'aegis_disk_full{node="2"}': "1x60", 'kafka_broker_info{id="2"}': "1x60"},
    "AegisRemoteStorageFailing": {
        'aegis_remote_storage_failing{node="2"}': "1x60",
        'kafka_broker_info{id="2"}': "1x60",
    },
    "AegisClockWrong": {"aegis_node_clock_ahead_seconds": "-400x60"},
    "AegisCorruption": {"aegis_shard_corruptions_total": "1x60"},
    "AegisCertificateExpires": {"aegis_node_certificate_expiry_timestamp_seconds": "86400x60"},
    "AegisBackupFailed": {"aegis_failed_backups": "1x60"},
    "AegisBackupOld": {"aegis_last_backup_age_seconds": "100000x60"},
    "AegisDelayedMessagesOverdue": {"aegis_later_overdue_seconds": "90x60"},
    "AegisDelayedMessagesDropped": {"aegis_later_dropped_total": "_x20 4x40"},
    "AegisThrottled": {"aegis_quota_delay_seconds_total": "0+50x60"},
    "AegisConsumerFailed": {'aegis_consumer_state{state="failed"}': "0 1 " * 30},
    "AegisConsumerStuck": {'aegis_consumer_state{state="stuck"}': "1x60"},
    "AegisConsumerStopped": {
        'aegis_consumer_state{state="stopped"}': "1x60",
        "aegis_consumer_lag": "7x60",
    },
    "AegisConsumerOvertaken": {"aegis_consumer_overtaken": "1x60"},
    "AegisConsumerLagging": RUNS | {"aegis_consumer_lag_seconds": "400x60"},
    "AegisConsumerErrors": RUNS | {"aegis_consumer_last_error_age_seconds": "20x60"},
    "AegisTasksGivenUp": {'aegis_queue_tasks{state="dead"}': "1x60"},
    "AegisQueueHoldsOldWork": {"aegis_queue_retention_used_ratio": "1.2x60"},
    "AegisConsumerLagUnknown": {"aegis_consumer_lag_unknown": "1x60"},
    "AegisConsumersIncomplete": {"aegis_consumers_listed": "0x60"},
    "AegisCdcWarnings": {"aegis_cdc_warnings": "1x60"},
    "AegisCdcLogGrows": {"aegis_cdc_lag_bytes": "2000000000x60"},
}
CALM = {
    "kafka_brokers": "3x20 2 2 3x40",  # a restart
    "aegis_nodes": "3x60",
    "aegis_node_clock_ahead_seconds": "2x60",
    "aegis_shard_corruptions_total": "0x60",
    "aegis_node_certificate_expiry_timestamp_seconds": "9000000x60",
    "aegis_failed_backups": "0x20 1 1 0x40",
    'aegis_shard_leader_changes_total{reason="handover"}': "0+9x60",
    **{  # three failures, of which the last restarts the node
        f'aegis_shard_leader_changes_total{{reason="silence",shard="{shard}"}}': "0x14 5x2 9x2 0x40"
        for shard in range(8)
    },
    'aegis_consumer_state{consumer="idle",state="stopped"}': "1x60",
    'aegis_consumer_lag{consumer="idle"}': "0x60",
    'aegis_consumer_state{consumer="crashed once",state="failed"}': "0x28 1 0x30",
    'aegis_queue_tasks{state="waiting"}': "50x60",
    "aegis_queue_retention_used_ratio": "0.5x60",
    "aegis_consumers_listed": "1x60",
    'aegis_offline_partitions{instance="cut off"}': "34x60",
    'aegis_offline_partitions{instance="serves"}': "0x60",
    'aegis_consumergroup_offsets_age_seconds{instance="cut off"}': "0+60x60",
    'aegis_consumergroup_offsets_age_seconds{instance="serves"}': "1x60",
}


def test_the_manual_has_each_rule_with_its_metrics_and_its_time():
    page = (ROOT / "docs/operations/monitoring.md").read_text()
    rows = re.findall(r"^\| `(Aegis\w+)` \|.*\| (\w*) ?\| (.*) \|$", page, re.MULTILINE)
    assert {name: (time, {*re.findall(METRIC, metrics)}) for name, time, metrics in rows} == {
        name: ("".join(re.findall(r"for: (\w+)", block)), {*re.findall(METRIC, block)})
        for name, block in BLOCKS.items()
    }
    assert BLOCKS.keys() == CASES.keys()


def test_each_metric_of_a_rule_exists():
    known = set()
    for path in (ROOT / "aegis_cluster/http/metrics").glob("*.py"):
        text = path.read_text()
        known.update(re.findall(f'"({METRIC})"', text))
        for prefix in re.findall(r'prefix = "(\w+)"', text):
            known.update(prefix + name for name in re.findall(r"{prefix}(\w+)", text))
    assert {*re.findall(METRIC, RULES.read_text())} <= known


@needs_prometheus
def test_promtool_accepts_the_rules_and_each_fires_alone(tmp_path):
    def case(series, *alerts, at="30m"):
        firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
        samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in alerts]
        return {
            "interval": "1m",
            "input_series": [
                {"series": name, "values": values.strip()} for name, values in series.items()
            ],
            "promql_expr_test": [{"expr": firing, "eval_time": at, "exp_samples": samples}],
        }

    moved = {
        'aegis_later_dropped_total{instance="old address"}': "4x80 stale",
        'aegis_later_dropped_total{instance="new address"}': "_x81 4x40",
    }
    tests = [
        case(CALM),
        case(moved, at="100m"),
        *(case(series, name) for name, series in CASES.items()),
    ]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(RULES)], "tests": tests}))
    subprocess.run([PROMTOOL, "check", "rules", RULES], check=True)
    subprocess.run([PROMTOOL, "test", "rules", tmp_path / "test.yml"], check=True)
