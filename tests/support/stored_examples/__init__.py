"""What released versions of drkit have stored. Every later version must restore from these archives: never edit one.

``python -m tools.stored_example`` adds the archive of the present version. All its keys are only for this purpose.

    config/         drkit.yaml and its keys
    state/          the state directory
    storage/        the vaults, with the WAL, a volume's repository and the sealed configuration
    bucket.json     the versions of all objects in a locked copy
    recovery-key
    facts.json      what a restore must give
"""
