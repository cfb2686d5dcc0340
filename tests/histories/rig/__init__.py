"""A cluster of hollow servers whose pods really run.

Real: sshd, Borg, etcd, the API server, its controllers, the scheduler, and the processes in the pods.
Stand-ins: k3s, the kubelet and the local-path provisioner. There is no network between pods.
"""
