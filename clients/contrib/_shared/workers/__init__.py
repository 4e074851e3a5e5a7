"""What the adapters for Dramatiq, taskiq and `django.tasks` share. None of it is public.

- `waiting.py`: repeats a call through an outage, or until there is room.
- `intake.py`: the receive buffer.
- `jobs.py`: settles a received message, and keeps a retry's copy.
- `job_options.py`: reads a job's key and group, also for Celery.
- `unclaimed.py`: times the jobs that a worker leaves for another.

The client is the sync one, whose own thread renews the leases whatever a job blocks.
"""
