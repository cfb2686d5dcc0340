"""A stand-in for k3s: the part of its interface that drkit uses, on top of the upstream components.

It runs on the lab's nodes with only the standard library, python3-cryptography and python3-yaml, so it must not import
the rest of drkit. It identifies itself in ``k3s --version`` and in its log. Differences from k3s:

- The supervisor listens on port 9345. k3s serves it on the API server's port, 6443.
- Pod networks are connected by routes, like flannel's host-gw backend, unless ``flannel-backend`` is ``none``.
- With ``vpn-auth``, pod ranges are not advertised in the tailnet: the cluster needs a network plugin of its own.
- Upstream kube-router enforces network policies. k3s embeds a fork.
- CoreDNS and local-path are packaged; Traefik, ServiceLB, metrics-server and the Helm controller are not.
- Snapshots stay on the node: there is no S3 upload and there are no ETCDSnapshotFile objects.
- The components are separate processes. As in k3s, all of them stop when one exits.
- There are two releases, like ``+k3s1`` and ``+k3s2``. They differ only in the packaged CoreDNS manifest, and the
  ``k3s`` launcher selects one.

Start reading at ``startup.py``. As in k3s, a *server* is the k3s that runs the control plane, and an *agent* is one
that only runs pods. The *supervisor* is the API through which a server admits other nodes.
"""

import os

RELEASE_VARIABLE = "K3S_STANDIN_RELEASE"
"""Set by the ``k3s`` launcher."""
KUBERNETES_VERSION = "v1.34.3"
VERSION = f"{KUBERNETES_VERSION}+standin{os.environ.get(RELEASE_VARIABLE, '')}"
"""The real k3s has the suffix ``+k3s1``."""


def version_text() -> str:
    """Return the output of ``k3s --version``."""
    return (
        f"k3s version {VERSION} (drkit's stand-in for k3s, not k3s itself)\n"
        f"over upstream Kubernetes {KUBERNETES_VERSION}, etcd 3.5.16, CoreDNS 1.13.2, local-path-provisioner 0.0.37,\n"
        "kube-router 2.1.0 for network policies"
    )
