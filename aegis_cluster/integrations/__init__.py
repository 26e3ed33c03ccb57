"""Lets other libraries use Aegis Cluster. Each module needs the library for which it is made.

`celery`: a broker and a result backend (extra `celery`).
`django`: a backend for `django.tasks`, and a management command for workers.
`eventsourcing`: a persistence module for the library of that name (extra `eventsourcing`).
`opentelemetry`: traces from `publish` to handlers (extra `opentelemetry`).

The rest of the package may not import these modules.
"""
