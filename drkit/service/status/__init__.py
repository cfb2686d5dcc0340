"""``drkit status``: could the cluster be restored right now?

Start with ``run``. ``gather`` reads the ``facts``, ``assess`` derives the verdict from them and returns the
``model``, and ``report`` renders it. Only gathering does I/O, and nothing here changes a vault or a workload.

Each subject, such as ``vaults`` or ``copies``, has a module. Its ``read_…`` functions return facts, and its ``check_…``
functions turn facts into ``findings``. Whether notifications arrive is judged where they are recorded, in
``monitor/deliveries.py``. Those findings, the planner's about the targets, and that of ``check_one_account`` need the
configuration, so they are made while gathering and passed on as facts.
"""
