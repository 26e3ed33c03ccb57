"""Generative tests of edits: draw an application, run it, edit it, and deploy the edit.

Each kind of part has a file. It draws a `Rollout`, and demands that the start does what the part's
planner has announced, or is rejected and leaves the old version able to run. Recomputed results
must equal a fresh run. `AEGIS_EDIT_SEEDS=1000:1200` runs other seeds.
"""
