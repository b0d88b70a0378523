"""Makes a restart the same run: the random generators continue, and all modules are compared."""
