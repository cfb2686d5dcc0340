"""Sessions and client programs, through a connection string or inside a pod."""
