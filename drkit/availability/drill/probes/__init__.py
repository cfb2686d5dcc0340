"""Probes that measure what users would notice during a drill.

A separate process, the *prober*, sends requests to every target at fixed times and appends the results to the drill's
record. Each probe sends one *series* of requests over new connections. It may send a second series over a *session*,
one long-lived connection.

The drill describes the probes with ``prober_config``, and controls the process through ``prober``. With ``database`` it
creates the table that SQL probes write to, and finally reads the rows back.

Inside the prober (``__main__``), ``open_loop`` schedules the requests. ``network_clients`` and ``sql_clients`` send
them, through the interface in ``client``.
"""
