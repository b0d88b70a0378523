"""Programs that test a host, each in a process of its own."""
