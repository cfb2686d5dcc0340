"""Decides whether drkit has kept its promises.

It imports nothing of drkit. It knows a command by its words and its output, and looks at the disks, the database
servers, the API servers and the vaults itself.
"""
