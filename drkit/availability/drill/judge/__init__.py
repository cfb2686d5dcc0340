"""Computation of a drill's verdict from its record alone.

Start reading at ``run.judge_record``. The record format is defined in ``drkit.availability.drill.record``. Durations
are in seconds, and points in time are seconds since the start of the record. The package uses these terms:

- A *probe* sends requests to one target at a fixed interval. A request is *due* at its scheduled time.
- A *series* is a probe's requests over new connections, or those over its *session*, one long-lived connection.
- A *window* limits the sum of a probe's outages. Its *goal* is the window in the scenario's file, which
  drkit.yaml or earlier runs can override.
- The *steady state* is the period before the first fault in which no request may fail.

The judge applies these rules:

- Requests are timed by when they were due. Those that finished before the first fault was sent belong to the steady
  state. Those still in flight belong to the fault.
- A response that is delayed by more than the goal (or else the window) counts as a failure, unless it is an outlier
  among timely responses. If all requests hang, the outage ends when the first response arrives.
- A failure of drkit's own tunnel proves nothing about the target. Nor does a period in which this machine was
  suspended.
- An outage is measured with a known error. A window is exceeded if the measured sum is longer (simple acceptance,
  JCGM 106:2012, 8.2). If the difference is below the error, a note marks the run as inconclusive.
- A request that was skipped because the session was busy is neither a success nor a failure. It counts toward latency,
  and a note is added if it could hide an outage.
- Requests that were sent late make a run invalid only if the delay could change the outcome.
- A window of 0 means that no request may fail. Any other window shorter than the probe interval cannot be judged.
- If the record cannot show what happened, the run is invalid. If the cluster fails to promote a replica, to recover in
  time or to keep a single primary, the outcome is "exceeded".
- Missing acknowledged writes count as lost even in an invalid run, but only once a primary has been queried.
"""
