"""Compares this project with other systems: `./tools/bench --peers`.

The idea: a machine's speed swings by more than many figures differ. So all `sides` of one of the
`rows` run at once, each with its client in a `player` process, and `compare` gives them short
turns. A ratio is taken within each round. `page` shows its median and its range.
"""
