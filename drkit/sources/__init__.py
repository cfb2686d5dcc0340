"""The kinds of source. Each directory has everything about one subject, from discovery to restore."""
