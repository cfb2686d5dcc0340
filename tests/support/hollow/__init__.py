"""Servers without Docker and without containers, for a whole rebuild in a test that needs no running pod.

Real: systemd, sshd, Borg, etcd, the API server, its controllers and the scheduler. k3s is the lab's stand-in.
The kubelet and the local-path provisioner are stand-ins too; see ``node_agent.py``.
Kubernetes calls such a node hollow (kubemark).
"""
