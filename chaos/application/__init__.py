"""One application with every feature that keeps state, through everything that can happen to it.

The rule: each result equals a plain computation from the inputs, or that part has stopped with an
error whose advice, when followed, leads to the right result.

The tables are in `features`, `events`, `advice` and `known`;
see docs/internals/simulations.md#the-whole-application.
"""
