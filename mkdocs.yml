site_name: coterie
site_description: Replicated locks, queues and a coherent cache for Python
theme:
  name: readthedocs
exclude_docs: |
  figures/
  generate.py
  generators/
  __pycache__/
not_in_nav: |
  upgrading-earlier.md
nav:
  - Start:
      - index.md
  - Guides:
      - clients.md
      - locks.md
      - queues.md
      - jobs.md
      - cache.md
      - memoize.md
      - topics.md
      - pytest.md
      - plugins.md
  - Frameworks:
      - workers.md
      - celery.md
      - dramatiq.md
      - taskiq.md
      - django-tasks.md
      - django.md
      - fastapi.md
      - flask.md
      - channels.md
      - rate-limits.md
      - from-redis.md
  - Operate:
      - deployment.md
      - kubernetes.md
      - autoscaling.md
      - sizing.md
      - membership.md
      - security.md
      - monitoring.md
      - runbook.md
      - redis-store.md
  - Reference:
      - api.md
      - errors.md
      - plugin-api.md
      - commands.md
      - http.md
      - configuration.md
      - limits.md
      - metrics.md
      - status-codes.md
      - guarantees.md
      - compatibility.md
      - upgrading.md
      - benchmarks.md
  - Internals:
      - design/index.md
      - design/replication.md
      - design/membership.md
      - design/locks.md
      - design/queues.md
      - design/cache.md
      - design/redis-store.md
      - design/plugins.md
      - design/memory.md
      - design/transport.md
      - design/glossary.md
      - protocol.md
      - testing.md
validation:
  omitted_files: warn
  anchors: warn
markdown_extensions:
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_div_format
extra_javascript: [diagrams.js]
