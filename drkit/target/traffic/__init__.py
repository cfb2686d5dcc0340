"""How users reach the cluster: its public names, where each one points, and how a rebuild moves it.

At every backup, ``survey`` finds the names (``routes``), follows each through DNS (``zones``, ``follow``) to one of the
cluster's ``entrances``, and requests it. ``model`` declares the result, which is stored in the topology.
``moves`` decides from that record what a rebuild does with each name. The steps are in ``drkit.restore``.
"""
