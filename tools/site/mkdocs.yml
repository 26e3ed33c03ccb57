# Paths are relative to build/docs, where ./tools/docs copies this file and the pages.
site_name: Aegis Cluster
docs_dir: pages

theme:
  font: false # no requests to other hosts
  features: [content.code.copy, navigation.footer, navigation.indexes, navigation.sections, search.highlight]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}

markdown_extensions:
  - attr_list
  - pymdownx.highlight
  - pymdownx.superfences
  - tables
  - toc: {permalink: true}

plugins:
  - search:
      # The search requires every word of a query. So that whole questions work, filler words and
      # word endings count as separators, like punctuation.
      separator: "[\\s\\-_,:;!?=\\[\\]()\"`/]+|\\.(?!\\d)\
        |\\b(?:[Hh]ow|[Ww]hat|[Ww]hy|[Ww]hen|[Ww]hich|[Cc]an|[Ss]hould|[Dd]o|[Dd]oes|[Ii]s|[Aa]re\
        |[Mm]y|[Tt]he|[Ii]|an?|any|and|as|be|for|from|happens|have|if|in|it|must|of|offer|on|or\
        |possible|seems|some|support|that|there|to|use|using|with)(?:n?'t)?\\b\
        |(?<=[A-Za-z]{4})(?:ing|ed|es|e|(?<!s)s)\\b"

nav:
  - Home: README.md
  - Getting started:
      - docs/README.md
      - docs/quickstart.md
      - docs/cluster.md
      - docs/concepts.md
      - docs/choosing.md
      - docs/faq.md
      - docs/comparison.md
      - Examples: examples/README.md
  - Guides:
      - docs/guides/kafka.md
      - docs/guides/from-kafka.md
      - docs/guides/messaging.md
      - docs/guides/serialization.md
      - docs/guides/queues.md
      - docs/guides/tasks.md
      - docs/guides/workflows.md
      - docs/guides/background.md
      - docs/guides/web.md
      - docs/guides/django.md
      - docs/guides/celery.md
      - docs/guides/streams.md
      - docs/guides/views.md
      - docs/guides/tables.md
      - docs/guides/events.md
      - docs/guides/cdc.md
      - docs/guides/databases.md
      - docs/guides/sql.md
      - docs/guides/testing.md
      - docs/guides/changes.md
  - Operations:
      - docs/operations/deployment.md
      - docs/operations/chaos.md
      - docs/operations/kubernetes.md
      - docs/operations/security.md
      - docs/operations/monitoring.md
      - docs/operations/removal.md
      - docs/operations/troubleshooting.md
      - docs/operations/tiered-storage.md
      - docs/operations/backup.md
      - docs/operations/upgrading.md
  - Reference:
      - Python API:
          - docs/reference/python/README.md
          - docs/reference/python/aegis_cluster.md
          - docs/reference/python/sync.md
          - docs/reference/python/stream.md
          - docs/reference/python/event.md
          - docs/reference/python/cdc.md
          - docs/reference/python/leases.md
          - docs/reference/python/testing.md
      - docs/reference/cli.md
      - docs/reference/http.md
      - docs/reference/configuration.md
      - docs/reference/errors.md
      - docs/reference/limits.md
      - docs/reference/installation.md
      - docs/reference/guarantees.md
      - docs/reference/messaging.md
      - docs/reference/queues.md
      - docs/reference/tasks.md
      - docs/reference/workflows.md
      - docs/reference/streams.md
      - docs/reference/views.md
      - docs/reference/tables.md
      - docs/reference/events.md
      - docs/reference/plan.md
      - docs/reference/connectors.md
      - docs/reference/serialization.md
      - docs/reference/background.md
      - docs/reference/web.md
      - docs/reference/django.md
      - docs/reference/celery.md
      - docs/reference/databases.md
      - docs/reference/sql.md
      - docs/reference/testing.md
      - docs/reference/kafka-clients.md
      - docs/reference/cdc.md
      - docs/reference/managed-databases.md
      - docs/reference/dialects.md
      - docs/reference/kafka.md
      - docs/reference/benchmarks.md
      - CHANGELOG.md
  - Internals:
      - CONTRIBUTING.md
      - SECURITY.md
      - docs/internals/architecture.md
      - docs/internals/development.md
      - docs/internals/simulations.md
      - Design:
          - docs/internals/design/README.md
          - docs/internals/design/addresses.md
          - docs/internals/design/application.md
          - docs/internals/design/backups.md
          - docs/internals/design/tiering.md
          - docs/internals/design/benchmarks.md
          - docs/internals/design/cdc.md
          - docs/internals/design/checkpoints.md
          - docs/internals/design/cluster-view.md
          - docs/internals/design/codec.md
          - docs/internals/design/compaction.md
          - docs/internals/design/dependencies.md
          - docs/internals/design/event-store.md
          - docs/internals/design/fetching.md
          - docs/internals/design/formats.md
          - docs/internals/design/bootstrap.md
          - docs/internals/design/groups.md
          - docs/internals/design/growth.md
          - docs/internals/design/kafka.md
          - docs/internals/design/import.md
          - docs/internals/design/later.md
          - docs/internals/design/schedules.md
          - docs/internals/design/tasks.md
          - docs/internals/design/workflows.md
          - docs/internals/design/integrations.md
          - docs/internals/design/links.md
          - docs/internals/design/metadata.md
          - docs/internals/design/moves.md
          - docs/internals/design/quotas.md
          - docs/internals/design/status.md
          - docs/internals/design/raft.md
          - docs/internals/design/recovery.md
          - docs/internals/design/releases.md
          - docs/internals/design/requests.md
          - docs/internals/design/rights.md
          - docs/internals/design/shortcuts.md
          - docs/internals/design/simulator.md
          - docs/internals/design/storage.md
          - docs/internals/design/streams.md
          - docs/internals/design/types.md
          - docs/internals/design/workers.md
          - docs/internals/design/subscriptions.md
          - docs/internals/design/testing.md
          - docs/internals/design/transactions.md
