"""A stand-in for the CloudNativePG operator. It runs in the lab's pods and does not import drkit.

The operator creates the objects that CloudNativePG would. Replication and promotion are left to Patroni, which runs in
the pod of each *instance* (one PostgreSQL server with its volume). Start reading at ``reconcile_loop.py``.

Three things have a holder and can expire:

- *Patroni's lock*, in the annotations of the ConfigMap ``<cluster>-leader``, decides which instance is the primary.
- The *primary's Lease* shows that lock in CloudNativePG's format. When the Lease of a failed primary expires, the
  operator removes the lock, so that a replica can take over.
- The *operator's Lease* decides which of the operator's own pods reconciles.
"""

BANNER = "drkit's stand-in for the CloudNativePG operator: not the real one"
