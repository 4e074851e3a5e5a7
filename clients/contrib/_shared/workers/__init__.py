"""What the adapters for Dramatiq, taskiq and `django.tasks` share. None of it is public.

- `waiting.py`: repeats a call through an outage, or until there is room.
- `intake.py`: the receive buffer.
- `jobs.py`: settles a received message, by what became of its job.
- `job_options.py`: reads a job's key and group, also for Celery.
- `unrun.py`: the tasks that never run, as duplicates or after a cancel.
- `schedules.py`: keeps the queues' schedules equal to the workers' settings.
- `upkeep.py`: what a worker does for a queue beside running its jobs.
- `unclaimed.py`: times the jobs that a worker leaves for another.

The client is the sync one, whose own thread renews the leases whatever a job blocks.
"""
