"""Questions from the FAQs of other systems lead to their answers in the manual.

The search is BM25 over the manual's sections, with the whole question as the query. It checks the
manual's vocabulary; the site has its own search engine.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from functools import cache

import pytest

from tests.pages.blocks import ROOT

QUESTIONS = {
    # Kafka
    "Why does my consumer never get any data?": "starts at the end of the topic",
    "Why some of the consumers in a consumer group never receive any message?": "more members than",
    "Why are there many rebalances in my consumer log?": "missing heartbeats",
    "My consumer seems to have stopped, why?": "aegis txn list --open",
    "Why are my brokers not receiving producer sent messages?": "advertised listeners",
    "Why is data not evenly distributed among partitions?": "spread by batch",
    "Why partition leaders migrate themselves some times?": "shutdown or failover",
    # Celery
    "Why aren't my tasks processed?": "aegis explain queue",
    "How do I purge all waiting tasks?": "aegis queue purge",
    "How do I get the result of a task if I have the ID that points there?": "engine.task(task.id)",
    "Isn't using pickle a security concern?": "Pickle is never used",
    "Can messages be encrypted?": "encrypted in transit",
    "Is it safe to run celery worker as root?": "unprivileged user",
    "Can I cancel the execution of a task?": "delayed, waiting or running",
    "Does celery support task priorities?": "There are three [priorities]",
    # NATS
    "What is the difference between Request() and Publish()?": "return value is the reply",
    "How can I monitor my NATS cluster?": "Prometheus:",
    "Does NATS do queuing? Does NATS do load balancing?": "load-balances",
    "Does NATS support subject wildcards?": "wildcard pattern",
    "Does NATS offer any guarantee of message ordering?": "within a partition",
    "Is there a message size limitation in NATS?": "Keep large messages",
    "Does NATS guarantee message delivery?": "at least once (default)",
    "Does NATS support replay/redelivery of historical data?": "aegis group reset",
    "How do I gracefully shut down an asynchronous subscriber?": "add_signal_handler",
    # Debezium
    "How many databases can be monitored?": "a connector for each",
    "How does Debezium affect source databases?": "read load",
    "How are events for a database organized?": "has one feed",
    "How do I use a schema registry?": "SchemaRegistryClient",
    "What happens when a monitored database stops or crashes?": "reconnects and resumes",
    "Why must consuming applications expect duplicate events?": "after their own crashes",
}
"""Each question, and a phrase of its answer."""
IGNORED = re.compile(
    r"\]\(.*?\)|\b(an?|any|are|can|do|does|how|i|is|my|of|the|to|what|why|celery|nats|debezium)\b"
)


def terms(text):
    words = re.findall(r"[a-z]+", IGNORED.sub(" ", text.lower()))
    return [re.sub(r"(ing|ed|es|e|s)$", "", word) for word in words]


@cache
def sections():
    """Return the terms of each section; those of its heading count three times."""
    pages = [page for page in ROOT.glob("docs/**/*.md") if "internals" not in page.parts]
    written = [page.read_text("utf-8").partition("<!-- generated")[0] for page in sorted(pages)]
    texts = [text for page in written for text in page.split("\n##")]
    return {text: Counter(terms(text) + 2 * terms(text.partition("\n")[0])) for text in texts}


def search(question):
    index, scores = sections(), Counter()
    mean = sum(counts.total() for counts in index.values()) / len(index)
    for term in sorted(set(terms(question))):
        found = {text: counts for text, counts in index.items() if term in counts}
        for text, counts in found.items():
            weight = counts[term] / (counts[term] + 0.3 + 0.9 * counts.total() / mean)
            scores[text] += weight * math.log(len(index) / len(found))
    return [text for text, _ in scores.most_common(5)]


@pytest.mark.parametrize("question", QUESTIONS)
def test_the_answer_is_among_the_first_five_results(question):
    results = search(question)
    assert QUESTIONS[question] in "".join(results), [
        result.partition("\n")[0] for result in results
    ]
