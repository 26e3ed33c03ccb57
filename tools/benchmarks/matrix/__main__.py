"""Measures one interface, and prints its times: `python -m … MODULE:CLASS ADDRESS SECONDS`."""

import json
import pkgutil
import sys
from contextlib import ExitStack

name, address, seconds = sys.argv[1:]
with ExitStack() as opened:
    interface = pkgutil.resolve_name(f"{__package__}.{name}")(address, opened)
    sys.stdout.write(json.dumps(interface.measure(float(seconds))))
