"""The *node runtime*: the Python and the Borg that drkit brings to a node, so that the node needs neither.

It also has the library of nftables, with which a rehearsal isolates its machines.

It consists of Debian's own builds, with their C library and its loader. So it runs from any directory of any Linux.
No program of it runs while it is assembled, so a machine of any type can assemble it for amd64 and for arm64.

- ``debian_mirror.py`` downloads packages, and checks them against the index that ``release_signature.py`` verifies.
- ``debian_packages.py`` unpacks them, also for drkit's own installation and for a scratch MariaDB.
- ``archive.py`` packs the necessary files into one archive, and keeps it.
- ``cluster/nodes/runtime.py`` sends that archive to a node.

The installer and the image run this package before drkit is installed. So it works with Python 3.9, and imports only
the standard library and ``common/errors.py``.
"""
