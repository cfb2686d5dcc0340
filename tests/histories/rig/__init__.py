"""A cluster of hollow servers whose pods really run.

Real: sshd, Borg, etcd, the API server, its controllers, the scheduler, and the processes in the pods.
Stand-ins: k3s, the kubelet, the local-path provisioner and Hetzner's API. There is no network between pods.
"""
