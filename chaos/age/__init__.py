"""Old age: a simulated cluster and its users live for months, in bursts of some seconds.

    ./tools/soak --old-age --seeds 100

`run` lets the months pass, by a `plan`. `long_lived` users read and work all the time,
`short_lived` ones come and go, `absences` leave messages unsettled for weeks, and `outages` are
failures and full disks. `usage` and `memory` measure what every process holds, `growth` judges
these figures, and `findings` knows which faults the program has today. `year` is a run with the
real limits.
"""
