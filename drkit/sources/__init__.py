"""The kinds of source. Each directory has everything about one subject, from its backup to its restore."""
