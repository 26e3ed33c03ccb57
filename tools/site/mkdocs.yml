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
      - docs/guides/messaging.md
      - docs/guides/serialization.md
      - docs/guides/tasks.md
      - docs/guides/workflows.md
      - docs/guides/web.md
      - docs/guides/django.md
      - docs/guides/celery.md
      - docs/guides/testing.md
      - docs/guides/kafka.md
      - docs/guides/from-kafka.md
      - docs/guides/streams.md
      - docs/guides/views.md
      - docs/guides/tables.md
      - docs/guides/events.md
      - docs/guides/cdc.md
      - docs/guides/sql.md
      - docs/guides/changes.md
  - Operations:
      - docs/operations/deployment.md
      - docs/operations/kubernetes.md
      - docs/operations/security.md
      - docs/operations/monitoring.md
      - docs/operations/troubleshooting.md
      - docs/operations/tiered-storage.md
      - docs/operations/backup.md
      - docs/operations/upgrading.md
  - Reference:
      - docs/reference/messaging.md
      - docs/reference/tasks.md
      - docs/reference/queues.md
      - docs/reference/kafka.md
      - docs/reference/streams.md
      - docs/reference/views.md
      - docs/reference/events.md
      - docs/reference/cdc.md
      - docs/reference/connectors.md
      - docs/reference/databases.md
      - docs/reference/http.md
      - docs/reference/configuration.md
      - docs/reference/errors.md
      - docs/reference/limits.md
      - docs/reference/guarantees.md
      - docs/reference/benchmarks.md
      - docs/reference/cli.md
      - Python API:
          - docs/reference/python/README.md
          - docs/reference/python/aegis_cluster.md
          - docs/reference/python/sync.md
          - docs/reference/python/stream.md
          - docs/reference/python/event.md
          - docs/reference/python/cdc.md
          - docs/reference/python/leases.md
          - docs/reference/python/testing.md
      - CHANGELOG.md
  - Internals:
      - CONTRIBUTING.md
      - SECURITY.md
      - docs/internals/architecture.md
      - docs/internals/development.md
      - docs/internals/simulations.md
      - Design:
          - docs/internals/design/replication.md
          - docs/internals/design/links.md
          - docs/internals/design/cluster.md
          - docs/internals/design/topics.md
          - docs/internals/design/kafka.md
          - docs/internals/design/tasks.md
          - docs/internals/design/streams.md
          - docs/internals/design/cdc.md
          - docs/internals/design/dependencies.md
