"""The readers of all that an earlier drkit has stored, and that this one no longer writes. No other code knows it.

Each module gives its caller the present form, and belongs to that caller's layer.
``tests/support/stored_examples`` has what they must read. All of them are for the first form of format 1.

=====================  ============================================================
``config_file``        settings of ``drkit.yaml`` that were moved or removed
``delegated_keys``     signatures of the chart's pod that backed up only databases
``descriptor``         the list of volumes without a backup
``directory_dump``     PostgreSQL dumps that are a tar of pg_dump's directory
``key_slot``           a sealed configuration in the place of Borg's key
``systemd_unit``       the command and the marker of an installed service
=====================  ============================================================

The Helm chart reads earlier values in ``cronjobs/templates/_earlier_formats.tpl``.
"""
