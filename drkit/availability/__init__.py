"""How available the cluster is: ``audit/`` reads its settings, and ``drill/`` breaks it on purpose."""
