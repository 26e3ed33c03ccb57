"""Every fragment of the manual runs in a test, or is listed here with the reason."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.pages.blocks import ROOT
from tests.pages.fragments.running import fragment, fragments_of

EXCEPTIONS = {
    "tests/pages/test_web.py runs them": ("uvicorn ", "gunicorn "),
    "tests/integrations/test_django_project.py runs it": ("aegis_worker --processes",),
    "tests/node/bootstrap/test_real_nodes.py runs it": ("--waiting-node",),
    "tests/cli/test_doctor.py checks it": ("[Unit]",),
    "tests/integration/test_compose.py runs it": ("# billing.yml",),
    "tests/browser/test_proxy.py runs them": ("http_public_url", "upstream ", "function follow"),
    "tests/kubernetes/test_chart.py renders these values": ("external: {enabled",),
    "they install the package": ("pip install",),
    "they need Docker or Kubernetes": ("docker ", "kubectl ", "helm "),
    "they need several machines": ("--peers 10.0.0.1", "--bootstrap 10.0.0.1"),
    "they need Airflow": ("AIRFLOW__",),
    "they measure speed for a long time": ("./tools/bench",),
    "they open a browser, and listen on fixed ports": ("aegis ui ",),
}
"""Words of the fragments that this folder does not run, by the reason."""


def fragments_in_tests():
    for path in Path(__file__).parent.glob("test_*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            match node:
                case ast.Call(ast.Name("fragment"), [ast.Constant(page), ast.Constant(words), *_]):
                    yield fragment(page, words)


def test_every_fragment_runs_or_has_a_reason():
    docs = ROOT / "docs"
    pages = [path.relative_to(docs).with_suffix("") for path in docs.rglob("*.md")]
    texts = {text for page in pages if "internals" not in page.parts for text in fragments_of(page)}
    exceptions = [words for group in EXCEPTIONS.values() for words in group]
    untested = texts.difference(fragments_in_tests())
    assert [text for text in untested if not any(words in text for words in exceptions)] == []
