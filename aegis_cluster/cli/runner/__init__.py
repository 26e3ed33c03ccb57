"""The runner behind `aegis worker`, `stream run`, `cdc run` and `event project`.

`command` gives them their options, `parent` keeps their processes running, and in each process a
`host` runs the command's `Program`.
"""
