"""Probes that measure what users would notice during a drill.

A separate process, the prober, sends requests to every target at fixed times and records the results. A drill describes
the probes with ``prober_config``, controls the process through ``prober`` and finally reads the written rows with
``probe_database``. Inside the process (``__main__``), ``open_loop`` schedules the requests.
"""
