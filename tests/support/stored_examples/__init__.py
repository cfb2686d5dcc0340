"""What released commits of drkit have stored. Every later version must read it, so never edit or replace a file here.

``SHA256SUMS`` lists them, and may only grow. ``python -m tools.stored_example`` adds those of the present commit.
All keys in them are only for this purpose. ``command_lines/`` has the commands in each commit's user documentation.

    config/         drkit.yaml and its keys
    state/          the state directory
    storage/        the vaults, with the WAL, a volume's repository and the sealed configuration
    bucket.json     the versions of all objects in a locked copy
    recovery-key
    facts.json      what a restore must give
"""
