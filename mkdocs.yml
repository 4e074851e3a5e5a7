site_name: coterie
site_description: Replicated locks, queues and a coherent cache for Python
theme:
  name: readthedocs
hooks: [docs/hooks.py]
exclude_docs: |
  figures/
  generate.py
  hooks.py
  __pycache__/
nav:
  - index.md
  - Guides:
      - locks.md
      - queues.md
      - topics.md
      - cache.md
      - clients.md
      - plugins.md
  - Integrations:
      - celery.md
      - django.md
      - channels.md
      - flask.md
      - rate-limits.md
      - pytest.md
      - from-redis.md
  - Running a cluster:
      - deployment.md
      - sizing.md
      - space.md
      - configuration.md
      - security.md
      - permissions.md
      - redis-store.md
  - Operating a cluster:
      - operations.md
      - runbook.md
      - membership.md
      - dashboard.md
      - monitoring.md
  - Reference:
      - api.md
      - reference.md
      - commands.md
      - http.md
      - compatibility.md
      - guarantees.md
      - benchmarks.md
  - Internals:
      - cache-internals.md
      - queue-internals.md
      - client-internals.md
      - protocol.md
validation:
  omitted_files: warn
  anchors: warn
markdown_extensions:
  - pymdownx.superfences
plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            # The sync API is generated at import time, so static analysis would miss it.
            force_inspection: true
            filters: ["!^_"]
            heading_level: 3
            inherited_members: true
            show_bases: false
            show_root_heading: true
            show_source: false
