site_name: coterie
site_description: Replicated locks, queues and a coherent cache for Python
theme:
  name: readthedocs
exclude_docs: |
  figures/
  generate.py
  generators/
  __pycache__/
nav:
  - Build with it:
      - index.md
      - clients.md
      - locks.md
      - queues.md
      - jobs.md
      - topics.md
      - cache.md
      - memoize.md
      - pytest.md
  - Frameworks:
      - workers.md
      - celery.md
      - dramatiq.md
      - taskiq.md
      - django.md
      - django-tasks.md
      - channels.md
      - fastapi.md
      - flask.md
      - rate-limits.md
      - from-redis.md
  - Run it:
      - deployment.md
      - runbook.md
      - kubernetes.md
      - autoscaling.md
      - membership.md
      - security.md
      - monitoring.md
      - configuration.md
      - sizing.md
      - redis-store.md
  - Design:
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
  - Change it:
      - testing.md
      - plugins.md
      - protocol.md
  - Reference:
      - api.md
      - errors.md
      - plugin-api.md
      - commands.md
      - limits.md
      - metrics.md
      - status-codes.md
      - http.md
      - guarantees.md
      - compatibility.md
      - upgrading.md
      - benchmarks.md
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
