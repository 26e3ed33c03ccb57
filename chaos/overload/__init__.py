"""Real nodes that are short of CPU, under a producer that writes as fast as they let it.

The rule it protects: overload slows producers, and changes no leader. A restarted node still
catches up, and a decommission still finishes.
"""
