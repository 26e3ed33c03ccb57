"""Real producers of librdkafka and Java, which write numbered records and log each outcome.

Both programs take `BOOTSTRAP TOPIC NAME PAUSE_MS [SETTING=VALUE ...]`. They write the values
`NAME-0`, `NAME-1` and so on to one partition after the other, until their input ends. They print
`ok NUMBER PARTITION OFFSET` or `failed NUMBER PARTITION REASON` for each, and at last `sent COUNT`.

- `running`: runs one of them, and judges its outcomes by what is stored.
"""
