"""The service that runs on each machine of a rehearsal. It is sent there, so it imports only the standard library.

The kernel blocks every new connection to the outside, and hands its first packet to the sentry. The sentry looks up
which process has sent it. For the container runtime and for drkit's commands, it sends that packet again with the
*pass*, a random number that the rules admit. It records all others. So a sentry that fails lets nothing out.
"""
