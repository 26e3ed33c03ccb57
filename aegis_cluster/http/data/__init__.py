"""Messages and event streams over HTTP, for a node with `http_data`.

Each user has an engine of its own here, whose connections name that user. So the brokers
apply its permissions and quotas, as they do for its other clients.
"""
