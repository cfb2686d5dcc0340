"""The scheduler and its jobs. A *job* is a drkit command with a schedule, and a *run* is one execution of it.

Start reading in ``run_jobs.py``. A run passes through these modules:

1. ``jobs.py`` derives the jobs and their due times from the configuration.
2. ``daemon.py`` notices that a job is due, and calls its runner from ``job_runner.py``.
3. ``job_queue.py`` makes the run wait for other jobs that use the same vaults or the cluster.
4. ``job_process.py`` runs the command in a process of its own.
5. ``job_records.py`` and ``job_logs.py`` store the result.
"""
